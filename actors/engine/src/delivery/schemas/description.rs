//! Parses the JSON with which `schemas.sql` describes tables.
//!
//! The event triggers store this JSON in the change log, so fields may only be added.

use std::collections::{BTreeMap, BTreeSet};

use pgcapture_proto::pgcapture::{ColumnSchema, TableSchema, table_schema::Origin};
use serde::{Deserialize, de::IgnoredAny};

use super::statement::Statement;
use crate::{apply::change::Change, decode::charset::quote_escapes};

/// The schemas that the event triggers recorded with one statement.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recorded {
    pub schemas: Vec<TableSchema>,
    /// The generated columns that rows are known to have, by table OID and column number.
    pub published: BTreeSet<(u32, u32)>,
    /// The labels of the enums that the statement altered, by OID.
    pub enums: BTreeMap<u32, Vec<String>>,
    /// The statement may have changed tables that are not in `schemas`.
    pub is_incomplete: bool,
    pub statement: Statement,
}

impl Recorded {
    /// Parses a row of `pgcapture.ddl_logs`. Returns `None` if the row says nothing about schemas.
    #[must_use]
    pub fn of(row: &Change<'_>) -> Option<Self> {
        let json = row.text("effects")?;
        let Ok(effects) = serde_json::from_str::<Effects>(&quote_escapes(&json)) else {
            // Mark an unreadable record as incomplete, so that the schemas are read from the catalog instead.
            return Some(Self {
                is_incomplete: true,
                ..Self::default()
            });
        };
        let statement = match effects.made {
            Some(_) => Statement::Create,
            None => Statement::parse(&row.text("query").unwrap_or_default(), effects.dropped),
        };
        let is_drop = matches!(statement, Statement::Drop(_));
        let is_incomplete =
            effects.schemas_incomplete || matches!(statement, Statement::RenameSchema { .. });
        if effects.schemas.is_none() && !is_incomplete && !is_drop {
            return None;
        }
        let published = effects.schemas.iter().flatten().flat_map(|table| {
            let columns = table.columns.iter().filter(|it| it.published == Some(true));
            columns.map(|column| (table.oid, column.number))
        });
        let published = published.collect();
        let tables = effects.schemas.into_iter().flatten();
        Some(Self {
            published,
            schemas: tables.map(|table| table.into_schema(Origin::Ddl)).collect(),
            enums: effects.enums,
            is_incomplete,
            statement,
        })
    }
}

/// Parses a JSON array of tables that was read from the catalog.
///
/// # Errors
///
/// Fails if the JSON does not have the format of `schemas.sql`.
pub fn parse_catalog(json: &str) -> Result<Vec<TableSchema>, serde_json::Error> {
    let tables = serde_json::from_str::<Vec<Table>>(&quote_escapes(json))?.into_iter();
    Ok(tables.map(|it| it.into_schema(Origin::Catalog)).collect())
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Effects {
    schemas: Option<Vec<Table>>,
    enums: BTreeMap<u32, Vec<String>>,
    schemas_incomplete: bool,
    dropped: Vec<Vec<String>>,
    /// Set in the notice that follows `CREATE TABLE AS`.
    made: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Table {
    oid: u32,
    schema: String,
    table: String,
    full_identity: bool,
    partition: bool,
    columns: Vec<Column>,
}

#[derive(Deserialize)]
struct Column {
    name: String,
    number: u32,
    type_oid: u32,
    type_name: String,
    type_modifier: i32,
    base_type_oid: u32,
    array: bool,
    #[serde(default)]
    enum_labels: Vec<String>,
    not_null: bool,
    generated: bool,
    published: Option<bool>,
    default_expression: Option<String>,
    existing_rows_value: Option<String>,
    key_position: Option<u32>,
}

impl Table {
    fn into_schema(self, origin: Origin) -> TableSchema {
        TableSchema {
            schema: self.schema,
            table: self.table,
            oid: self.oid,
            origin: origin.into(),
            columns: self.columns.into_iter().map(Column::into_schema).collect(),
            full_identity: self.full_identity,
            partition: self.partition,
            ..TableSchema::default()
        }
    }
}

impl Column {
    fn into_schema(self) -> ColumnSchema {
        ColumnSchema {
            name: self.name,
            number: self.number,
            type_oid: self.type_oid,
            type_name: self.type_name,
            type_modifier: self.type_modifier,
            base_type_oid: self.base_type_oid,
            array: self.array,
            enum_labels: self.enum_labels,
            not_null: self.not_null,
            generated: self.generated,
            default_expression: self.default_expression,
            existing_rows_value: self.existing_rows_value,
            key_position: self.key_position.unwrap_or(0),
        }
    }
}
