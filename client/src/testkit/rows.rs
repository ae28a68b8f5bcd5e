//! Test rows for the mock gateway, encoded as PostgreSQL would encode them.

use bytes::BytesMut;
use pgcapture_proto::pgcapture::{Field, field::Value};
use postgres_types::{IsNull, ToSql, Type};

/// The PostgreSQL types that `set` tries for a Rust value, in order.
const TYPES: [Type; 16] = [
    Type::TEXT,
    Type::INT8,
    Type::INT4,
    Type::INT2,
    Type::FLOAT8,
    Type::FLOAT4,
    Type::BOOL,
    Type::NUMERIC,
    Type::UUID,
    Type::TIMESTAMPTZ,
    Type::TIMESTAMP,
    Type::DATE,
    Type::JSONB,
    Type::BYTEA,
    Type::TEXT_ARRAY,
    Type::INT8_ARRAY,
];

/// A row image. Columns that are not set are omitted, like unchanged TOAST values.
#[derive(Clone, Debug)]
#[must_use = "pass it to the gateway"]
pub struct TestRow {
    pub(crate) schema: String,
    pub(crate) table: String,
    pub(crate) fields: Vec<Field>,
}

/// Creates an empty row of a table, given as `schema.table`. The schema defaults to `public`.
pub fn row(table: &str) -> TestRow {
    let (schema, table) = table.split_once('.').unwrap_or(("public", table));
    TestRow {
        schema: schema.to_owned(),
        table: table.to_owned(),
        fields: Vec::new(),
    }
}

impl TestRow {
    /// Sets a column, inferring the PostgreSQL type from the Rust type.
    ///
    /// # Panics
    /// The Rust type matches none of the common PostgreSQL types. Use [`typed`](Self::typed)
    /// instead.
    pub fn set<T: ToSql>(self, column: &str, value: T) -> Self {
        let found = TYPES.iter().find(|candidate| T::accepts(candidate));
        let known =
            found.expect("the Rust type must match a common PostgreSQL type; otherwise use typed");
        self.typed(column, known, &value)
    }

    /// Sets a column to a value of the given PostgreSQL type.
    ///
    /// # Panics
    /// The value cannot be encoded as that type.
    pub fn typed(mut self, column: &str, known: &Type, value: &dyn ToSql) -> Self {
        let mut bytes = BytesMut::new();
        let encoded = value
            .to_sql_checked(known, &mut bytes)
            .expect("the value must be encodable as this type");
        let value = match encoded {
            IsNull::Yes => None,
            IsNull::No => Some(Value::Binary(bytes.freeze())),
        };
        self.fields.push(Field {
            name: column.to_owned(),
            oid: known.oid(),
            value,
            ..Field::default()
        });
        self
    }

    /// Sets a column to raw bytes in the binary format of any type, such as an enum's label.
    pub fn binary(mut self, column: &str, oid: u32, bytes: &[u8]) -> Self {
        let value = Some(Value::Binary(bytes.to_vec().into()));
        self.fields.push(Field {
            name: column.to_owned(),
            oid,
            value,
            ..Field::default()
        });
        self
    }

    /// Sets a column to a value in text format.
    pub fn text(mut self, column: &str, oid: u32, text: &str) -> Self {
        let value = Some(Value::Text(text.to_owned()));
        self.fields.push(Field {
            name: column.to_owned(),
            oid,
            value,
            ..Field::default()
        });
        self
    }

    /// Sets a column to NULL.
    pub fn null(mut self, column: &str) -> Self {
        self.fields.push(Field {
            name: column.to_owned(),
            oid: Type::TEXT.oid(),
            value: None,
            ..Field::default()
        });
        self
    }
}
