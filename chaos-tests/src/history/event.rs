//! The entries of a history.
//!
//! Each entry has a timestamp (microseconds since the start of the run) and an event. Checkpoints
//! are plain numbers, because the harness shares no types with the product.

use serde::{Deserialize, Serialize};

use super::row::{Operation, Row};

/// One line of the history file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Microseconds since the run began.
    pub at_us: u64,
    pub event: Event,
}

/// An event of a chaos run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The run's parameters. This is the first entry.
    Run(RunHeader),
    /// A reader's session was opened.
    Opened {
        reader: Reader,
        /// Counts from 1 for each reader.
        session: u32,
    },
    /// A reader's session ended.
    Ended {
        reader: Reader,
        session: u32,
        /// The error, or the reason why the reader disconnected.
        cause: String,
    },
    /// A reader received a message.
    Delivered { place: MessagePosition, item: Item },
    /// A reader acknowledged a message.
    Acked(MessagePosition),
    /// A reader requeued a message.
    Nacked(MessagePosition),
    /// A sample of the slot's position and, read after it, the change log's position.
    Sampled {
        /// `confirmed_flush_lsn` of the slot, read first.
        confirmed: u64,
        /// The node's durable position, read second.
        durable: u64,
    },
    /// A fault injection was attempted.
    Fault {
        name: String,
        outcome: FaultOutcome,
        /// Whether readers received new messages since the previous fault.
        made_progress: bool,
    },
    /// The load that the writers achieved. Recorded near the end of the run.
    Load(Load),
    /// A violation observed during the run, such as a reader that never caught up.
    Trouble {
        /// The violated property.
        property: String,
        /// Description of the violation.
        what: String,
    },
}

/// The parameters of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHeader {
    /// Seed for all random choices.
    pub seed: u64,
    pub scenario: String,
    /// Minimum number of faults to inject.
    pub faults_wanted: u32,
    /// Number of bank accounts; 0 if the run has no bank workload.
    pub accounts: u32,
    /// The sum of all balances, at every commit.
    pub total_balance: i64,
    /// Id of the marker row that is committed last.
    pub last_marker: i64,
    /// Minimum rows per second for the run to be valid.
    pub rows_per_second_min: u32,
    /// Minimum transactions per second for the run to be valid.
    pub transactions_per_second_min: u32,
}

/// The kind of reader that received a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reader {
    /// Reads the whole change log once, after all faults, with transaction boundaries.
    Log,
    /// A legacy consumer: receives only rows, acknowledges each and reconnects after every failure.
    Consumer,
}

/// The reader, session and checkpoint of a delivered message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessagePosition {
    pub reader: Reader,
    pub session: u32,
    /// Commit LSN of the transaction.
    pub lsn: u64,
    /// Position within the transaction.
    pub seq: u32,
}

impl MessagePosition {
    /// Returns the message's checkpoint, which is the same for all readers.
    #[must_use]
    pub const fn checkpoint(&self) -> (u64, u32) {
        (self.lsn, self.seq)
    }
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    Begin,
    Change {
        op: Operation,
        /// The row, or only its key for a delete.
        row: Row,
    },
    Commit {
        /// End of the commit record.
        end_lsn: u64,
    },
    /// A gap reported by the node.
    Gap {
        from_lsn: u64,
        to_lsn: u64,
        /// The stable identifier of the gap's cause.
        reason: String,
    },
    /// A message that none of the harness's writers causes.
    Other {
        what: String,
    },
}

/// Whether a fault was injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultOutcome {
    /// The fault was injected.
    Installed,
    /// The fault had no target, for example no walsender.
    Skipped,
}

/// The load that the writers achieved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Time in which the writers were supposed to write, in milliseconds.
    pub busy_ms: u64,
    /// Committed rows.
    pub rows: u64,
    /// Committed transactions.
    pub transactions: u64,
    /// Rows of the largest transaction.
    pub largest_transaction_rows: u64,
}
