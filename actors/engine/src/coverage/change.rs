//! The statements between what a publication holds and what is wanted.

use std::collections::BTreeSet;

use super::{
    Publication, Table, Wish,
    judge::{Asked, Judge, judge},
    quote_ident, sql_name,
};
use crate::dump::TableName;

/// What a publication lacks, and what it holds although nobody asks for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Tables to add.
    pub add: Vec<TableName>,
    /// Tables to take out.
    pub drop: Vec<TableName>,
}

impl Changes {
    /// Writes the statements in the order in which no change is missed: a table that takes the place of
    /// another comes before that goes.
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

/// Writes the statement that makes a publication of our own. Rows of partitioned tables come under their
/// names.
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

/// Writes the statement that creates the Go program's default publication. Partitions keep their own names.
#[must_use]
pub fn create_publication_for_all(name: &str) -> String {
    format!("CREATE PUBLICATION {} FOR ALL TABLES", quote_ident(name))
}

/// `ONLY`: a table that inherits from another one is asked for by its own name or not at all. Partitions come
/// all the same.
fn listed(tables: &[TableName]) -> String {
    let tables: Vec<_> = tables.iter().map(sql_name).collect();
    format!("ONLY {}", tables.join(", ONLY "))
}

/// Says how a publication becomes what is wanted. What stands in it by schema, or because it is FOR ALL
/// TABLES, stays: it was asked for in another way. What is asked for and cannot be added stays as well.
#[must_use]
pub fn changes(publication: &Publication, wish: &Wish, tables: &[Table]) -> Changes {
    if publication.all_tables || wish.tables.is_empty() {
        return Changes::default();
    }
    let empty = Publication {
        members: BTreeSet::new(),
        ..publication.clone()
    };
    let ideal = judge(Some(&empty), wish, tables);
    let is_member = |name: &TableName| {
        let mut tables = tables.iter();
        tables.any(|table| table.name == *name && publication.members.contains(&table.oid))
    };
    let add = ideal.addable().filter(|name| !is_member(name));
    let look = Judge::new(None, wish, tables);
    let members = tables
        .iter()
        .filter(|table| publication.members.contains(&table.oid));
    let drop = members.filter(|member| {
        let is_split = ideal.split.iter().any(|split| split.table == member.name);
        is_split || look.asked_at_all(member) != Asked::Yes
    });
    Changes {
        add: add.cloned().collect(),
        drop: drop.map(|member| member.name.clone()).collect(),
    }
}
