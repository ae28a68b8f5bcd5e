//! Generates the SQL that applies changes.
//!
//! Changes to an inheritance child arrive under the child's name, so statements use `ONLY` for
//! every table that is not partitioned. Statements with parameters are built as templates, which
//! [`finish`] turns into SQL.

use super::{
    guard::{Literal, MARK},
    table::{Column, Equality, Table},
};
use crate::tables::coverage::quote_ident;

/// The columns that locate the target rows.
pub(super) struct RowFilter<'a> {
    /// Each column, and whether its parameter has the column's own type.
    pub(super) columns: Vec<(&'a Column, bool)>,
    /// Number of the first parameter.
    pub(super) first: usize,
    pub(super) is_whole_row: bool,
}

fn parameter(number: usize) -> String {
    format!("{MARK}{number}{MARK}")
}

/// Returns the SQL for a template. `literals` describes its parameters.
pub(super) fn finish(table: &Table, template: &str, literals: &[Literal<'_>]) -> String {
    if let Some(guard) = &table.guard {
        return guard.wrap(template, literals);
    }
    let pieces = template.split(MARK).zip(["", "$"].into_iter().cycle());
    pieces.flat_map(|(piece, before)| [before, piece]).collect()
}

pub(super) fn name(table: &Table) -> String {
    if let Some(guard) = &table.guard {
        return guard.relation.clone();
    }
    format!(
        "{}.{}",
        quote_ident(&table.schema),
        quote_ident(&table.name)
    )
}

/// Returns the table's name, with `ONLY` to exclude inheritance children.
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
    let values = list(1..=columns.len(), ", ", parameter);
    format!("INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE VALUES ({values})")
}

/// Returns a multi-row INSERT that takes one array per column.
pub(super) fn insert_many(table: &Table, columns: &[&str]) -> String {
    let names = list(columns, ", ", |it| quote_ident(it));
    let arrays = list(1..=columns.len(), ", ", parameter);
    let name = name(table);
    format!("INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE SELECT * FROM unnest({arrays})")
}

pub(super) fn copy(table: &Table, columns: &[&str]) -> String {
    let names = list(columns, ", ", |it| quote_ident(it));
    format!("COPY {} ({names}) FROM STDIN (FORMAT binary)", name(table))
}

/// Returns a statement that takes the locks of [`truncate`].
#[must_use]
pub fn lock_for_truncate(tables: &[&Table]) -> String {
    format!("LOCK TABLE {}", list(tables, ", ", |it| rows_of(it)))
}

/// Returns a `TRUNCATE` statement for `tables`.
#[must_use]
pub fn truncate(tables: &[&Table], restarts_identity: bool) -> String {
    let restart = if restarts_identity {
        " RESTART IDENTITY"
    } else {
        ""
    };
    format!("TRUNCATE {}{restart}", list(tables, ", ", |it| rows_of(it)))
}

/// Returns a comparison of a column of table `t` with `value`. For an operator outside
/// `pg_catalog`, the casts force an exact match. PostgreSQL could otherwise choose an overload that
/// an unprivileged role has created.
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

impl RowFilter<'_> {
    /// Returns the parts that locate one row of table `t`: the `WITH` clause, the `FROM` item and
    /// the condition.
    fn one(&self, table: &Table) -> (String, &'static str, String) {
        if !self.is_whole_row {
            let numbered = self.columns.iter().zip(self.first..);
            let equal =
                |((column, _), at): (&(&Column, bool), usize)| is_equal(column, &parameter(at));
            return (String::new(), "", list(numbered, " AND ", equal));
        }
        // A composite that was stored before its type gained an attribute has other bytes than an equal new value.
        let mut rows = self.identical_rows(table, |it| it.form.has_composite());
        // Formatting is slow, so this second scan runs only if the first finds no row.
        if self.columns.iter().any(|(it, _)| it.has_varying_bytes) {
            rows += " UNION ALL ";
            rows +=
                &self.identical_rows(table, |it| it.form.has_composite() || it.has_varying_bytes);
        }
        (
            format!("WITH one AS ({rows} LIMIT 1) "),
            "one",
            "t.ctid = one.c AND t.tableoid = one.o".to_owned(),
        )
    }

    /// Returns a query for the rows whose columns equal the parameters, as text or as bytes.
    fn identical_rows(&self, table: &Table, is_compared_as_text: fn(&Column) -> bool) -> String {
        let comparable = |column: &Column, value: String| match &table.guard {
            // Use `format`, which calls the output function, because the type's owner can define a custom cast to text.
            _ if is_compared_as_text(column) => format!("format('%L', {value})"),
            // `COALESCE` reduces a domain to its base type, which is how a guarded table's values
            // are bound.
            Some(_) => format!("COALESCE(NULL, {value})"),
            None => value,
        };
        let names = list(&self.columns, ", ", |(column, _)| {
            comparable(column, format!("t.{}", quote_ident(&column.name)))
        });
        let numbered = self.columns.iter().zip(self.first..);
        let values = list(numbered, ", ", |((column, is_exact), at)| {
            let value = match is_exact {
                true => parameter(at),
                false => format!("{}::{}", parameter(at), column.type_name),
            };
            comparable(column, value)
        });
        // `*=` compares the stored bytes, so NULLs are equal and the types need no equality
        // operator.
        format!(
            "SELECT t.tableoid AS o, t.ctid AS c FROM {} AS t \
             WHERE ROW({names})::record OPERATOR(pg_catalog.*=) ROW({values})::record",
            rows_of(table)
        )
    }

    /// Returns the condition that joins table `t` to the values `v`, which have one column per
    /// parameter.
    fn many(&self) -> String {
        let numbered = self.columns.iter().zip(self.first..);
        list(numbered, " AND ", |((column, _), at)| {
            is_equal(column, &format!("v.p{at}"))
        })
    }

    fn values(&self) -> String {
        let last = self.first + self.columns.len();
        let arrays = list(1..last, ", ", parameter);
        let names = list(1..last, ", ", |at| format!("p{at}"));
        format!("unnest({arrays}) AS v ({names})")
    }
}

pub(super) fn update(table: &Table, set: &[&str], find: &RowFilter<'_>) -> String {
    let (with, from, condition) = find.one(table);
    let from = if from.is_empty() {
        String::new()
    } else {
        format!(" FROM {from}")
    };
    let set = assignments(table, set, parameter);
    format!(
        "{with}UPDATE {} AS t SET {set}{from} WHERE {condition}",
        rows_of(table)
    )
}

/// Returns the `SET` list. If the change has no value to write, assigns a column to itself, so that the
/// row count still shows whether the row exists.
fn assignments(table: &Table, set: &[&str], value: fn(usize) -> String) -> String {
    if set.is_empty() {
        let settable = table.columns.iter().find(|it| it.is_settable());
        return list(settable, ", ", |column| {
            let name = quote_ident(&column.name);
            format!("{name} = t.{name}")
        });
    }
    let numbered = set.iter().zip(1..);
    list(numbered, ", ", |(name, at)| {
        format!("{} = {}", quote_ident(name), value(at))
    })
}

pub(super) fn update_many(table: &Table, set: &[&str], find: &RowFilter<'_>) -> Option<String> {
    let set = assignments(table, set, |at| format!("v.p{at}"));
    (!find.is_whole_row).then(|| {
        let (rows, values, condition) = (rows_of(table), find.values(), find.many());
        format!("UPDATE {rows} AS t SET {set} FROM {values} WHERE {condition}")
    })
}

pub(super) fn delete(table: &Table, find: &RowFilter<'_>) -> String {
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

pub(super) fn delete_many(table: &Table, find: &RowFilter<'_>) -> Option<String> {
    (!find.is_whole_row).then(|| {
        let (rows, values, condition) = (rows_of(table), find.values(), find.many());
        format!("DELETE FROM {rows} AS t USING {values} WHERE {condition}")
    })
}

/// Applies an update to a column that UPDATE cannot set, by deleting and reinserting the row.
/// Columns that the change omits are copied from the old row.
pub(super) fn replace(table: &Table, set: &[&str], find: &RowFilter<'_>) -> String {
    let columns = || table.columns.iter().filter(|column| !column.is_generated);
    let names = list(columns(), ", ", |column| quote_ident(&column.name));
    let values = list(columns(), ", ", |column| {
        let at = set.iter().position(|name| *name == column.name);
        at.map_or_else(
            || format!("gone.{}", quote_ident(&column.name)),
            |at| parameter(at + 1),
        )
    });
    let delete = delete(table, find);
    let name = name(table);
    format!(
        "WITH gone AS ({delete} RETURNING t.*) INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE \
         SELECT {values} FROM gone"
    )
}
