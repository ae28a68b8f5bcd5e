//! Accessors for the rows of a simple query.

use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::error::PgError;

/// A row of a simple query: text, or `None` for NULL. Invalid UTF-8 bytes are escaped, as they are
/// in names in the change stream.
pub(super) type Row = Vec<Option<String>>;

/// Returns a column's text, or `None` if it is NULL or absent.
pub(super) fn text(row: &Row, column: usize) -> Option<&str> {
    row.get(column)?.as_deref()
}

/// Returns the text of a column that is never NULL.
pub(super) fn owned(row: &Row, column: usize) -> String {
    text(row, column).unwrap_or_default().to_owned()
}

/// Parses a column. Returns `None` if it is NULL or fails to parse.
pub(super) fn parsed<T: FromStr>(row: &Row, column: usize) -> Option<T> {
    text(row, column)?.parse().ok()
}

/// Returns a boolean column; NULL is false.
pub(super) fn flag(row: &Row, column: usize) -> bool {
    text(row, column) == Some("t")
}

/// Decodes a base64 column.
pub(super) fn bytea(row: &Row, column: usize) -> Option<Vec<u8>> {
    BASE64_STANDARD
        .decode(text(row, column)?.replace('\n', ""))
        .ok()
}

/// Returns the first row, and fails if there is none.
pub(super) fn only(rows: Vec<Row>) -> Result<Row, PgError> {
    let row = rows.into_iter().next();
    row.ok_or_else(|| PgError::Protocol("a response with no rows".to_owned()))
}

/// Like [`text`], for the first row. Returns `None` if there are no rows.
pub(super) fn first_text(rows: &[Row], column: usize) -> Option<&str> {
    text(rows.first()?, column)
}

/// Like [`parsed`], for the first row.
pub(super) fn first_parsed<T: FromStr>(rows: &[Row], column: usize) -> Option<T> {
    parsed(rows.first()?, column)
}

/// Like [`flag`], for the first row.
pub(super) fn first_flag(rows: &[Row], column: usize) -> bool {
    rows.first().is_some_and(|row| flag(row, column))
}

/// Returns the first column of every row. The column must not be NULL.
pub(super) fn first_column(rows: &[Row]) -> Vec<String> {
    rows.iter().map(|row| owned(row, 0)).collect()
}
