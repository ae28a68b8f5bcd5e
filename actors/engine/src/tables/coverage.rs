//! Table coverage: which tables a publication captures, which it should capture, and why some are
//! missing.
//!
//! [`evaluate`] compares three inputs, each of which can change: the requested table patterns, the
//! tables in the catalog and the current publication. `source add` plans from the result,
//! `source show` displays it, and the watcher of a running source compares it with the previous
//! result.
//!
//! # Invariants
//!
//! - No proposed change makes the application's INSERT, UPDATE or DELETE fail, including on
//!   partitions created later.
//! - A partitioned table is captured as a whole, under its own name, if that is safe and no
//!   partition is excluded. Otherwise each partition is captured under its own name.
//! - PostgreSQL rejects UPDATE and DELETE on a table that publishes them and has no replica
//!   identity. From version 18 on, it also rejects them if the identity includes an unpublished
//!   generated column. The check applies to the leaf partition that holds the row, never to its
//!   parent.
//! - If no table patterns are given, the publication's tables are captured and nothing is added to
//!   it.

mod change;
mod evaluate;
#[cfg(test)]
pub(crate) mod fixtures;

use std::collections::BTreeSet;

pub use self::{
    change::{Changes, changes, create_publication, create_publication_for_all},
    evaluate::{OWN_SCHEMA, evaluate, unselected},
};
use crate::{dump::TableName, tables::pattern::TablePattern};

/// A table as described by the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    pub oid: u32,
    pub name: TableName,
    pub kind: TableKind,
    /// Whether the table is WAL-logged.
    pub is_logged: bool,
    /// OID of the parent table, if this is a partition.
    pub parent: Option<u32>,
    pub identity: Identity,
    /// The table's owner, if the connected role is not a member of that role. Only an owner may
    /// publish a table.
    pub foreign_owner: Option<String>,
}

/// A table's replica identity, and the indexes that could serve as one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub setting: IdentitySetting,
    /// The primary key.
    pub primary: Key,
    /// The index named by `REPLICA IDENTITY USING INDEX`.
    pub chosen: Key,
    /// An index without generated or nullable columns that could be used as the replica identity.
    pub candidate_index: Option<String>,
    /// The table's generated columns, which matter from PostgreSQL 18 on.
    pub generated: Generated,
}

/// A table's `REPLICA IDENTITY` setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdentitySetting {
    /// DEFAULT: the primary key.
    #[default]
    Primary,
    /// USING INDEX.
    Chosen,
    Full,
    Nothing,
}

/// Whether a unique index can serve as a replica identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Key {
    /// There is no such index, or it is deferrable.
    #[default]
    Missing,
    Usable,
    /// The index includes a generated column, which matters from PostgreSQL 18 on.
    Generated,
}

/// The kind of generated columns in a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Generated {
    /// There are none, or the server is older than version 18.
    #[default]
    None,
    /// Stored generated columns, which a publication can include.
    Stored,
    /// Virtual generated columns, which no publication can include.
    Virtual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableKind {
    /// Stores its own rows.
    Ordinary,
    /// Stores rows only in its partitions.
    Partitioned,
    /// The rows are on another server.
    Foreign,
}

/// The current definition of a publication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publication {
    pub name: String,
    /// A new OID under the same name means that the publication was dropped and recreated.
    pub oid: u32,
    /// FOR ALL TABLES.
    pub all_tables: bool,
    /// INSERT is published.
    pub inserts: bool,
    /// UPDATE is published.
    pub updates: bool,
    /// DELETE is published.
    pub deletes: bool,
    /// TRUNCATE is published.
    pub truncates: bool,
    /// Whether partitions are published under their root's name (`publish_via_partition_root`).
    pub via_root: bool,
    /// Stored generated columns are published (18 and later).
    pub generated: bool,
    /// OIDs of the explicitly listed tables.
    pub members: BTreeSet<u32>,
    /// Tables that FOR ALL TABLES leaves out (19 and later).
    pub excepted: BTreeSet<u32>,
    /// Schemas whose tables are all published (15 and later).
    pub schemas: BTreeSet<String>,
}

impl Publication {
    /// Returns the operations that are not published, such as `UPDATE`.
    #[must_use]
    pub fn omitted_operations(&self) -> Vec<&'static str> {
        let operations = [
            ("INSERT", self.inserts),
            ("UPDATE", self.updates),
            ("DELETE", self.deletes),
            ("TRUNCATE", self.truncates),
        ];
        let omitted = operations.into_iter().filter(|(_, is_sent)| !is_sent);
        omitted.map(|(name, _)| name).collect()
    }
}

/// The tables that the user asked to capture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSpec {
    /// Tables to capture. Empty means the publication's tables.
    pub tables: Vec<TablePattern>,
    /// Tables to exclude.
    pub excludes: Vec<TablePattern>,
}

impl TableSpec {
    /// Parses a source's stored patterns. An invalid pattern, which older versions accepted,
    /// matches nothing.
    #[must_use]
    pub fn new(tables: &[String], excludes: &[String]) -> Self {
        let patterns = |texts: &[String]| {
            let texts = texts.iter();
            texts.map(|text| TablePattern::lenient(text)).collect()
        };
        Self {
            tables: patterns(tables),
            excludes: patterns(excludes),
        }
    }
}

/// The result of [`evaluate`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Tables that are captured, sorted by name.
    pub captured: Vec<Captured>,
    /// Requested tables that are not captured, sorted by name.
    pub missing: Vec<Missing>,
    /// Tables that are published but were not requested.
    pub unrequested: Vec<TableName>,
    /// Partitioned tables that are captured partition by partition, and why.
    pub split: Vec<Split>,
    /// Patterns that match nothing.
    pub unmatched: Vec<String>,
}

/// A captured table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Captured {
    pub table: TableName,
    /// The table name under which rows are delivered. `None` means each partition's own name.
    pub label: Option<TableName>,
    /// The partitions, or the table itself, on which publishing makes the application's UPDATE and
    /// DELETE fail. Each comes with the SQL that fixes it, if known.
    pub write_blocked: Vec<(TableName, Option<String>)>,
}

/// A requested table that is not captured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    pub table: TableName,
    pub reason: MissingReason,
    /// Ready-to-run SQL that makes the table capturable or captured.
    pub help: Option<String>,
}

/// Why a table is not captured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MissingReason {
    /// The table could be captured, but is not in the publication yet.
    #[error("it is not in the publication")]
    NotPublished,
    /// Publishing it would make the application's UPDATE and DELETE fail.
    #[error("it has no replica identity")]
    NoIdentity,
    /// From PostgreSQL 18 on, publishing the table would make the application's UPDATE and DELETE fail.
    #[error("its replica identity includes generated columns, which are not published")]
    HidesGenerated,
    #[error("only its owner, role \"{0}\", may publish it")]
    OtherOwner(String),
    /// The table is not WAL-logged.
    #[error("it is unlogged")]
    Unlogged,
    /// The partition's parent is captured, so the stream has only some of the parent's changes.
    #[error("it is an unlogged partition")]
    UnloggedPartition,
    #[error("it is a foreign table, whose changes occur on the remote server")]
    Foreign,
    /// The table would be captured partition by partition, but has no partitions.
    #[error("it has no partition yet, and no primary key that partitions would inherit")]
    NoPartition,
}

/// A partitioned table that is captured partition by partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    pub table: TableName,
    pub reason: SplitReason,
}

/// Why a partitioned table is not captured as a whole.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitReason {
    /// Partitions created later would reject UPDATE and DELETE.
    #[error("it has no primary key that later partitions would inherit")]
    NoKey,
    /// Up to PostgreSQL 17 a partitioned table can be unlogged, which does not affect its
    /// partitions.
    #[error("the partitioned table itself is unlogged")]
    Unlogged,
    /// A partition would reject UPDATE and DELETE once published.
    #[error("its partition {0} has no usable replica identity")]
    Identity(TableName),
    #[error("its partition {0} is excluded")]
    Excluded(TableName),
}

impl Coverage {
    /// Returns the tables that the connected role can add to the publication now.
    pub fn addable(&self) -> impl Iterator<Item = &TableName> {
        let missing = self.missing.iter();
        let addable = missing.filter(|missing| missing.reason == MissingReason::NotPublished);
        addable.map(|missing| &missing.table)
    }

    /// Returns the tables that either the connected role or their owners can add to the publication
    /// now.
    pub fn publishable(&self) -> impl Iterator<Item = &TableName> {
        let missing = self.missing.iter();
        let publishable = missing.filter(|missing| {
            matches!(
                missing.reason,
                MissingReason::NotPublished | MissingReason::OtherOwner(_)
            )
        });
        publishable.map(|missing| &missing.table)
    }
}

impl Key {
    const fn is_usable(self, publishes_generated: bool) -> bool {
        match self {
            Self::Missing => false,
            Self::Usable => true,
            Self::Generated => publishes_generated,
        }
    }
}

impl Identity {
    /// Returns whether UPDATE and DELETE still work once the table publishes them.
    #[must_use]
    pub const fn is_usable(&self, publishes_generated: bool) -> bool {
        match self.setting {
            IdentitySetting::Primary => self.primary.is_usable(publishes_generated),
            IdentitySetting::Chosen => self.chosen.is_usable(publishes_generated),
            IdentitySetting::Full => self.full_is_usable(publishes_generated),
            IdentitySetting::Nothing => false,
        }
    }

    /// Returns whether future partitions will have a usable key. They inherit the primary key, but
    /// never the `REPLICA IDENTITY` setting.
    #[must_use]
    pub const fn is_inherited(&self, publishes_generated: bool) -> bool {
        self.primary.is_usable(publishes_generated)
    }

    const fn full_is_usable(&self, publishes_generated: bool) -> bool {
        match self.generated {
            Generated::None => true,
            Generated::Stored => publishes_generated,
            Generated::Virtual => false,
        }
    }

    /// Returns whether the identity would be usable if generated columns were published.
    const fn hides_generated(&self) -> bool {
        self.is_usable(true)
    }

    /// Returns SQL that gives the table a usable replica identity. Returns `None` if the user must
    /// first design a key without generated columns.
    #[must_use]
    pub fn fix_sql(&self, table: &TableName, publication: Option<&Publication>) -> Option<String> {
        let publishes_generated = publication.is_some_and(|it| it.generated);
        let setting = if self.primary.is_usable(publishes_generated) {
            "DEFAULT".to_owned()
        } else if let Some(index) = &self.candidate_index {
            format!("USING INDEX {}", quote_ident(index))
        } else if self.full_is_usable(publishes_generated) {
            "FULL".to_owned()
        } else {
            let publication = publication.filter(|_| self.hides_generated())?;
            let name = quote_ident(&publication.name);
            return Some(format!(
                "ALTER PUBLICATION {name} SET (publish_generated_columns = stored);"
            ));
        };
        let name = sql_name(table);
        Some(format!("ALTER TABLE {name} REPLICA IDENTITY {setting};"))
    }
}

/// Quotes an SQL identifier.
#[must_use]
pub fn quote_ident(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns a table's quoted, schema-qualified name.
#[must_use]
pub fn sql_name(table: &TableName) -> String {
    format!(
        "{}.{}",
        quote_ident(&table.schema),
        quote_ident(&table.table)
    )
}

#[cfg(test)]
mod tests;
