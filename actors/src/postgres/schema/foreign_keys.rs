//! Reads the triggers that run the actions of foreign keys.

use pgcapture_engine::apply::schema::foreign_keys::{Action, Columns, Event, Trigger};

use crate::postgres::{PgError, Row};

pub(super) const QUERY: &str = include_str!("foreign_keys.sql");

/// Converts a row of [`QUERY`].
pub(super) fn trigger(row: &Row) -> Result<Trigger, PgError> {
    Ok(Trigger {
        name: row.get("trigger_name")?,
        table: row.get("table_name")?,
        event: match row.get("is_delete")? {
            true => Event::Delete,
            false => Event::Update,
        },
        key: row.get("key_name")?,
        action: match row.get::<String>("action_code")?.as_str() {
            "c" => Action::Cascade,
            "n" | "d" => Action::Set,
            _ => Action::Check,
        },
        referenced: columns(row, "referenced_root", "referenced_columns")?,
        referencing: columns(row, "referencing_root", "referencing_columns")?,
    })
}

fn columns(row: &Row, root: &str, numbers: &str) -> Result<Columns, PgError> {
    let text: String = row.get(numbers)?;
    let numbers = text
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>();
    Ok(Columns {
        root: row.get(root)?,
        numbers: numbers
            .map_err(|_| PgError::Protocol(format!("invalid column numbers: {text}")))?,
    })
}
