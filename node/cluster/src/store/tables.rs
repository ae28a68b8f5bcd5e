//! The store's redb table definitions and fixed row keys.

use redb::{TableDefinition, WriteTransaction};

/// Holds the file's format version.
pub(super) const META: TableDefinition<'_, &str, u32> = TableDefinition::new("meta");
pub(super) const FORMAT_KEY: &str = "format";

/// The cluster state: one base row, and one row for the additions of each later protocol version.
pub(super) const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");

/// The key of the base row.
pub(super) const STATE_KEY: &str = "cluster";

/// The key of protocol version 2's additions. Present from store version 6 on.
pub(super) const ADDED_KEY: &str = "cluster.added";

/// The key of protocol version 3's additions. Present from store version 7 on.
pub(super) const ADDED_THIRD_KEY: &str = "cluster.added.3";

/// The key of protocol version 4's additions. Present from store version 8 on.
pub(super) const ADDED_FOURTH_KEY: &str = "cluster.added.4";

/// The key of protocol version 5's additions. Present from store version 9 on.
pub(super) const ADDED_FIFTH_KEY: &str = "cluster.added.5";

/// The key of protocol version 6's additions. Present from store version 10 on.
pub(super) const ADDED_SIXTH_KEY: &str = "cluster.added.6";

/// The key of protocol version 7's additions. Present from store version 11 on.
pub(super) const ADDED_SEVENTH_KEY: &str = "cluster.added.7";

/// The committed position of each subscription, keyed by stream and consumer.
pub(super) const CURSORS: TableDefinition<'_, (&str, &str), &[u8]> =
    TableDefinition::new("cursors");

/// The responses to recent requests, keyed by sequence number.
pub(super) const RESPONSES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("answered");

/// Dumps by id, and their tables by dump id and index within the dump.
pub(super) const DUMPS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("dumps");
pub(super) const DUMP_TABLES: TableDefinition<'_, (u64, u32), &[u8]> =
    TableDefinition::new("dump_tables");

/// This node's Raft log, keyed by index.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("raft_log");

/// Per-node metadata values. See [`Mark`](super::marks::Mark).
pub(super) const RAFT_META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("raft");

/// Creates any missing tables.
pub(super) fn create(transaction: &WriteTransaction) -> Result<(), redb::Error> {
    transaction.open_table(META)?;
    transaction.open_table(STATE)?;
    transaction.open_table(CURSORS)?;
    transaction.open_table(RESPONSES)?;
    transaction.open_table(LOG)?;
    transaction.open_table(RAFT_META)?;
    transaction.open_table(DUMPS)?;
    transaction.open_table(DUMP_TABLES)?;
    Ok(())
}
