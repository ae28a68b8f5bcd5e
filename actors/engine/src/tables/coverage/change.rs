//! Generates the SQL that creates a publication or aligns it with the requested tables.

use std::collections::BTreeSet;

use super::{
    Coverage, Publication, Table, TableSpec,
    evaluate::{Evaluator, Selection, evaluate},
    quote_ident, sql_name,
};
use crate::dump::TableName;

/// The difference between a publication and the requested tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub add: Vec<TableName>,
    pub drop: Vec<TableName>,
}

impl Changes {
    /// Returns the publication without the tables to drop.
    #[must_use]
    pub fn without_dropped(&self, publication: &Publication, tables: &[Table]) -> Publication {
        let mut remaining = publication.clone();
        for table in tables.iter().filter(|it| self.drop.contains(&it.name)) {
            remaining.members.remove(&table.oid);
        }
        remaining
    }

    /// Returns the tables whose capture stops. If a partitioned table is replaced by some of its
    /// partitions, returns only its other partitions.
    #[must_use]
    pub fn lost_tables(&self, before: &Coverage, after: &Coverage) -> Vec<TableName> {
        if !after.split.iter().any(|it| self.drop.contains(&it.table)) {
            return self.drop.clone();
        }
        let mut lost = before.unrequested.clone();
        lost.retain(|it| !after.unrequested.contains(it));
        lost
    }

    /// Returns the `ALTER PUBLICATION` statements. Tables are added before others are dropped, so
    /// that no change is missed when one table replaces another.
    #[must_use]
    pub fn statements(&self, publication: &str) -> Vec<String> {
        let name = quote_ident(publication);
        let lists = [("ADD", &self.add), ("DROP", &self.drop)];
        let lists = lists.iter().filter(|(_, tables)| !tables.is_empty());
        let statement = |(verb, tables): &(&str, &Vec<TableName>)| {
            format!("ALTER PUBLICATION {name} {verb} TABLE {}", listed(tables))
        };
        lists.map(statement).collect()
    }
}

/// Returns the SQL that creates pgcapture's own publication. Rows of partitions are published under
/// the partitioned table's name.
#[must_use]
pub fn create_publication(name: &str, tables: &[TableName]) -> String {
    let name = quote_ident(name);
    // A publication without tables is valid, and tables may be added to it later.
    let tables = match tables {
        [] => String::new(),
        tables => format!(" FOR TABLE {}", listed(tables)),
    };
    format!("CREATE PUBLICATION {name}{tables} WITH (publish_via_partition_root = true)")
}

/// Returns the SQL that creates the Go program's default publication. Partitions keep their own
/// names.
#[must_use]
pub fn create_publication_for_all(name: &str) -> String {
    format!("CREATE PUBLICATION {} FOR ALL TABLES", quote_ident(name))
}

/// Uses `ONLY`, so that an inheritance child is published only if it is requested by name.
/// Partitions are still included.
fn listed(tables: &[TableName]) -> String {
    let tables: Vec<_> = tables.iter().map(sql_name).collect();
    format!("ONLY {}", tables.join(", ONLY "))
}

/// Returns the changes that align a publication with the requested tables.
///
/// Tables published by schema or through FOR ALL TABLES are left alone, because they were requested
/// separately. A requested table that is already published is kept, even if it could not be added
/// now.
#[must_use]
pub fn changes(publication: &Publication, spec: &TableSpec, tables: &[Table]) -> Changes {
    if publication.all_tables || spec.tables.is_empty() {
        return Changes::default();
    }
    let empty = Publication {
        members: BTreeSet::new(),
        ..publication.clone()
    };
    let ideal = evaluate(Some(&empty), spec, tables);
    let is_member = |name: &TableName| {
        let mut tables = tables.iter();
        tables.any(|table| table.name == *name && publication.members.contains(&table.oid))
    };
    let add = ideal.addable().filter(|name| !is_member(name));
    let evaluator = Evaluator::new(None, spec, tables);
    let members = tables
        .iter()
        .filter(|table| publication.members.contains(&table.oid));
    let drop = members.filter(|member| {
        let is_split = ideal.split.iter().any(|split| split.table == member.name);
        is_split || evaluator.inherited_selection(member) != Selection::Yes
    });
    Changes {
        add: add.cloned().collect(),
        drop: drop.map(|member| member.name.clone()).collect(),
    }
}
