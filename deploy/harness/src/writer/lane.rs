//! A lane: one writer connection, which reconnects after a failure.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{Load, WriteRecord, plan::Plan};
use crate::{
    history::{IDS_PER_LANE, Outcome, Transaction},
    sql::{Session, is_outcome_unknown},
};

/// Timeout for connecting and for each transaction, because a connection can hang forever.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before reconnecting. Short compared with any outage.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Lane {
    number: i64,
    dsn: String,
    pause: Duration,
    record: Arc<watch::Sender<WriteRecord>>,
    plan: Plan,
    random: StdRng,
}

impl Lane {
    pub(super) fn new(
        number: i64,
        url: &str,
        load: Load,
        record: Arc<watch::Sender<WriteRecord>>,
    ) -> Self {
        let mark = if url.contains('?') { '&' } else { '?' };
        Self {
            number,
            dsn: format!("{url}{mark}application_name=world-lane-{number}"),
            pause: load.pause,
            record,
            plan: Plan::new(number, load.tapers_off),
            // A fixed seed gives the same rows in every run, provided that the outages are the
            // same.
            random: StdRng::seed_from_u64(number.unsigned_abs()),
        }
    }

    /// Writes until `stop` is set. Fails only if the server returns an impossible result.
    pub(super) async fn write(mut self, stop: watch::Receiver<bool>) -> Result<()> {
        while !*stop.borrow() {
            let session = timeout(REQUEST_TIMEOUT, self.connect()).await;
            match session
                .context("connection timed out")
                .and_then(|session| session)
            {
                Ok(session) => self.write_in(&session, &stop).await?,
                Err(error) => self.record_error(&format!("{error:#}")),
            }
            if !*stop.borrow() {
                sleep(RECONNECT_DELAY).await;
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
            sleep(RECONNECT_DELAY).await;
        }
        let (first, last) = (self.number * IDS_PER_LANE, (self.number + 1) * IDS_PER_LANE);
        let query = format!("SELECT id FROM world_rows WHERE id >= {first} AND id < {last}");
        let rows = session.sql(&query).await?.into_iter().flatten().flatten();
        let keys: Result<Vec<i64>, _> = rows.map(|key| key.parse()).collect();
        self.plan.reset_rows(keys?);
        Ok(session)
    }

    /// Writes until a transaction fails or `stop` is set.
    async fn write_in(&mut self, session: &Session, stop: &watch::Receiver<bool>) -> Result<()> {
        while !*stop.borrow() {
            let mut transaction = self.plan.next(&mut self.random);
            let statements = statements(&transaction);
            let response = timeout(REQUEST_TIMEOUT, session.affected_rows(&statements)).await;
            let (outcome, diagnostic) = match response {
                Ok(Ok(touched)) => {
                    let (wanted, id) = (counts(&transaction), transaction.id);
                    ensure!(
                        touched == wanted,
                        "transaction {id} affected {touched:?} rows, expected {wanted:?}"
                    );
                    (Outcome::Confirmed, None)
                }
                Ok(Err(error)) => {
                    let outcome = if is_outcome_unknown(&error) {
                        Outcome::Unknown
                    } else {
                        Outcome::Rejected
                    };
                    (outcome, Some(format!("{:#}", anyhow::Error::from(error))))
                }
                Err(_) => (Outcome::Unknown, Some("transaction timed out".to_owned())),
            };
            transaction.outcome = outcome;
            self.record.send_modify(|memory| {
                memory.transactions.push(transaction);
                memory.confirmed += usize::from(outcome == Outcome::Confirmed);
            });
            if let Some(diagnostic) = diagnostic {
                self.record_error(&diagnostic);
                return Ok(());
            }
            sleep(self.pause).await;
        }
        Ok(())
    }

    fn record_error(&self, diagnostic: &str) {
        let note = |memory: &mut WriteRecord| diagnostic.clone_into(&mut memory.last_error);
        self.record.send_modify(note);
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
