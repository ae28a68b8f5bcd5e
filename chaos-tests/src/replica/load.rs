//! A workload that exposes every lost, duplicated or torn transaction, interleaved with schema
//! changes.

use std::time::Duration;

use anyhow::{Context as _, Result};
use pgcapture_harness::{Session, is_outcome_unknown};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{sync::watch, time::sleep};

use crate::task_group::PhaseSignal;

/// Pause of a writer after each transaction.
const PAUSE: Duration = Duration::from_millis(10);

/// Number of accounts that are written to. The others only make the initial copy take longer.
const BUSY: u32 = 500;

/// Returns the SQL that creates the tables. `journal` has no key, so a change that is applied twice
/// leaves a duplicate and causes no conflict.
pub(super) fn schema(rows: u32) -> String {
    format!(
        "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL, moves bigint NOT NULL, wide text); \
         ALTER TABLE accounts ALTER wide SET STORAGE EXTERNAL; \
         INSERT INTO accounts SELECT n, 0, 0, repeat(md5(n::text), CASE WHEN n <= 100 THEN 100 ELSE 1 END) \
           FROM generate_series(1, greatest({rows}, {BUSY})) n; \
         CREATE TABLE journal (account int, amount int); ALTER TABLE journal REPLICA IDENTITY FULL; \
         CREATE TABLE shifting (id bigint PRIMARY KEY, account int NOT NULL); CREATE INDEX ON shifting (account)"
    )
}

/// A query that returns true in every state of the source.
pub(super) const INVARIANT: &str =
    "SELECT sum(balance) = 0 AND sum(moves) = (SELECT count(*) FROM journal) FROM accounts";

/// Empties `journal`, so that long runs do not slow down, and preserves the invariant.
pub(super) const RESET: &str = "TRUNCATE journal; UPDATE accounts SET moves = 0 WHERE moves > 0";

/// Schema changes, in an order that can be repeated in a loop.
pub(super) const DDL: [&str; 9] = [
    "ALTER TABLE shifting ADD a int DEFAULT 7",
    "CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later SELECT generate_series(1, 50)",
    "ALTER TABLE shifting RENAME a TO b; UPDATE shifting SET b = account",
    "ALTER TABLE shifting ALTER b TYPE numeric USING b * 1.5",
    "CREATE INDEX CONCURRENTLY by_b ON shifting (b)",
    "UPDATE later SET id = -id; ALTER TABLE later ADD luck float8 DEFAULT random()",
    "TRUNCATE shifting",
    "ALTER TABLE shifting DROP b",
    "DROP TABLE later",
];

/// Writes until stopped, reconnecting after server failures, and counts the acknowledged commits.
pub(super) async fn write(
    url: String,
    seed: u64,
    commits: watch::Sender<u64>,
    shift: PhaseSignal,
) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut session = Session::connect_with_retry(&url).await?;
    while shift.may_work().await {
        match session
            .client
            .batch_execute(&transaction(&mut random))
            .await
        {
            Ok(()) => commits.send_modify(|count| *count += 1),
            Err(error) if is_outcome_unknown(&error) => {
                session = Session::connect_with_retry(&url).await?;
            }
            Err(error) => return Err(error).context("write to the source"),
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Cannot deadlock: accounts are locked in order, and an account's lock also covers its rows in
/// `shifting`.
fn transaction(random: &mut StdRng) -> String {
    let from = random.random_range(1..BUSY);
    let to = random.random_range(from + 1..=BUSY);
    let (amount, id) = (random.random_range(1..4), random.random_range(1..i64::MAX));
    let count = if random.random_ratio(1, 100) {
        1_500
    } else {
        1
    };
    format!(
        "UPDATE accounts SET balance = balance - {amount}, moves = moves + {count} WHERE id = {from}; \
         UPDATE accounts SET balance = balance + {amount} WHERE id = {to}; \
         INSERT INTO journal SELECT {from}, {amount} FROM generate_series(1, {count}); \
         UPDATE shifting SET id = -id WHERE account = {from}; \
         INSERT INTO shifting (id, account) VALUES ({id}, {from}); DELETE FROM shifting WHERE account = {to}"
    )
}
