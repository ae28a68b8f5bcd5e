//! The tables of the file, and the keys of rows that have a name.

use redb::{TableDefinition, WriteTransaction};

/// The version of the file.
pub(super) const META: TableDefinition<'_, &str, u32> = TableDefinition::new("meta");
pub(super) const FORMAT_KEY: &str = "format";

/// The agreed state: a row, and one each for what later versions of the protocol have added.
pub(super) const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");

/// The row of the state without what was added.
pub(super) const STATE_KEY: &str = "cluster";

/// The row of what the second version of the protocol has added, which is not there before version 6.
pub(super) const ADDED_KEY: &str = "cluster.added";

/// The row of what the third version has added, which is not there before version 7.
pub(super) const ADDED_THIRD_KEY: &str = "cluster.added.3";

/// The row of what the fourth version has added, which is not there before version 8.
pub(super) const ADDED_FOURTH_KEY: &str = "cluster.added.4";

/// The row of what the fifth version has added, which is not there before version 9.
pub(super) const ADDED_FIFTH_KEY: &str = "cluster.added.5";

/// The row of what the sixth version has added, which is not there before version 10.
pub(super) const ADDED_SIXTH_KEY: &str = "cluster.added.6";

/// The row of what the seventh version has added, which is not there before version 11.
pub(super) const ADDED_SEVENTH_KEY: &str = "cluster.added.7";

/// How far each subscription is, by stream and consumer.
pub(super) const CURSORS: TableDefinition<'_, (&str, &str), &[u8]> =
    TableDefinition::new("cursors");

/// The last answers, by their place.
pub(super) const ANSWERED: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("answered");

/// Dumps, and the tables of each by their number in it.
pub(super) const DUMPS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("dumps");
pub(super) const DUMP_TABLES: TableDefinition<'_, (u64, u32), &[u8]> =
    TableDefinition::new("dump_tables");

/// This node's part of the common log, by index.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("raft_log");

/// Values of which there is one each: see [`Mark`](super::marks::Mark).
pub(super) const MARKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("raft");

/// Makes those that are not there.
pub(super) fn create(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    transaction.open_table(META)?;
    transaction.open_table(STATE)?;
    transaction.open_table(CURSORS)?;
    transaction.open_table(ANSWERED)?;
    transaction.open_table(LOG)?;
    transaction.open_table(MARKS)?;
    transaction.open_table(DUMPS)?;
    transaction.open_table(DUMP_TABLES)?;
    Ok(())
}
