//! A SQL session for tests.

use std::{collections::HashMap, sync::Mutex, sync::PoisonError};

use anyhow::{Context as _, Result};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_postgres::{
    Client, Error, NoTls, SimpleQueryMessage, Statement, error::SqlState, types::ToSql,
};

use crate::wait::{POLL_INTERVAL, TIMEOUT};

/// Result rows, with every value as text.
pub type Rows = Vec<Vec<Option<String>>>;

/// A database session, closed on drop.
#[derive(Debug)]
pub struct Session {
    /// The underlying client, for operations that this type does not wrap.
    pub client: Client,
    prepared: Mutex<HashMap<String, Statement>>,
    _driver: JoinSet<Result<(), Error>>,
}

impl Session {
    /// Connects with a URL or a `key=value` connection string.
    pub async fn connect(dsn: &str) -> Result<Self, Error> {
        let (client, connection) = tokio_postgres::connect(dsn, NoTls).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Self {
            client,
            prepared: Mutex::default(),
            _driver: driver,
        })
    }

    /// Connects, retrying until the server accepts the connection or the timeout expires.
    pub async fn connect_with_retry(dsn: &str) -> Result<Self> {
        // `until` cannot be used: spawned tasks call this function, and the future of `until` is
        // not `Send` there.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match Self::connect(dsn).await {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                session => return session.context("the server does not accept connections"),
            }
        }
    }

    /// Executes a statement, which is prepared once per session, and returns the number of affected
    /// rows.
    pub async fn execute(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, Error> {
        let lock = || self.prepared.lock().unwrap_or_else(PoisonError::into_inner);
        let known = lock().get(statement).cloned();
        let ready = match known {
            Some(ready) => ready,
            None => {
                let ready = self.client.prepare(statement).await?;
                lock().insert(statement.to_owned(), ready.clone());
                ready
            }
        };
        self.client.execute(&ready, parameters).await
    }

    /// Runs one or more statements and returns all rows.
    pub async fn sql(&self, statement: &str) -> Result<Rows> {
        let response = self.client.simple_query(statement).await;
        let response = response.with_context(|| format!("run {statement}"))?;
        let rows = response.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else {
                return None;
            };
            let values = (0..row.len()).map(|index| row.get(index).map(str::to_owned));
            Some(values.collect())
        });
        Ok(rows.collect())
    }

    /// Returns the first value of a query's result, or an empty string if it is NULL or there are
    /// no rows.
    pub async fn value(&self, statement: &str) -> Result<String> {
        let first = self.sql(statement).await?.into_iter().flatten().next();
        Ok(first.flatten().unwrap_or_default())
    }

    /// Runs statements as one simple query, and returns the number of rows that each one affected.
    pub(crate) async fn affected_rows(&self, statements: &str) -> Result<Vec<u64>, Error> {
        let response = self.client.simple_query(statements).await?;
        let counts = response.iter().filter_map(|message| {
            let SimpleQueryMessage::CommandComplete(count) = message else {
                return None;
            };
            Some(*count)
        });
        Ok(counts.collect())
    }
}

/// Returns whether an error leaves the outcome of a commit unknown: the connection was lost, or the
/// server reported that it is shutting down.
#[must_use]
pub fn is_outcome_unknown(error: &Error) -> bool {
    const SHUTDOWN_CODES: [SqlState; 3] = [
        SqlState::ADMIN_SHUTDOWN,
        SqlState::CRASH_SHUTDOWN,
        SqlState::CANNOT_CONNECT_NOW,
    ];
    match error.code() {
        Some(code) => SHUTDOWN_CODES.contains(code),
        None => {
            let cause = std::error::Error::source(error);
            error.is_closed() || cause.is_some_and(|cause| cause.is::<std::io::Error>())
        }
    }
}
