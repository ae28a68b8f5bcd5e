//! The text of statements that apply changes.
//!
//! Rows of other tables that inherit from one come under their own names, so `ONLY` is said wherever a table holds
//! its rows itself.

use super::table::{Column, Equality, Table};
use crate::coverage::quote_ident;

/// By which columns rows are found.
pub(super) struct Find<'a> {
    /// They, and whether the parameter has the column's own type.
    pub(super) columns: Vec<(&'a Column, bool)>,
    /// Number of the first parameter.
    pub(super) first: usize,
    pub(super) is_whole_row: bool,
}

pub(super) fn name(table: &Table) -> String {
    format!(
        "{}.{}",
        quote_ident(&table.schema),
        quote_ident(&table.name)
    )
}

/// The table alone, without what inherits from it.
fn rows_of(table: &Table) -> String {
    let only = if table.is_partitioned { "" } else { "ONLY " };
    format!("{only}{}", name(table))
}

fn list<T>(
    items: impl IntoIterator<Item = T>,
    between: &str,
    write: impl Fn(T) -> String,
) -> String {
    let items: Vec<_> = items.into_iter().map(write).collect();
    items.join(between)
}

pub(super) fn insert(table: &Table, columns: &[&str]) -> String {
    let name = name(table);
    if columns.is_empty() {
        return format!("INSERT INTO {name} DEFAULT VALUES");
    }
    let names = list(columns, ", ", |it| quote_ident(it));
    let values = list(1..=columns.len(), ", ", |at| format!("${at}"));
    format!("INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE VALUES ({values})")
}

pub(super) fn copy(table: &Table, columns: &[&str]) -> String {
    let names = list(columns, ", ", |it| quote_ident(it));
    format!("COPY {} ({names}) FROM STDIN (FORMAT binary)", name(table))
}

/// Returns the statement that empties tables.
#[must_use]
pub fn truncate(tables: &[&Table], restarts_identity: bool) -> String {
    let restart = if restarts_identity {
        " RESTART IDENTITY"
    } else {
        ""
    };
    format!("TRUNCATE {}{restart}", list(tables, ", ", |it| rows_of(it)))
}

/// Compares a column of the table `t` with a value. The casts make an operator outside `pg_catalog` an exact match, so
/// that no operator which an ordinary role has created beside it is chosen instead.
fn is_equal(column: &Column, value: &str) -> String {
    let name = quote_ident(&column.name);
    match &column.equality {
        None => format!("t.{name} = {value}"),
        Some(Equality {
            operator,
            type_name,
        }) => {
            format!("t.{name}::{type_name} {operator} {value}::{type_name}")
        }
    }
}

impl Find<'_> {
    /// The condition on the table `t`, and what stands before the statement and in its FROM.
    fn one(&self, table: &Table) -> (String, &'static str, String) {
        let numbered = || self.columns.iter().zip(self.first..);
        if !self.is_whole_row {
            let equal =
                |((column, _), at): (&(&Column, bool), usize)| is_equal(column, &format!("${at}"));
            return (String::new(), "", list(numbered(), " AND ", equal));
        }
        // A composite that was stored before its type got another attribute has other bytes than an equal new one.
        let cast = |column: &Column| match column.form.has_composite() {
            true => "::text",
            false => "",
        };
        let names = list(&self.columns, ", ", |(column, _)| {
            format!("t.{}{}", quote_ident(&column.name), cast(column))
        });
        let values = list(
            numbered(),
            ", ",
            |((column, is_exact), at)| match is_exact {
                true => format!("${at}{}", cast(column)),
                false => format!("${at}::{}{}", column.type_name, cast(column)),
            },
        );
        // The operator compares the stored bytes: NULLs are equal, and types need no equality of their own.
        let with = format!(
            "WITH one AS (SELECT t.tableoid AS o, t.ctid AS c FROM {} AS t \
             WHERE ROW({names})::record OPERATOR(pg_catalog.*=) ROW({values})::record LIMIT 1) ",
            rows_of(table)
        );
        (
            with,
            "one",
            "t.ctid = one.c AND t.tableoid = one.o".to_owned(),
        )
    }

    /// The same for many rows: values `v` with a column for each parameter.
    fn many(&self) -> String {
        let numbered = self.columns.iter().zip(self.first..);
        list(numbered, " AND ", |((column, _), at)| {
            is_equal(column, &format!("v.p{at}"))
        })
    }

    fn values(&self) -> String {
        let last = self.first + self.columns.len();
        let arrays = list(1..last, ", ", |at| format!("${at}"));
        let names = list(1..last, ", ", |at| format!("p{at}"));
        format!("unnest({arrays}) AS v ({names})")
    }
}

pub(super) fn update(table: &Table, set: &[&str], find: &Find<'_>) -> String {
    let (with, from, condition) = find.one(table);
    let from = if from.is_empty() {
        String::new()
    } else {
        format!(" FROM {from}")
    };
    let set = assignments(set, find, "$");
    format!(
        "{with}UPDATE {} AS t SET {set}{from} WHERE {condition}",
        rows_of(table)
    )
}

/// A row that consists of its key is written as it is: that tells whether it is there.
fn assignments(set: &[&str], find: &Find<'_>, value: &str) -> String {
    if set.is_empty() {
        return list(&find.columns, ", ", |(column, _)| {
            let name = quote_ident(&column.name);
            format!("{name} = t.{name}")
        });
    }
    let numbered = set.iter().zip(1..);
    list(numbered, ", ", |(name, at)| {
        format!("{} = {value}{at}", quote_ident(name))
    })
}

pub(super) fn update_many(table: &Table, set: &[&str], find: &Find<'_>) -> Option<String> {
    let set = assignments(set, find, "v.p");
    (!find.is_whole_row).then(|| {
        let (rows, values, condition) = (rows_of(table), find.values(), find.many());
        format!("UPDATE {rows} AS t SET {set} FROM {values} WHERE {condition}")
    })
}

pub(super) fn delete(table: &Table, find: &Find<'_>) -> String {
    let (with, from, condition) = find.one(table);
    let using = if from.is_empty() {
        String::new()
    } else {
        format!(" USING {from}")
    };
    format!(
        "{with}DELETE FROM {} AS t{using} WHERE {condition}",
        rows_of(table)
    )
}

pub(super) fn delete_many(table: &Table, find: &Find<'_>) -> Option<String> {
    (!find.is_whole_row).then(|| {
        let (rows, values, condition) = (rows_of(table), find.values(), find.many());
        format!("DELETE FROM {rows} AS t USING {values} WHERE {condition}")
    })
}

/// An UPDATE of a column that no UPDATE may set: the row is made anew, with what the log does not have from the
/// old one.
pub(super) fn replace(table: &Table, set: &[&str], find: &Find<'_>) -> String {
    let columns = || table.columns.iter().filter(|column| !column.is_generated);
    let names = list(columns(), ", ", |column| quote_ident(&column.name));
    let values = list(columns(), ", ", |column| {
        let at = set.iter().position(|name| *name == column.name);
        at.map_or_else(
            || format!("gone.{}", quote_ident(&column.name)),
            |at| format!("${}", at + 1),
        )
    });
    let delete = delete(table, find);
    let name = name(table);
    format!(
        "WITH gone AS ({delete} RETURNING t.*) INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE \
         SELECT {values} FROM gone"
    )
}
