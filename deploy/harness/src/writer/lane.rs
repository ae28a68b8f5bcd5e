//! A lane: one writer connection, which reconnects after a failure.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{Memory, plan::Plan};
use crate::{
    history::{OF_LANE, Outcome, Transaction},
    sql::{Session, leaves_open},
};

/// Timeout for connecting and for each transaction, because a connection can hang forever.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Delay before reconnecting. Short compared with any outage.
const AGAIN_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Lane {
    number: i64,
    dsn: String,
    pause: Duration,
    memory: Arc<watch::Sender<Memory>>,
    plan: Plan,
    random: StdRng,
}

impl Lane {
    pub(super) fn new(
        number: i64,
        url: &str,
        pause: Duration,
        memory: Arc<watch::Sender<Memory>>,
    ) -> Self {
        let mark = if url.contains('?') { '&' } else { '?' };
        Self {
            number,
            dsn: format!("{url}{mark}application_name=world-lane-{number}"),
            pause,
            memory,
            plan: Plan::new(number),
            // A fixed seed gives the same rows in every run, provided that the outages are the
            // same.
            random: StdRng::seed_from_u64(number.unsigned_abs()),
        }
    }

    /// Writes until `stop` is set. Fails only if the server returns an impossible result.
    pub(super) async fn write(mut self, stop: watch::Receiver<bool>) -> Result<()> {
        while !*stop.borrow() {
            let session = timeout(ANSWER_WITHIN, self.connect()).await;
            match session
                .context("connection timed out")
                .and_then(|session| session)
            {
                Ok(session) => self.write_in(&session, &stop).await?,
                Err(error) => self.note_trouble(&format!("{error:#}")),
            }
            if !*stop.borrow() {
                sleep(AGAIN_AFTER).await;
            }
        }
        Ok(())
    }

    /// Opens a session and loads the keys of this lane's existing rows.
    async fn connect(&mut self) -> Result<Session> {
        let session = Session::connect(&self.dsn).await?;
        // Terminate the previous session first, because it may still be about to commit.
        let end = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                   WHERE pid <> pg_backend_pid() \
                   AND application_name = current_setting('application_name')";
        while session.value(end).await? != "0" {
            sleep(AGAIN_AFTER).await;
        }
        let (first, last) = (self.number * OF_LANE, (self.number + 1) * OF_LANE);
        let query = format!("SELECT id FROM world_rows WHERE id >= {first} AND id < {last}");
        let rows = session.sql(&query).await?.into_iter().flatten().flatten();
        let keys: Result<Vec<i64>, _> = rows.map(|key| key.parse()).collect();
        self.plan.learn(keys?);
        Ok(session)
    }

    /// Writes until a transaction fails or `stop` is set.
    async fn write_in(&mut self, session: &Session, stop: &watch::Receiver<bool>) -> Result<()> {
        while !*stop.borrow() {
            let mut transaction = self.plan.next(&mut self.random);
            let statements = statements(&transaction);
            let answer = timeout(ANSWER_WITHIN, session.touched(&statements)).await;
            let (outcome, trouble) = match answer {
                Ok(Ok(touched)) => {
                    let (wanted, id) = (counts(&transaction), transaction.id);
                    ensure!(
                        touched == wanted,
                        "transaction {id} affected {touched:?} rows, expected {wanted:?}"
                    );
                    (Outcome::Confirmed, None)
                }
                Ok(Err(error)) => {
                    let outcome = if leaves_open(&error) {
                        Outcome::Unknown
                    } else {
                        Outcome::Refused
                    };
                    (outcome, Some(format!("{:#}", anyhow::Error::from(error))))
                }
                Err(_) => (Outcome::Unknown, Some("transaction timed out".to_owned())),
            };
            transaction.outcome = outcome;
            self.memory.send_modify(|memory| {
                memory.transactions.push(transaction);
                memory.confirmed += usize::from(outcome == Outcome::Confirmed);
            });
            if let Some(trouble) = trouble {
                self.note_trouble(&trouble);
                return Ok(());
            }
            sleep(self.pause).await;
        }
        Ok(())
    }

    fn note_trouble(&self, trouble: &str) {
        let note = |memory: &mut Memory| trouble.clone_into(&mut memory.trouble);
        self.memory.send_modify(note);
    }
}

/// Builds the whole transaction as one query, so that its response is the outcome of the commit.
fn statements(transaction: &Transaction) -> String {
    let Transaction {
        id,
        inserted,
        updated,
        deleted,
        ..
    } = transaction;
    let (first, last) = (inserted.start, inserted.end - 1);
    format!(
        "BEGIN; \
         INSERT INTO world_rows SELECT key, {id}, repeat('x', (key % 200)::int) \
         FROM generate_series({first}, {last}) key; \
         UPDATE world_rows SET txn = {id} WHERE id = ANY (ARRAY{updated:?}::bigint[]); \
         DELETE FROM world_rows WHERE id = ANY (ARRAY{deleted:?}::bigint[]); \
         INSERT INTO world_commits VALUES ({id}); \
         COMMIT"
    )
}

/// Returns the number of rows that each statement of `statements` must affect.
fn counts(transaction: &Transaction) -> Vec<u64> {
    let inserted = transaction.inserted.clone().count();
    let (updated, deleted) = (transaction.updated.len(), transaction.deleted.len());
    let counts = [0, inserted, updated, deleted, 1, 0];
    counts.map(|count| count as u64).to_vec()
}
