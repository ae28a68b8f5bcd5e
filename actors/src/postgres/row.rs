//! Reads the answer to a simple query.

use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::error::PgError;

/// A row of a simple query: text, or `None` for NULL. Bytes that are no UTF-8 are written out, as they are
/// in the names of the stream.
pub(super) type Row = Vec<Option<String>>;

/// Returns the text of a column; an absent one is NULL.
pub(super) fn text(row: &Row, column: usize) -> Option<&str> {
    row.get(column)?.as_deref()
}

/// Returns a column that is never NULL.
pub(super) fn owned(row: &Row, column: usize) -> String {
    text(row, column).unwrap_or_default().to_owned()
}

/// Returns a column that parses, `None` for NULL.
pub(super) fn parsed<T: FromStr>(row: &Row, column: usize) -> Option<T> {
    text(row, column)?.parse().ok()
}

/// Returns a boolean column; NULL is false.
pub(super) fn flag(row: &Row, column: usize) -> bool {
    text(row, column) == Some("t")
}

/// Returns a column that was encoded as `base64`.
pub(super) fn bytea(row: &Row, column: usize) -> Option<Vec<u8>> {
    BASE64_STANDARD
        .decode(text(row, column)?.replace('\n', ""))
        .ok()
}

/// Returns the only row.
pub(super) fn only(rows: Vec<Row>) -> Result<Row, PgError> {
    let row = rows.into_iter().next();
    row.ok_or_else(|| PgError::Protocol("an answer without row".to_owned()))
}

/// As [`text`], of the first row; without a row the column is NULL.
pub(super) fn first_text(rows: &[Row], column: usize) -> Option<&str> {
    text(rows.first()?, column)
}

/// As [`parsed`], of the first row.
pub(super) fn first_parsed<T: FromStr>(rows: &[Row], column: usize) -> Option<T> {
    parsed(rows.first()?, column)
}

/// As [`flag`], of the first row.
pub(super) fn first_flag(rows: &[Row], column: usize) -> bool {
    rows.first().is_some_and(|row| flag(row, column))
}

/// Returns the first column of all rows, which is never NULL.
pub(super) fn first_column(rows: &[Row]) -> Vec<String> {
    rows.iter().map(|row| owned(row, 0)).collect()
}
