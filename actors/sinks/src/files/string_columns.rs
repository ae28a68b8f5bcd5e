//! The option that stores chosen columns as strings in Parquet files.

use std::sync::Arc;

use pgcapture_engine::{dump::TableName, sink::table::Table, tables::pattern::TablePattern};

pub(super) const STRING_COLUMNS: &str = "string_columns";

#[derive(Debug, Default)]
pub(super) struct StringColumns(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    text: String,
    table: TablePattern,
    /// `None` matches every column.
    column: Option<String>,
}

/// Splits at each `separator` outside double quotes.
fn split(text: &str, separator: char) -> Vec<&str> {
    let mut is_quoted = false;
    let parts = text.split(|character| {
        is_quoted ^= character == '"';
        character == separator && !is_quoted
    });
    parts.map(str::trim).collect()
}

impl Entry {
    fn parse(text: &str) -> Result<Self, String> {
        let invalid = || format!("\"{text}\" is not a column; expected schema.table.column");
        let [schema, table, column] = split(text, '.')[..] else {
            return Err(invalid());
        };
        let quoted = column.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        let column = match quoted {
            Some(name) => Some(name.replace("\"\"", "\"")),
            None if column == "*" => None,
            None if column.is_empty() || column.contains(['*', '"']) => return Err(invalid()),
            None => Some(column.to_owned()),
        };
        let table = TablePattern::parse(&format!("{schema}.{table}"));
        Ok(Self {
            text: text.to_owned(),
            table: table.map_err(|error| error.to_string())?,
            column,
        })
    }

    fn matches(&self, table: &TableName, column: &str) -> bool {
        self.column.as_ref().is_none_or(|name| name == column)
            && self.table.matches(&table.schema, &table.table)
    }
}

impl StringColumns {
    /// Parses a list such as `public.orders.total, *.*.valid_until`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let entries = split(text, ',').into_iter().filter(|it| !it.is_empty());
        entries
            .map(Entry::parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub(super) fn contains(&self, table: &TableName, column: &str) -> bool {
        self.0.iter().any(|entry| entry.matches(table, column))
    }

    /// Returns the entries that match no column of these tables.
    pub(super) fn unused(&self, tables: &[Arc<Table>]) -> impl Iterator<Item = &str> {
        let unused = self.0.iter().filter(|entry| {
            !tables.iter().any(|table| {
                let mut columns = table.columns.iter();
                columns.any(|column| entry.matches(&table.name, &column.name))
            })
        });
        unused.map(|entry| entry.text.as_str())
    }
}
