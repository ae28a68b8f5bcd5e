//! What became of the tables of a source while it is read, and which are to be added by themselves.
//!
//! PostgreSQL says nothing when a table leaves a publication: a migration that makes a table anew or swaps
//! two by renames ends capture, and so does whoever alters the publication. [`TableWatch::look`] compares
//! what [`crate::coverage::judge`] finds with what was there before.
//!
//! # Invariants
//!
//! - A table that somebody took out of the publication, or that was there before the source and is not in
//!   it, is not added automatically. The status shows the statement that adds it. The exception is a table that the
//!   event triggers tried to publish.
//! - Nothing is added to a publication that is not ours.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    coverage::{
        Changes, Coverage, Missing, Publication, Table, TableKind, Why, Wish, quote_ident, sql_name,
    },
    dump::TableName,
};

/// What was there at the last look. It is kept for as long as the node reads the source.
#[derive(Clone, Debug, Default)]
pub struct TableWatch {
    /// Whether nothing was captured before: whatever can be captured and is not has become so since tables
    /// were chosen.
    is_new: bool,
    known: Option<Known>,
    /// Tables that the server did not let us publish.
    refused: BTreeSet<u32>,
}

#[derive(Clone, Debug)]
struct Known {
    /// Tables that were captured.
    captured: BTreeMap<u32, TableName>,
    /// Tables that could be captured and are not, because somebody wants it so.
    left: BTreeSet<u32>,
    /// Tables of an administrator's publication that are not in it any more.
    gone: BTreeSet<TableName>,
    /// What an administrator's publication left out at the first look.
    meant: Partial,
    /// Whether rows of partitions came under the name of their root at the first look.
    via_root: bool,
}

/// A publication and the tables of its database, as one look found them.
#[derive(Clone, Copy, Debug)]
pub struct Found<'a> {
    /// The publication.
    pub publication: &'a Publication,
    /// Its tables with a row filter or a list of columns.
    pub filtered: &'a BTreeSet<u32>,
    /// Tables that the event triggers wanted to publish and could not.
    pub waiting: &'a BTreeSet<u32>,
    /// All tables.
    pub tables: &'a [Table],
    /// What people asked for.
    pub wish: &'a Wish,
    /// What was judged of them.
    pub coverage: &'a Coverage,
    /// Whether we made the publication, and so may add tables to it.
    pub is_ours: bool,
}

/// What is to be done and shown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Tables to add to the publication by ourselves.
    pub add: Vec<TableName>,
    /// Tables that were asked for and whose changes do not come.
    pub missing: Vec<Missing>,
    /// What the publication leaves out and nobody said so before.
    pub partial: Partial,
    /// The statement after which rows of partitions come under the names that they had at the first look.
    pub names_back: Option<String>,
}

/// Changes that a publication leaves out of tables that it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partial {
    /// Kinds of changes.
    pub operations: Vec<&'static str>,
    /// Tables with a row filter or a list of columns.
    pub filtered: Vec<TableName>,
}

impl TableWatch {
    /// Hears that the source was added a moment ago.
    pub const fn begin_new(&mut self) {
        self.is_new = true;
    }

    /// Compares what is there with what was.
    pub fn look(&mut self, found: &Found<'_>) -> Outcome {
        let tables = found.tables.iter();
        let oids: BTreeMap<_, _> = tables.map(|table| (&table.name, table.oid)).collect();
        let captured = found.coverage.captured.iter();
        let captured = captured.filter_map(|it| Some((*oids.get(&it.table)?, it.table.clone())));
        let captured: BTreeMap<u32, TableName> = captured.collect();
        let (mut left, mut add) = (BTreeSet::new(), Vec::new());
        for name in found.coverage.addable() {
            let Some(oid) = oids.get(name).copied() else {
                continue;
            };
            if !found.is_ours || self.is_left(oid, found) {
                left.insert(oid);
            } else {
                add.push(name.clone());
            }
        }
        self.refused.retain(|oid| left.contains(oid));
        let mut gone = self.came_before(found);
        gone.retain(|name| {
            oids.get(name)
                .is_some_and(|oid| !captured.contains_key(oid))
        });
        let mut missing = found.coverage.missing.clone();
        missing.retain(|missing| !add.contains(&missing.table));
        missing.extend(
            gone.iter()
                .map(|table| missing_again(table, found.publication)),
        );
        let partial = Partial::of(found);
        let via_root = self.known.as_ref().map(|known| known.via_root);
        let via_root = via_root.unwrap_or(found.publication.via_root);
        let meant = match self.known.take() {
            _ if found.is_ours => Partial::default(),
            Some(known) => known.meant,
            None => partial.clone(),
        };
        let is_meant = partial == meant;
        self.known = Some(Known {
            captured,
            left,
            gone,
            meant,
            via_root,
        });
        Outcome {
            add,
            missing,
            partial: if is_meant {
                Partial::default()
            } else {
                partial
            },
            names_back: names_back(found, via_root),
        }
    }

    /// Tables that the server does not let us publish are shown from now on, not tried again.
    pub fn refused(&mut self, refused: &[TableName], tables: &[Table]) {
        let refused = tables.iter().filter(|table| refused.contains(&table.name));
        self.refused.extend(refused.map(|table| table.oid));
    }

    /// Tells whether a table that could be captured is not because somebody wants it so. Before the first
    /// look only its age tells: what is older than the publication was there when tables were chosen.
    fn is_left(&self, oid: u32, found: &Found<'_>) -> bool {
        match &self.known {
            _ if self.refused.contains(&oid) => true,
            _ if found.waiting.contains(&oid) => false,
            Some(known) => known.left.contains(&oid) || known.captured.contains_key(&oid),
            None => !self.is_new && oid < found.publication.oid,
        }
    }

    /// Tables that came at the last look, where no pattern says which should.
    fn came_before(&self, found: &Found<'_>) -> BTreeSet<TableName> {
        let known = self.known.as_ref();
        let Some(known) = known.filter(|_| found.wish.tables.is_empty()) else {
            return BTreeSet::new();
        };
        known
            .captured
            .values()
            .chain(&known.gone)
            .cloned()
            .collect()
    }
}

fn names_back(found: &Found<'_>, via_root: bool) -> Option<String> {
    let is_partitioned = |table: &Table| table.kind == TableKind::Partitioned;
    let is_changed =
        found.publication.via_root != via_root && found.tables.iter().any(is_partitioned);
    let name = quote_ident(&found.publication.name);
    is_changed
        .then(|| format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = {via_root});"))
}

fn missing_again(table: &TableName, publication: &Publication) -> Missing {
    Missing {
        table: table.clone(),
        why: Why::NotPublished,
        help: Some(add_statement(
            &publication.name,
            std::slice::from_ref(table),
        )),
    }
}

/// Returns the statement that adds tables to a publication.
#[must_use]
pub fn add_statement(publication: &str, tables: &[TableName]) -> String {
    let changes = Changes {
        add: tables.to_vec(),
        drop: Vec::new(),
    };
    let statements = changes.statements(publication);
    format!("{};", statements.join("; "))
}

impl Partial {
    fn of(found: &Found<'_>) -> Self {
        let publication = found.publication;
        let operations = [
            ("INSERT", publication.inserts),
            ("UPDATE", publication.updates),
            ("DELETE", publication.deletes),
            ("TRUNCATE", publication.truncates),
        ];
        let operations = operations.into_iter().filter(|(_, comes)| !comes);
        let tables = found.tables.iter();
        let filtered = tables.filter(|table| found.filtered.contains(&table.oid));
        Self {
            operations: operations.map(|(name, _)| name).collect(),
            filtered: filtered.map(|table| table.name.clone()).collect(),
        }
    }

    /// Tells whether every change of every table comes.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.operations.is_empty() && self.filtered.is_empty()
    }

    /// Returns the statements after which every change comes; empty when it does.
    #[must_use]
    pub fn remedy(&self, publication: &str) -> String {
        let name = quote_ident(publication);
        let mut statements = Vec::new();
        if !self.operations.is_empty() {
            let all = "insert, update, delete, truncate";
            statements.push(format!("ALTER PUBLICATION {name} SET (publish = '{all}');"));
        }
        if !self.filtered.is_empty() {
            let tables: Vec<_> = self.filtered.iter().map(sql_name).collect();
            let (tables, add) = (
                tables.join(", "),
                add_statement(publication, &self.filtered),
            );
            // In one transaction: no change is decoded in between.
            statements.push(format!(
                "BEGIN; ALTER PUBLICATION {name} DROP TABLE {tables}; {add} COMMIT;"
            ));
        }
        statements.join(" ")
    }
}

#[cfg(test)]
mod tests;
