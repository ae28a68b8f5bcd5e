//! Executes the ledger's planned transactions and journals each outcome.
//!
//! An error before COMMIT is sent means rolled back. An error after it means unknown. Each
//! transaction also inserts a row into `witness.committed`, which is not captured.

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use pgcapture_harness::{Session, is_outcome_unknown};
use rand::rngs::StdRng;
use tokio::{sync::watch, time::Instant};
use tokio_postgres::{Error, types::ToSql};

use super::{
    journal::{Line, Outcome, Transaction, Write},
    plan::{Ending, Planner, Step, pad},
};
use crate::{
    history::{event::Load, recorder::Lines, row::Operation},
    task_group::PhaseSignal,
};

/// Writer id of the large transactions.
const LARGE_WRITER: i32 = 1_000;

/// Rows per statement in a large transaction.
const LARGE_CHUNK_ROWS: u32 = 5_000;

/// Pause between two large transactions.
const LARGE_PAUSE: Duration = Duration::from_secs(6);

/// Maximum lag behind its target rate that a writer tries to make up.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);

/// State shared by all ledger writers.
#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) dsn: String,
    pub(super) journal: Lines,
    pub(super) done: watch::Sender<Load>,
}

impl Ledger {
    /// Writes planned transactions at the given rate until stopped.
    pub(super) async fn write(
        self: Arc<Self>,
        writer: i32,
        rows_per_second: f64,
        mut rng: StdRng,
        shift: PhaseSignal,
    ) -> Result<()> {
        let mut planner = Planner::new(writer.into());
        let mut sql = Session::connect_with_retry(&self.dsn).await?;
        let mut due = Instant::now();
        while shift.may_work().await {
            let plan = planner.next(&mut rng);
            let rows = plan.steps.len();
            let written = run_steps(&sql, writer, plan.tx, &plan.steps).await;
            let outcome = end(&sql, written, plan.ending).await?;
            self.settle(&mut sql, planner.settle(plan, outcome)).await?;
            let oldest = Instant::now().checked_sub(CATCH_UP_MAX).unwrap_or(due);
            due = due.max(oldest) + Duration::from_secs_f64(rows as f64 / rows_per_second);
            tokio::time::sleep_until(due).await;
        }
        Ok(())
    }

    /// Writes a large transaction periodically. `pause_factor` multiplies the pause between them.
    pub(super) async fn write_large(
        self: Arc<Self>,
        rows: i64,
        pause_factor: u32,
        shift: PhaseSignal,
    ) -> Result<()> {
        let mut sql = Session::connect_with_retry(&self.dsn).await?;
        let mut tx = 0;
        while shift.may_work().await {
            let numbers = tx * rows + 1..(tx + 1) * rows + 1;
            tx += 1;
            let written = run_large(&sql, tx, numbers.clone()).await;
            let op = Operation::Insert;
            let transaction = Transaction {
                writer: LARGE_WRITER.into(),
                tx,
                outcome: end(&sql, written, Ending::Commit).await?,
                kept: numbers.map(|n| Write { op, id: n, n }).collect(),
                undone: Vec::new(),
            };
            self.settle(&mut sql, transaction).await?;
            shift.sleep(LARGE_PAUSE * pause_factor).await;
        }
        Ok(())
    }

    /// Counts and journals a transaction, and reconnects if the session was lost.
    async fn settle(&self, sql: &mut Session, transaction: Transaction) -> Result<()> {
        let (outcome, rows) = (transaction.outcome, transaction.kept.len() as u64);
        if outcome == Outcome::Committed {
            self.done.send_modify(|done| {
                done.rows += rows;
                done.transactions += 1;
                done.largest_transaction_rows = done.largest_transaction_rows.max(rows);
            });
        }
        self.journal.append(|| Line::Transaction(transaction))?;
        if sql.client.is_closed() || outcome == Outcome::Unknown {
            *sql = Session::connect_with_retry(&self.dsn).await?;
        }
        Ok(())
    }
}

/// Begins a transaction and inserts its witness row.
async fn begin(sql: &Session, writer: i32, tx: i64) -> Result<(), Error> {
    sql.client.batch_execute("BEGIN").await?;
    let statement = "INSERT INTO witness.committed (writer, tx) VALUES ($1, $2)";
    sql.execute(statement, &[&writer, &tx]).await.map(drop)
}

async fn run_steps(sql: &Session, writer: i32, tx: i64, steps: &[Step]) -> Result<(), Error> {
    begin(sql, writer, tx).await?;
    for step in steps {
        match step {
            Step::Savepoint => sql.client.batch_execute("SAVEPOINT s").await?,
            Step::RollbackTo => sql.client.batch_execute("ROLLBACK TO s").await?,
            Step::Write(write) => run_write(sql, writer, tx, write).await?,
        }
    }
    Ok(())
}

async fn run_write(sql: &Session, writer: i32, tx: i64, write: &Write) -> Result<(), Error> {
    let text = pad(writer.into(), write.id);
    let (statement, parameters): (&str, Vec<&(dyn ToSql + Sync)>) = match write.op {
        Operation::Insert => (
            "INSERT INTO public.ledger (writer, id, n, tx, pad) VALUES ($1, $2, $3, $4, $5)",
            vec![&writer, &write.id, &write.n, &tx, &text],
        ),
        Operation::Update => (
            "UPDATE public.ledger SET n = $3, tx = $4 WHERE writer = $1 AND id = $2",
            vec![&writer, &write.id, &write.n, &tx],
        ),
        Operation::Delete => (
            "DELETE FROM public.ledger WHERE writer = $1 AND id = $2",
            vec![&writer, &write.id],
        ),
    };
    let rows = sql.execute(statement, &parameters).await?;
    assert_eq!(rows, 1, "the source has no row for {write:?} of {writer}");
    Ok(())
}

async fn run_large(sql: &Session, tx: i64, numbers: Range<i64>) -> Result<(), Error> {
    let writer = LARGE_WRITER;
    begin(sql, writer, tx).await?;
    let ids: Vec<i64> = numbers.collect();
    for chunk in ids.chunks(LARGE_CHUNK_ROWS as usize) {
        let texts: Vec<String> = chunk.iter().map(|id| pad(writer.into(), *id)).collect();
        let statement = "INSERT INTO public.ledger (writer, id, n, tx, pad)
             SELECT $1, u.id, u.id, $2, u.pad FROM unnest($3::bigint[], $4::text[]) AS u (id, pad)";
        sql.execute(statement, &[&writer, &tx, &chunk, &texts])
            .await?;
    }
    Ok(())
}

/// Ends a transaction and returns its outcome. `written` is the result of its writes.
async fn end(sql: &Session, written: Result<(), Error>, ending: Ending) -> Result<Outcome> {
    if !survived(written, "write to the ledger")? {
        return Ok(Outcome::RolledBack);
    }
    if ending == Ending::Rollback {
        // A lost connection also rolls the transaction back.
        survived(sql.client.batch_execute("ROLLBACK").await, "roll back")?;
        return Ok(Outcome::RolledBack);
    }
    // Once COMMIT is sent, a failure leaves the outcome unknown.
    match survived(sql.client.batch_execute("COMMIT").await, "commit")? {
        true => Ok(Outcome::Committed),
        false => Ok(Outcome::Unknown),
    }
}

/// Returns true if the statement succeeded, and false if the connection was lost while it ran.
fn survived(result: Result<(), Error>, doing: &'static str) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if is_outcome_unknown(&error) => Ok(false),
        Err(error) => Err(error).context(doing),
    }
}

/// Queries the source for a transaction's witness row.
pub(super) async fn witness(sql: &Session, writer: i64, tx: i64) -> Result<Line> {
    let ask =
        format!("SELECT count(*) FROM witness.committed WHERE writer = {writer} AND tx = {tx}");
    let count: u64 = sql.value(&ask).await?.parse()?;
    ensure!(
        count <= 1,
        "the source has transaction {tx} of writer {writer} twice"
    );
    Ok(Line::Witness {
        writer,
        tx,
        committed: count == 1,
    })
}
