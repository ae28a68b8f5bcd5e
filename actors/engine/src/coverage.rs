//! Which tables a publication captures, which it should, and why some are left out.
//!
//! [`judge`] looks at three things that may each have changed: what people asked for, the tables as the
//! catalog has them, and the publication as it is now. `source add` plans with its answer, `source show`
//! shows it, and whoever watches a running source compares it with the last one.
//!
//! # Invariants
//!
//! - Nothing is ever proposed that makes an INSERT, UPDATE or DELETE of the application fail, also not on
//!   partitions that are made later.
//! - A partitioned table is captured as a whole, under its own name, where that is so and no partition is
//!   excluded; else partition by partition, each under its own.
//! - PostgreSQL refuses UPDATE and DELETE on a table that is published with them and whose rows cannot be told
//!   apart; from 18 on also when what tells them apart is a generated column that is not published. The check is
//!   made on the table that holds the row: a leaf partition, never the partitioned table above it.
//! - Who asked for no table gets what the publication holds, and nothing is added to it.

mod change;
#[cfg(test)]
pub(crate) mod fixtures;
mod judge;

use std::collections::BTreeSet;

pub use self::{
    change::{Changes, changes, create_publication, create_publication_for_all},
    judge::{OWN_SCHEMA, judge},
};
use crate::{dump::TableName, table_pattern::TablePattern};

/// A table as the catalog has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Identity.
    pub oid: u32,
    /// Name.
    pub name: TableName,
    /// What it is.
    pub kind: TableKind,
    /// Its rows are written to WAL.
    pub is_logged: bool,
    /// The partitioned table above it.
    pub parent: Option<u32>,
    /// What tells its rows apart.
    pub identity: Identity,
    /// Its owner, when the connected role is not a member of that: only an owner may publish a table.
    pub foreign_owner: Option<String>,
}

/// What tells the rows of a table apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// REPLICA IDENTITY.
    pub setting: IdentitySetting,
    /// Its primary key.
    pub primary: Key,
    /// The index that the setting names.
    pub chosen: Key,
    /// An index without generated and nullable columns that the setting could name.
    pub spare: Option<String>,
    /// Its generated columns, where the server minds them (18 and later).
    pub generated: Generated,
}

/// REPLICA IDENTITY of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdentitySetting {
    /// DEFAULT: the primary key.
    #[default]
    Primary,
    /// USING INDEX.
    Chosen,
    /// FULL.
    Full,
    /// NOTHING.
    Nothing,
}

/// A unique index that is checked at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Key {
    /// There is none, or it is checked at the commit only.
    #[default]
    Missing,
    /// It will do.
    Usable,
    /// It holds a generated column, and the server minds (18 and later).
    Generated,
}

/// Generated columns of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Generated {
    /// None, or the server does not mind.
    #[default]
    None,
    /// Stored ones, which a publication may hold.
    Stored,
    /// Virtual ones, which none can hold.
    Virtual,
}

/// What a table is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableKind {
    /// Rows of its own.
    Ordinary,
    /// Rows in its partitions only.
    Partitioned,
    /// Rows on another server.
    Foreign,
}

/// A publication as it is now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publication {
    /// Name.
    pub name: String,
    /// Identity: another one under the same name means that it was dropped and made again.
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
    /// Partitions are published as their root.
    pub via_root: bool,
    /// Stored generated columns are published (18 and later).
    pub generated: bool,
    /// Tables that it names one by one.
    pub members: BTreeSet<u32>,
    /// Tables that FOR ALL TABLES leaves out (19 and later).
    pub excepted: BTreeSet<u32>,
    /// Schemas whose tables it holds (15 and later).
    pub schemas: BTreeSet<String>,
}

/// What people asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wish {
    /// Tables to capture; none: what the publication holds.
    pub tables: Vec<TablePattern>,
    /// Tables to leave out.
    pub excludes: Vec<TablePattern>,
}

impl Wish {
    /// Reads what a source was added with. A text that is no pattern, which older versions took, names nothing.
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

/// What [`judge`] found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Tables whose changes come, by name.
    pub captured: Vec<Captured>,
    /// Tables that were asked for and whose changes do not come, by name.
    pub missing: Vec<Missing>,
    /// Tables whose changes come though nobody asked for them.
    pub unasked: Vec<TableName>,
    /// Partitioned tables that are captured partition by partition, and why.
    pub split: Vec<Split>,
    /// Patterns that match nothing.
    pub unmatched: Vec<String>,
}

/// A table whose changes come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Captured {
    /// The table.
    pub table: TableName,
    /// The name that its rows have; `None`: each that of its partition.
    pub label: Option<TableName>,
    /// Partitions, or the table itself, whose UPDATE and DELETE fail in the application because they are
    /// published; each with the statement that helps, where one can be known.
    pub harmed: Vec<(TableName, Option<String>)>,
}

/// A table that was asked for and whose changes do not come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The table.
    pub table: TableName,
    /// Why.
    pub why: Why,
    /// A statement that leads to a captured table, ready to be pasted.
    pub help: Option<String>,
}

/// Why a table is not captured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Why {
    /// Nothing stands against it: the publication does not hold it yet.
    #[error("the publication does not hold it")]
    NotPublished,
    /// UPDATE and DELETE would fail in the application.
    #[error("it has no replica identity")]
    NoIdentity,
    /// The same, from 18 on.
    #[error("its replica identity holds generated columns, which are not published")]
    HidesGenerated,
    /// Only its owner may publish it.
    #[error("it belongs to role \"{0}\", who alone may publish it")]
    OtherOwner(String),
    /// Its rows are not written to WAL.
    #[error("it is unlogged")]
    Unlogged,
    /// Its rows are on another server.
    #[error("it is a foreign table, whose changes are on the server that it leads to")]
    Foreign,
    /// Its partitions would be captured one by one, and it has none.
    #[error("it has no partition yet, and no primary key that partitions would inherit")]
    NoPartition,
}

/// A partitioned table that is captured partition by partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The partitioned table.
    pub table: TableName,
    /// Why not as a whole.
    pub why: WhySplit,
}

/// Why a partitioned table is not captured as a whole.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WhySplit {
    /// Partitions that are made later would refuse UPDATE and DELETE.
    #[error("it has no primary key that later partitions would inherit")]
    NoKey,
    /// Up to 17 it can be unlogged, which means nothing for its partitions.
    #[error("it is unlogged itself")]
    Unlogged,
    /// A partition refuses UPDATE and DELETE once it is published.
    #[error("its partition {0} has no usable replica identity")]
    Identity(TableName),
    /// A partition is left out.
    #[error("its partition {0} is excluded")]
    Excluded(TableName),
}

impl Coverage {
    /// Returns what the connected role can add to the publication now.
    pub fn addable(&self) -> impl Iterator<Item = &TableName> {
        let missing = self.missing.iter();
        let addable = missing.filter(|missing| missing.why == Why::NotPublished);
        addable.map(|missing| &missing.table)
    }

    /// Returns what somebody can add to the publication now: the connected role, or the tables' owners.
    pub fn publishable(&self) -> impl Iterator<Item = &TableName> {
        let missing = self.missing.iter();
        let publishable =
            missing.filter(|missing| matches!(missing.why, Why::NotPublished | Why::OtherOwner(_)));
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
    /// Tells whether UPDATE and DELETE work once the table is published with them.
    #[must_use]
    pub const fn is_usable(&self, publishes_generated: bool) -> bool {
        match self.setting {
            IdentitySetting::Primary => self.primary.is_usable(publishes_generated),
            IdentitySetting::Chosen => self.chosen.is_usable(publishes_generated),
            IdentitySetting::Full => self.full_is_usable(publishes_generated),
            IdentitySetting::Nothing => false,
        }
    }

    /// Tells whether partitions that are made later get a key that will do: they inherit the key, and never
    /// the setting.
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

    /// Tells whether the only thing that is missing is that generated columns are published.
    const fn hides_generated(&self) -> bool {
        self.is_usable(true)
    }

    /// Returns what makes the identity of a table usable, `None` when no statement can know it: a key without
    /// generated columns must be invented.
    #[must_use]
    pub fn remedy(&self, table: &TableName, publication: Option<&Publication>) -> Option<String> {
        let publishes_generated = publication.is_some_and(|it| it.generated);
        let setting = if self.primary.is_usable(publishes_generated) {
            "DEFAULT".to_owned()
        } else if let Some(index) = &self.spare {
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

/// Quotes a name for SQL.
#[must_use]
pub fn quote_ident(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Writes a table's name for SQL.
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
