//! The journal of the ledger writers' transactions and their outcomes.
//!
//! Every write has a unique number. A transaction is *committed* if the server acknowledged it,
//! *rolled back* if COMMIT was never sent, and *unknown* if COMMIT was sent but the response was
//! lost.
//!
//! Each transaction inserts a witness row into an uncaptured table. Unknown outcomes are resolved
//! afterwards by querying that table.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::history::{recorder::read_lines, row::Operation};

/// One line of the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// A transaction ended.
    Transaction(Transaction),
    /// The result of querying the source for a transaction whose outcome was unknown.
    Witness {
        writer: i64,
        tx: i64,
        /// Whether the witness row exists.
        committed: bool,
    },
}

/// A writer's transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    pub writer: i64,
    /// Transaction number, increasing per writer.
    pub tx: i64,
    pub outcome: Outcome,
    /// Writes that take effect if the transaction commits.
    pub kept: Vec<Write>,
    /// Writes that were rolled back to a savepoint. They must never be delivered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undone: Vec<Write>,
}

/// One write to one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Write {
    pub op: Operation,
    /// The row's key, which this writer never reuses for another row.
    pub id: i64,
    /// The write number, unique per writer.
    pub n: i64,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The server acknowledged the COMMIT.
    Committed,
    /// Certainly not committed.
    RolledBack,
    /// The connection was lost after COMMIT had been sent.
    Unknown,
}

/// Reads a journal and resolves unknown outcomes with its witness lines.
///
/// # Errors
///
/// Fails if the file cannot be read or parsed. Also fails if the source lacks a transaction that it
/// had acknowledged: the source then lost data, and the run proves nothing.
pub fn read_journal(path: &Path) -> Result<Vec<Transaction>> {
    resolve(read_lines(path)?)
}

/// Applies the witness lines to the transactions.
fn resolve(lines: Vec<Line>) -> Result<Vec<Transaction>> {
    let mut transactions = Vec::new();
    let mut witnesses = std::collections::HashMap::new();
    for line in lines {
        match line {
            Line::Transaction(transaction) => transactions.push(transaction),
            Line::Witness {
                writer,
                tx,
                committed,
            } => {
                witnesses.insert((writer, tx), committed);
            }
        }
    }
    for transaction in &mut transactions {
        let key = (transaction.writer, transaction.tx);
        match (transaction.outcome, witnesses.get(&key)) {
            (Outcome::Unknown, Some(true)) => transaction.outcome = Outcome::Committed,
            (Outcome::Unknown, Some(false)) => transaction.outcome = Outcome::RolledBack,
            (Outcome::Committed, Some(false)) => {
                anyhow::bail!("PostgreSQL itself lost transaction {key:?} after acknowledging it")
            }
            (Outcome::Unknown | Outcome::Committed | Outcome::RolledBack, _) => {}
        }
    }
    Ok(transactions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::recorder::Lines;

    fn transaction(tx: i64, outcome: Outcome) -> Transaction {
        let write = |op, n| Write { op, id: 1, n };
        Transaction {
            writer: 1,
            tx,
            outcome,
            kept: vec![write(Operation::Insert, tx * 10)],
            undone: vec![write(Operation::Delete, tx * 10 + 1)],
        }
    }

    #[test]
    fn a_journal_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let journal = Lines::create(&path).unwrap();
        let written = [
            transaction(1, Outcome::Committed),
            transaction(2, Outcome::RolledBack),
            transaction(3, Outcome::Unknown),
        ];
        for transaction in &written {
            let line = Line::Transaction(transaction.clone());
            journal.append(|| line).unwrap();
        }
        journal.finish().unwrap();
        assert_eq!(read_journal(&path).unwrap(), written);
    }

    #[test]
    fn the_source_resolves_an_unknown_outcome() {
        let witness = |tx, committed| Line::Witness {
            writer: 1,
            tx,
            committed,
        };
        let lines = vec![
            Line::Transaction(transaction(1, Outcome::Unknown)),
            Line::Transaction(transaction(2, Outcome::Unknown)),
            witness(1, true),
            witness(2, false),
        ];
        let outcomes: Vec<_> = resolve(lines)
            .unwrap()
            .into_iter()
            .map(|transaction| transaction.outcome)
            .collect();
        assert_eq!(outcomes, [Outcome::Committed, Outcome::RolledBack]);
        let denied = vec![
            Line::Transaction(transaction(1, Outcome::Committed)),
            witness(1, false),
        ];
        assert!(resolve(denied).is_err());
    }
}
