//! A sink's rules for tables, columns and rows, as parsed from its options.

use std::sync::Arc;

use pgcapture_proto::pgcapture::TableSchema;

use super::{error::SinkError, predicate::Predicate, table::Table, words};
use crate::{cluster::Options, dump::TableName, tables::pattern::TablePattern};

/// The rules of one sink. The default selects everything and changes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules {
    /// Empty selects all tables.
    pub tables: Vec<TablePattern>,
    pub exclude_tables: Vec<TablePattern>,
    pub(super) columns: Vec<ColumnPattern>,
    pub(super) exclude_columns: Vec<ColumnPattern>,
    pub(super) masks: Vec<(ColumnPattern, Mask)>,
    pub(super) filters: Vec<(TablePattern, Predicate)>,
}

/// One column of the tables that match a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ColumnPattern {
    pub(super) table: TablePattern,
    pub(super) column: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Mask {
    Null,
    Constant(String),
    /// HMAC-SHA256 of the value's text format, in hexadecimal.
    Hash,
}

impl Rules {
    pub(super) fn parse(options: &Options) -> Result<Self, SinkError> {
        fn list<T>(
            options: &Options,
            name: &str,
            parse: fn(&str) -> Result<Vec<T>, String>,
        ) -> Result<Vec<T>, SinkError> {
            let text = options.get(name).map_or("", String::as_str);
            parse(text).map_err(|reason| SinkError::option(name, reason))
        }
        Ok(Self {
            tables: list(options, "tables", tables)?,
            exclude_tables: list(options, "exclude_tables", tables)?,
            columns: list(options, "columns", columns)?,
            exclude_columns: list(options, "exclude_columns", columns)?,
            masks: list(options, "mask", masks)?,
            filters: list(options, "filter", filters)?,
        })
    }

    /// Returns whether the sink writes this table.
    #[must_use]
    pub fn selects(&self, name: &TableName) -> bool {
        let matches = |pattern: &TablePattern| pattern.matches(&name.schema, &name.table);
        (self.tables.is_empty() || self.tables.iter().any(matches))
            && !self.exclude_tables.iter().any(matches)
    }

    /// Returns whether the sink certainly wrote a table under its former name, whose schema is empty
    /// if it is unknown.
    pub(super) fn selected(&self, former: &TableName) -> bool {
        match former.schema.is_empty() {
            true => self.tables.is_empty() && self.exclude_tables.is_empty(),
            false => self.selects(former),
        }
    }

    /// Returns the table patterns of all rules, so that a caller can report those that match nothing.
    pub fn patterns(&self) -> impl Iterator<Item = &TablePattern> {
        let masks = self.masks.iter().map(|(pattern, _)| pattern);
        let columns = self
            .columns
            .iter()
            .chain(&self.exclude_columns)
            .chain(masks);
        let filters = self.filters.iter().map(|(pattern, _)| pattern);
        let tables = self.tables.iter().chain(filters);
        tables.chain(columns.map(|pattern| &pattern.table))
    }

    /// Returns the table patterns of the column rules and filters.
    pub fn restrictions(&self) -> impl Iterator<Item = &TablePattern> {
        self.patterns().skip(self.tables.len())
    }

    /// Returns whether renaming `former` to `new` makes a table lose a column rule or filter. An empty
    /// `former.schema` is unknown, and is assumed to match any rule.
    pub(super) fn is_escaped(&self, former: &TableName, new: &TableName) -> bool {
        let count = |name: &TableName| {
            self.restrictions()
                .filter(|it| it.matches(&name.schema, &name.table))
                .count()
        };
        let may_be_lost = |it: &TablePattern| {
            it.matches_table(&former.table) && !it.matches(&new.schema, &new.table)
        };
        let may_have_more = former.schema.is_empty() && self.restrictions().any(may_be_lost);
        let is_exposed =
            |it: &ColumnPattern| self.hides(former, &it.column) && !self.hides(new, &it.column);
        let has_filter = |name: &TableName, wanted: &Predicate| {
            let mut filters = self.filters.iter();
            filters.any(|(table, it)| it == wanted && table.matches(&name.schema, &name.table))
        };
        let is_lost = |(_, it): &(_, Predicate)| has_filter(former, it) && !has_filter(new, it);
        let loses_rule = || {
            self.hidden().any(is_exposed)
                || self.filters.iter().any(is_lost)
                || (self.lists_columns_of(former) && !self.lists_columns_of(new))
        };
        count(new) < count(former) + usize::from(may_have_more) || (former != new && loses_rule())
    }

    /// Returns whether a rename takes a table out of an entry of `exclude_tables` that spells out its name. Other
    /// entries may be meant for work tables, which a migration renames when they are complete.
    pub(super) fn leaves_exclusion(&self, former: &TableName, new: &TableName) -> bool {
        let names_it = |it: &TablePattern| {
            it.names().any(|(_, table)| table == former.table)
                && (former.schema.is_empty() || it.matches(&former.schema, &former.table))
        };
        self.selects(new) && self.exclude_tables.iter().any(names_it)
    }

    /// Returns whether a filter names a column of `schema` that is not the same column in `previous`.
    pub(super) fn has_new_filter_column(
        &self,
        previous: &TableSchema,
        schema: &TableSchema,
    ) -> bool {
        let is_new = |name: &str| {
            let [before, after] = [previous, schema].map(|table| {
                let column = table.columns.iter().find(|it| it.name == name);
                column.map(|it| it.number)
            });
            match (before, after) {
                (_, None) | (Some(0), _) | (Some(_), Some(0)) => false,
                (None, Some(_)) => !previous.partial,
                (Some(before), Some(after)) => before != after,
            }
        };
        let mut filters = self.filters.iter();
        filters
            .any(|(table, it)| table.matches(&schema.schema, &schema.table) && it.names_any(is_new))
    }

    /// Returns whether a rename takes a column out of `columns`.
    pub(super) fn unlists(&self, name: &TableName, former: &str, new: &str) -> bool {
        let lists = |column: &str| {
            let mut entries = self.columns.iter();
            entries.any(|it| it.column == column && it.table.matches(&name.schema, &name.table))
        };
        lists(former) && !lists(new)
    }

    /// Returns whether a rule masks or excludes the column `former` in tables where none does so for the column `new`.
    pub(super) fn reveals_anywhere(&self, former: &str, new: &str) -> bool {
        let of = |column| self.hidden().filter(move |it| it.column == column);
        // Only a pattern that matches all tables matches the empty name.
        let covers = |wider: &TablePattern, other| wider == other || wider.matches("", "");
        of(former).any(|before| !of(new).any(|after| covers(&after.table, &before.table)))
    }

    /// Returns whether a filter has a text constant `former`, and no constant `new`.
    pub(super) fn lacks_label(&self, former: &str, new: &str) -> bool {
        let mut filters = self.filters.iter();
        filters.any(|(_, it)| it.has_text(former) && !it.has_text(new))
    }

    fn hidden(&self) -> impl Iterator<Item = &ColumnPattern> {
        let masked = self.masks.iter().map(|(pattern, _)| pattern);
        masked.chain(&self.exclude_columns)
    }

    /// Returns whether renaming the schema `former` to `new` may make the sink write a table that has
    /// lost a rule or an exclusion.
    pub(super) fn is_schema_escaped(&self, former: &str, new: &str) -> bool {
        let name = |schema: &str, table: &str| TableName {
            schema: schema.to_owned(),
            table: table.to_owned(),
        };
        let mut selected = self.tables.iter().flat_map(|it| it.tables_in(new));
        let mut restricted = self.restrictions().flat_map(|it| it.tables_in(former));
        let mut excluded = self
            .exclude_tables
            .iter()
            .flat_map(|it| it.tables_in(former));
        let is_excluded = |table| self.exclude_tables.iter().any(|it| it.matches(new, table));
        (self.tables.is_empty() || selected.next().is_some())
            && (restricted.any(|table| self.is_escaped(&name(former, table), &name(new, table)))
                || !excluded.all(is_excluded))
    }

    pub(super) fn lists_columns_of(&self, name: &TableName) -> bool {
        self.columns
            .iter()
            .any(|it| it.table.matches(&name.schema, &name.table))
    }

    /// Returns whether these rules hide the same columns of table `name` as `other` hides, and have a
    /// column list or a filter for the table if `other` has one.
    pub(super) fn replaces(&self, other: &Self, name: &TableName) -> bool {
        let has_filter = self
            .filters
            .iter()
            .any(|it| it.0.matches(&name.schema, &name.table));
        other.hidden().all(|it| self.hides(name, &it.column))
            && (other.columns.is_empty() || self.lists_columns_of(name))
            && (other.filters.is_empty() || has_filter)
    }

    /// Returns whether a column is masked or excluded.
    pub(super) fn hides(&self, name: &TableName, column: &str) -> bool {
        self.hidden()
            .any(|it| it.column == column && it.table.matches(&name.schema, &name.table))
    }

    /// Returns a pattern of a column rule or filter that names one table, which is not in `captured`.
    /// That table may have been renamed, so its rule would no longer apply.
    #[must_use]
    pub fn orphan(&self, captured: &[TableName]) -> Option<&TablePattern> {
        self.restrictions().find(|pattern| {
            pattern.names().any(|(schema, _)| schema.is_some())
                && !captured
                    .iter()
                    .any(|it| pattern.matches(&it.schema, &it.table))
        })
    }

    /// Returns whether there are column rules or filters, and none of them matches this table.
    #[must_use]
    pub fn is_exempt(&self, name: &TableName) -> bool {
        let mut patterns = self.restrictions().peekable();
        patterns.peek().is_some() && !patterns.any(|it| it.matches(&name.schema, &name.table))
    }

    /// Returns the column rules that match no column of `tables`, which suggests a typing error.
    #[must_use]
    pub fn unmatched_columns(&self, tables: &[TableSchema]) -> Vec<String> {
        let masks = self.masks.iter().map(|(pattern, _)| pattern);
        let patterns = self
            .columns
            .iter()
            .chain(&self.exclude_columns)
            .chain(masks);
        let unmatched = patterns.filter(|pattern| {
            let tables = tables
                .iter()
                .filter(|it| pattern.table.matches(&it.schema, &it.table));
            !tables
                .flat_map(|it| &it.columns)
                .any(|it| it.name == pattern.column)
        });
        unmatched
            .map(|it| format!("{}.{}", it.table, it.column))
            .collect()
    }

    pub(super) fn needs_hash_key(&self) -> bool {
        self.masks.iter().any(|(_, mask)| *mask == Mask::Hash)
    }
}

impl ColumnPattern {
    /// Returns whether the pattern names exactly one table, which must then have the column.
    pub(super) fn is_literal(&self) -> bool {
        self.table.names().any(|(schema, _)| schema.is_some())
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (table, column) = column_entry(text)?;
        let column = column.ok_or_else(|| not_a_column(text))?;
        Ok(Self { table, column })
    }
}

/// The columns that an option of a target names. Unlike in a rule, the column can be `*`.
#[derive(Clone, Debug, Default)]
pub struct ColumnList(Vec<(TablePattern, Option<String>)>);

impl ColumnList {
    /// Parses a list such as `public.orders.total, *.audit.*`.
    ///
    /// # Errors
    ///
    /// Fails at the first entry that is not `schema.table.column`.
    pub fn parse(text: &str) -> Result<Self, String> {
        words::list(text, ',', column_entry).map(Self)
    }

    #[must_use]
    pub fn contains(&self, table: &TableName, column: &str) -> bool {
        self.0
            .iter()
            .any(|entry| names_column(entry, table, column))
    }

    /// Returns the entries that match no column of these tables.
    pub fn unused(&self, tables: &[Arc<Table>]) -> impl Iterator<Item = String> {
        let unused = self.0.iter().filter(|entry| {
            !tables.iter().any(|table| {
                let mut columns = table.columns.iter();
                columns.any(|column| names_column(entry, &table.name, &column.name))
            })
        });
        unused.map(|(table, column)| format!("{table}.{}", column.as_deref().unwrap_or("*")))
    }
}

fn names_column(
    (pattern, name): &(TablePattern, Option<String>),
    table: &TableName,
    column: &str,
) -> bool {
    name.as_ref().is_none_or(|it| it == column) && pattern.matches(&table.schema, &table.table)
}

fn not_a_column(text: &str) -> String {
    format!("\"{text}\" is not a column; expected schema.table.column")
}

/// Parses `schema.table.column`. The column is `None` for `*`.
fn column_entry(text: &str) -> Result<(TablePattern, Option<String>), String> {
    let parts = words::split(text, '.')?;
    let Some((column, table @ [_, _, ..])) = parts.split_last() else {
        return Err(not_a_column(text));
    };
    let column = match words::quoted(column, '"') {
        Some((name, "")) => Some(name),
        None if *column == "*" => None,
        None if !column.is_empty() && !column.contains(['*', '"']) => Some((*column).to_owned()),
        Some(_) | None => return Err(not_a_column(text)),
    };
    Ok((table_pattern(&table.join("."))?, column))
}

fn table_pattern(text: &str) -> Result<TablePattern, String> {
    TablePattern::parse(text).map_err(|error| error.to_string())
}

/// Parses a list such as `public.orders, audit.*`.
fn tables(text: &str) -> Result<Vec<TablePattern>, String> {
    words::list(text, ',', table_pattern)
}

/// Parses a list such as `public.users.email, *.*.password`.
fn columns(text: &str) -> Result<Vec<ColumnPattern>, String> {
    words::list(text, ',', ColumnPattern::parse)
}

/// Parses a list such as `public.users.email=hash, public.users.name='hidden'`.
fn masks(text: &str) -> Result<Vec<(ColumnPattern, Mask)>, String> {
    words::list(text, ',', |entry| {
        let invalid = || {
            format!(
                "\"{entry}\" is not a mask; expected schema.table.column=null, =hash or ='text'"
            )
        };
        let [column, mask] = words::split(entry, '=')?[..] else {
            return Err(invalid());
        };
        let mask = match (mask, words::quoted(mask, '\'')) {
            ("null", _) => Mask::Null,
            ("hash", _) => Mask::Hash,
            (_, Some((constant, ""))) => Mask::Constant(constant),
            _ => return Err(invalid()),
        };
        Ok((ColumnPattern::parse(column)?, mask))
    })
}

/// Parses a list such as `public.orders: total > 100; public.*: tenant = 7`.
fn filters(text: &str) -> Result<Vec<(TablePattern, Predicate)>, String> {
    words::list(text, ';', |entry| {
        let [table, condition] = words::split(entry, ':')?[..] else {
            return Err(format!(
                "\"{entry}\" is not a filter; expected a table and a condition without casts, such as \
                 public.orders: total > 100"
            ));
        };
        Ok((table_pattern(table)?, Predicate::parse(condition)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_list_has_quoted_names_and_wildcards() {
        let list = ColumnList::parse(r#"public.t."a,b.""c", *.audit.*, public.t."*""#).unwrap();
        let contains = |table, column| list.contains(&TableName::public(table), column);
        assert!(contains("t", "a,b.\"c") && contains("audit", "any") && contains("t", "*"));
        assert!(!contains("t", "any"));
        for text in ["t.a", "public.t.", "public.t.a*"] {
            assert!(ColumnList::parse(text).is_err(), "{text}");
        }
    }
}
