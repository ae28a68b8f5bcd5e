//! The record of how a storage table holds a source table. It is the storage table's comment.

use pgcapture_engine::{
    checkpoint::Epoch,
    dump::TableName,
    lsn::PgTime,
    sink::table::{Column, Table},
};
use serde::{Deserialize, Serialize};

use super::types::Type;

/// Format version of a stored [`Layout`].
pub(super) const FORMAT: u32 = 1;

/// The names of the sink's own tables and columns start with this.
pub(super) const OWN_PREFIX: &str = "_pgcapture_";

/// The names of the snapshots that `sink verify` reads start with this.
pub(super) const SNAPSHOT_PREFIX: &str = "_pgcapture_verify_";

/// The 255 bytes of a file name, without the UUID, dots and extension that ClickHouse adds when it drops a table.
const ESCAPED_NAMES_MAX: usize = 213;

/// Stored as JSON, so fields may only be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) format: u32,
    /// The number in the storage table's name.
    pub(super) id: u32,
    /// Increases with each layout change in the database. Of two layouts with the same name, the higher revision wins.
    pub(super) revision: u32,
    /// The sink that wrote the rows. Another sink's versions are not comparable.
    pub(super) writer: String,
    pub(super) name: TableName,
    pub(super) oid: u32,
    /// The source's incarnation, to which the OIDs and column numbers belong.
    #[serde(default)]
    pub(super) incarnation: u16,
    /// In the source's order.
    pub(super) slots: Vec<Slot>,
    /// The IDs of the key's slots. Empty for a log of changes.
    pub(super) key: Vec<u32>,
    /// The highest slot ID that was ever used.
    pub(super) last_slot: u32,
    /// The highest column number that the source table was seen with.
    #[serde(default)]
    pub(super) last_number: u32,
    /// When the OID and the column numbers were taken from the source's catalog. `None` if a DDL
    /// statement recorded them.
    pub(super) observed_at: Option<PgTime>,
    /// The latest details from the source's catalog, if they differ from this layout's. Any resync that
    /// the difference needs has already been requested.
    pub(super) noted: Option<Details>,
    /// Rows with a lower version no longer exist.
    pub(super) min_version: u128,
}

/// A *slot*: one column of a storage table. It is unrelated to a replication slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Slot {
    /// The number in the column's name.
    pub(super) id: u32,
    pub(super) target: Type,
    /// Whether the option `text_columns` chose the type.
    pub(super) is_text: bool,
    pub(super) source: Column,
}

/// A description of a source table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Details {
    pub(super) oid: u32,
    pub(super) columns: Vec<Column>,
}

impl Details {
    pub(super) fn of(table: &Table) -> Self {
        Self {
            oid: table.oid,
            columns: table.columns.iter().map(stored_column).collect(),
        }
    }
}

/// Removes the details that matter only when a column is added, and that can be large.
pub(super) fn stored_column(column: &Column) -> Column {
    Column {
        default_expression: None,
        existing_rows_value: None,
        hides_existing_rows_value: false,
        ..column.clone()
    }
}

/// Returns the name of a table's view. Two tables can get the same name, which the caller detects.
pub(super) fn view_name(name: &TableName) -> String {
    match name.schema.as_str() {
        "public" => name.table.clone(),
        schema => format!("{schema}__{}", name.table),
    }
}

/// Returns whether ClickHouse can store a table of this name. The names of the database and the table become one file name.
pub(super) fn fits_file_name(database: &str, table: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let bytes = database.bytes().chain(table.bytes());
    let escaped = bytes.map(|byte| if is_plain(byte) { 1 } else { "%00".len() });
    escaped.sum::<usize>() <= ESCAPED_NAMES_MAX
}

/// Returns the name prefix of the verification snapshots that are taken during `epoch`.
pub(super) fn snapshot_prefix(epoch: Epoch) -> String {
    format!("{SNAPSHOT_PREFIX}{}_", epoch.0)
}

pub(super) fn storage_name(id: u32) -> String {
    format!("{OWN_PREFIX}t{id}")
}

impl Layout {
    pub(super) const fn is_log(&self) -> bool {
        self.key.is_empty()
    }

    pub(super) const fn has_oid_of(&self, table: &Table) -> bool {
        self.oid != 0 && self.oid == table.oid && self.incarnation == table.incarnation
    }

    pub(super) fn slot(&self, id: u32) -> Option<&Slot> {
        self.slots.iter().find(|slot| slot.id == id)
    }

    pub(super) fn key_slots(&self) -> impl Iterator<Item = &Slot> {
        self.key.iter().filter_map(|id| self.slot(*id))
    }

    /// Returns the slots in the order of an encoded row, which starts with the key.
    pub(super) fn row_slots(&self) -> impl Iterator<Item = &Slot> {
        let others = self.slots.iter().filter(|it| !self.key.contains(&it.id));
        self.key_slots().chain(others)
    }

    pub(super) fn details(&self) -> Details {
        Details {
            oid: self.oid,
            columns: self.slots.iter().map(|it| it.source.clone()).collect(),
        }
    }
}
