//! A table as a sink writes it.

use std::sync::Arc;

use pgcapture_proto::pgcapture::{ColumnSchema, TableSchema, table_schema::Origin};
use pgcapture_values::{Types, Value, oid};
use serde::{Deserialize, Serialize};

use super::cells::Cell;
use crate::{apply::table::FIRST_USER_OID, dump::TableName};

/// The resync reason for a table that the target stored during another incarnation of the source.
pub const SWITCHED: &str =
    "the source has switched to another database, in which the table has other OIDs";

/// A table after column selection and masking. A changed schema is a new `Arc<Table>`, so sinks can
/// cache by pointer for as long as they hold the `Arc`.
#[derive(Clone, Debug)]
pub struct Table {
    pub name: TableName,
    /// Stays the same when the table is renamed. 0 if it is unknown.
    pub oid: u32,
    /// The source's incarnation. OIDs and column numbers are comparable only within one, because a switchover changes the database.
    pub incarnation: u16,
    /// Whether the statement that recorded this schema has renamed the table.
    pub is_renamed: bool,
    pub columns: Vec<Column>,
    /// The highest column number, including the columns that the sink does not select.
    pub last_number: u32,
    /// Indexes into `columns`, in key order. Empty if the table has no key.
    pub key: Vec<usize>,
    pub has_full_identity: bool,
    pub exactness: Exactness,
    /// The source's user-defined types.
    pub types: Arc<Types>,
}

/// How well a schema describes the table at the position of its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exactness {
    /// A DDL statement in the stream recorded it.
    Exact,
    /// The columns' names and type OIDs and the key are exact. The other details, including OID and
    /// column numbers, come from a catalog that may be newer.
    Columns,
    /// Only the key's names and type OIDs are exact. All rows with such a schema are deletes.
    Key,
}

/// A column. The fields are those of `ColumnSchema` in `pgcapture.proto`.
///
/// Sinks store this type as JSON, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Column {
    pub name: String,
    /// Stays the same when the column is renamed. 0 if only the name and `type_oid` are known.
    pub number: u32,
    /// 0 if the type is unknown, in which case the column's cells are [`Cell::Absent`].
    pub type_oid: u32,
    /// As in SQL, such as `numeric(10,2)[]`. Empty if it is unknown.
    pub type_name: String,
    /// The type of a single value, after resolving domains and an array.
    pub base_type_oid: u32,
    /// The modifier of the base type in PostgreSQL's encoding, or -1.
    pub type_modifier: i32,
    pub enum_labels: Vec<String>,
    pub is_array: bool,
    /// Older rows can still have NULL, unless the schema is [`Exactness::Exact`].
    pub is_not_null: bool,
    pub default_expression: Option<String>,
    /// The value, in text format, of the rows that existed when the column was added.
    pub existing_rows_value: Option<String>,
    /// Whether a mask makes `existing_rows_value` unknown although existing rows have a value.
    /// `ColumnSchema` has no such field.
    #[serde(skip)]
    pub hides_existing_rows_value: bool,
    /// Describes the mask, and the source type if the values depend on it. Stored values are outdated
    /// if it changes. `ColumnSchema` has no such field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mask: Option<String>,
}

impl Table {
    /// Converts a schema from the stream.
    #[must_use]
    pub fn new(schema: &TableSchema, types: Arc<Types>) -> Self {
        let positions = schema.columns.iter().map(|column| column.key_position);
        let mut key: Vec<_> = positions.zip(0..).filter(|(at, _)| *at > 0).collect();
        key.sort_unstable();
        let columns = schema.columns.iter().map(|it| Column::new(it, &types));
        Self {
            name: TableName {
                schema: schema.schema.clone(),
                table: schema.table.clone(),
            },
            oid: schema.oid,
            incarnation: 0,
            is_renamed: schema.former_name.is_some(),
            columns: columns.collect(),
            last_number: schema.columns.iter().map(|it| it.number).max().unwrap_or(0),
            key: key.into_iter().map(|(_, index)| index).collect(),
            has_full_identity: schema.full_identity,
            exactness: match (schema.partial, schema.origin()) {
                (true, _) => Exactness::Key,
                (false, Origin::Ddl) => Exactness::Exact,
                (false, Origin::Catalog | Origin::Unspecified) => Exactness::Columns,
            },
            types,
        }
    }

    /// Decodes a cell of `column`. Returns `None` for [`Cell::Absent`]. A cell in text format is a
    /// [`Value::Text`] regardless of its type.
    #[must_use]
    #[inline]
    pub fn value<'a>(&self, column: &Column, cell: Cell<'a>) -> Option<Value<'a>> {
        Some(match cell {
            Cell::Absent => return None,
            Cell::Null => Value::Null,
            Cell::Binary(bytes) => Value::decode(&self.types, column.type_oid, bytes),
            Cell::Text(bytes) => Value::decode(&self.types, oid::TEXT, bytes),
        })
    }

    pub(super) fn position(&self, column: &str) -> Option<usize> {
        self.columns.iter().position(|it| it.name == column)
    }
}

impl Column {
    /// Returns whether PostgreSQL's text for a value is the text that a sink writes for it. That is
    /// uncertain for `money`, which follows a locale, and for the types of extensions.
    #[must_use]
    pub const fn has_portable_text(&self) -> bool {
        (self.base_type_oid != oid::MONEY && self.base_type_oid < FIRST_USER_OID)
            || !self.enum_labels.is_empty()
    }

    fn new(column: &ColumnSchema, types: &Types) -> Self {
        let base = types.base(column.type_oid);
        let (base_type_oid, is_array) = match column.base_type_oid {
            // The catalog may no longer describe the column.
            0 => oid::element_type(base).map_or((base, false), |it| (it, true)),
            known => (known, column.array),
        };
        Self {
            name: column.name.clone(),
            number: column.number,
            type_oid: column.type_oid,
            type_name: column.type_name.clone(),
            base_type_oid,
            type_modifier: column.type_modifier,
            enum_labels: column.enum_labels.clone(),
            is_array,
            is_not_null: column.not_null,
            default_expression: column.default_expression.clone(),
            existing_rows_value: column.existing_rows_value.clone(),
            hides_existing_rows_value: false,
            mask: None,
        }
    }

    /// Returns whether the rows that existed when the column was added may have got a value from a default.
    #[must_use]
    pub const fn may_fill_existing_rows(&self) -> bool {
        self.existing_rows_value.is_some()
            || self.hides_existing_rows_value
            || self.default_expression.is_some()
    }

    /// Returns the precision and scale of a `numeric` that declares them. The scale can be negative.
    #[must_use]
    pub const fn numeric_precision(&self) -> Option<(u32, i32)> {
        match numeric_scale(self.type_modifier) {
            Some(scale) if self.base_type_oid == oid::NUMERIC => {
                Some((((self.type_modifier - 4) >> 16).cast_unsigned(), scale))
            }
            Some(_) | None => None,
        }
    }
}

/// Returns the scale in the type modifier of a `numeric`, if it declares one.
pub(super) const fn numeric_scale(modifier: i32) -> Option<i32> {
    match modifier {
        ..4 => None,
        4.. => Some((((modifier - 4) & 0x7FF) ^ 0x400) - 0x400),
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::TypeLayout;

    use super::*;

    #[test]
    fn a_column_that_the_catalog_no_longer_has_gets_its_domains_base_type() {
        let mut types = Types::default();
        types.add_layouts([TypeLayout {
            oid: 20_000,
            kind: "d".to_owned(),
            made_of: 1041,
            ..TypeLayout::default()
        }]);
        let schema = ColumnSchema {
            type_oid: 20_000,
            ..ColumnSchema::default()
        };
        let column = Column::new(&schema, &types);
        assert_eq!((column.base_type_oid, column.is_array), (869, true));
    }
}
