//! The store's redb table definitions and fixed row keys.

use redb::{TableDefinition, WriteTransaction};

/// Holds the file's format version.
pub(super) const META: TableDefinition<'_, &str, u32> = TableDefinition::new("meta");
pub(super) const FORMAT_KEY: &str = "format";

/// The cluster state: one base row, and one row for the additions of each later protocol version.
pub(super) const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("state");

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

/// Per-node metadata values. See [`MetaKey`](super::meta::MetaKey).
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
