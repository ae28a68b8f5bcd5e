//! The application's sessions in one database, and the outcome of a message.
//!
//! Only one session runs at a time, so a message that waits for another session's lock would wait forever. It is
//! cancelled once PostgreSQL reports the wait. This makes concurrent transactions repeatable.

use std::{
    fmt,
    pin::pin,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use pgcapture_harness::{Server, Session, TIMEOUT};
use tokio::time::{Instant, timeout};
use tokio_postgres::{SimpleQueryMessage, error::SqlState};

use super::script::{Message, SESSIONS};

/// Name of a round's database on every server.
pub(super) const DATABASE: &str = "shop";

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// `REASSIGN OWNED` and `SET ROLE` take no lock before they look up a role. In an open transaction they can therefore find a role
/// that another session has dropped, depending on what the session has cached. A cache miss makes the session read its invalidations.
const REFRESH_CACHES: &str = "SELECT to_regrole('absent_' || md5(random()::text))";

#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// The row count of each statement.
    Succeeded(Vec<u64>),
    Failed {
        sqlstate: String,
        message: String,
    },
    /// The message waited for a lock of another application session.
    Blocked,
    /// The message did not finish, for a reason other than such a lock.
    Hung,
}

impl Outcome {
    pub(super) fn matches(&self, other: &Self) -> bool {
        // When several rows are invalid, the error depends on their physical order, which a copy changes.
        let is_about_rows = |sqlstate: &str| matches!(sqlstate.get(..2), Some("22" | "23"));
        // When several objects use a column, the error depends on the physical order of `pg_depend`.
        let is_about_use =
            |message: &str| message.starts_with("cannot alter type of a column used");
        match (self, other) {
            (Self::Succeeded(one), Self::Succeeded(other)) => one == other,
            (Self::Failed { message: one, .. }, Self::Failed { message: other, .. })
                if is_about_use(one) =>
            {
                is_about_use(other)
            }
            (
                Self::Failed { sqlstate: one, .. },
                Self::Failed {
                    sqlstate: other, ..
                },
            ) => one == other || (is_about_rows(one) && is_about_rows(other)),
            (Self::Blocked, Self::Blocked) => true,
            _ => false,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Succeeded(counts) => write!(f, "succeeds with row counts {counts:?}"),
            Self::Failed { sqlstate, message } => write!(f, "fails with {sqlstate} ({message})"),
            Self::Blocked => f.write_str("waits for another transaction"),
            Self::Hung => write!(f, "does not finish within {TIMEOUT:?}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Clients {
    sessions: Vec<Session>,
    pids: Vec<String>,
    /// For each session, the roles that were dropped since its last `BEGIN`.
    dropped_roles: Mutex<[Vec<String>; SESSIONS]>,
    /// Whether a message has created an event trigger. Its effect on an open transaction depends on that session's caches.
    has_event_trigger: AtomicBool,
    /// Connected to another database, so that the switchover's write fence does not terminate it.
    observer: Session,
}

impl Clients {
    pub(super) async fn connect(server: &Server) -> Result<Self> {
        let (mut sessions, mut pids) = (Vec::new(), Vec::new());
        for _ in 0..SESSIONS {
            let session = server.session(DATABASE).await?;
            pids.push(session.value("SELECT pg_backend_pid()").await?);
            sessions.push(session);
        }
        Ok(Self {
            sessions,
            pids,
            dropped_roles: Mutex::default(),
            has_event_trigger: AtomicBool::default(),
            observer: server.session("postgres").await?,
        })
    }

    pub(super) fn session(&self, number: usize) -> Result<&Session> {
        self.sessions.get(number).context("no such session")
    }

    /// Records the roles that a message drops. Returns whether it sets a role that was dropped during its transaction.
    fn track_roles(&self, message: &Message) -> bool {
        let mut all = self
            .dropped_roles
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let names = |command| {
            let rests = message.sql.split(command).skip(1);
            rests.filter_map(|rest| rest.split(';').next())
        };
        let sets_dropped = all.get_mut(message.session).is_some_and(|dropped| {
            if message.sql.starts_with("BEGIN") {
                dropped.clear();
            }
            names("SET ROLE ").any(|role| dropped.iter().any(|it| it == role))
        });
        for dropped in all.iter_mut() {
            dropped.extend(names("DROP ROLE ").map(str::to_owned));
        }
        sets_dropped
    }

    /// Sends a message. It is cancelled when it waits for another session after `grace` has passed.
    pub(super) async fn send(&self, message: &Message, grace: Duration) -> Result<Outcome> {
        let pid = self.pids.get(message.session).context("no such session")?;
        let is_blocked = format!(
            "SELECT pg_blocking_pids({pid}) && ARRAY[{}]",
            self.pids.join(", ")
        );
        let client = &self.session(message.session)?.client;
        let creates_trigger = message.sql.contains("CREATE EVENT TRIGGER");
        let has_trigger = self
            .has_event_trigger
            .fetch_or(creates_trigger, Ordering::Relaxed);
        let fires_trigger = has_trigger && message.sql.contains("CREATE TABLE");
        if self.track_roles(message) || message.sql.contains("REASSIGN OWNED") || fires_trigger {
            match client.batch_execute(REFRESH_CACHES).await {
                Err(error) if error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION) => {}
                result => result.context("refresh the session's caches")?,
            }
        }
        let mut response = pin!(client.simple_query(&message.sql));
        let started = Instant::now();
        let response = loop {
            if let Ok(response) = timeout(POLL_INTERVAL, &mut response).await {
                break response;
            }
            if started.elapsed() >= grace && self.observer.value(&is_blocked).await? == "t" {
                let cancel = format!("SELECT pg_cancel_backend({pid})");
                self.observer.sql(&cancel).await?;
                // A second cancel could hit the next message.
                match timeout(TIMEOUT, &mut response).await {
                    Ok(response) => break response,
                    Err(_elapsed) => return Ok(Outcome::Hung),
                }
            }
            if started.elapsed() >= TIMEOUT {
                return Ok(Outcome::Hung);
            }
        };
        match response {
            Ok(messages) => Ok(Outcome::Succeeded(row_counts(&messages))),
            Err(error) => match error.as_db_error() {
                Some(error) if *error.code() == SqlState::QUERY_CANCELED => Ok(Outcome::Blocked),
                Some(error) => Ok(Outcome::Failed {
                    sqlstate: error.code().code().to_owned(),
                    message: error.message().to_owned(),
                }),
                None => Err(error).with_context(|| format!("send {}", message.sql)),
            },
        }
    }

    /// Drops temporary objects synchronously. Closing the session would drop them at an
    /// unpredictable time.
    pub(super) async fn discard(&self) -> Result<()> {
        for session in &self.sessions {
            session.sql("DISCARD ALL").await?;
        }
        Ok(())
    }
}

fn row_counts(messages: &[SimpleQueryMessage]) -> Vec<u64> {
    let counts = messages.iter().filter_map(|message| {
        let SimpleQueryMessage::CommandComplete(count) = message else {
            return None;
        };
        Some(*count)
    });
    counts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_match_only_when_an_application_could_not_tell_them_apart() {
        let failed = |sqlstate: &str| Outcome::Failed {
            sqlstate: sqlstate.to_owned(),
            message: String::new(),
        };
        let distinct = [
            Outcome::Succeeded(vec![1]),
            Outcome::Succeeded(vec![2]),
            failed("23505"),
            failed("55000"),
            Outcome::Blocked,
        ];
        for (at, one) in distinct.iter().enumerate() {
            for (other_at, other) in distinct.iter().enumerate() {
                assert_eq!(one.matches(other), at == other_at, "{one} / {other}");
            }
        }
        assert!(failed("23505").matches(&failed("23514")));
    }
}
