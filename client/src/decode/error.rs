//! Decoding errors. They name the table, the column and the types, but never the value.

use std::{
    any::type_name,
    error::Error as StdError,
    fmt::{self, Write as _},
    str::Utf8Error,
};

use postgres_types::{FromSql, Kind, Type, WasNull};

use crate::raw::{RawRow, Value};

pub(super) type BoxError = Box<dyn StdError + Send + Sync>;

/// Why a value could not be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// The value is NULL, but the field is neither an `Option` nor a `Field`.
    #[error("it is NULL; make the field an Option or a Field")]
    Null,
    /// The Rust type does not accept this PostgreSQL type.
    #[error("the Rust type does not accept this PostgreSQL type")]
    Mismatch,
    /// An array element is NULL, but the Rust element type is not optional.
    #[error("one of its elements is NULL; make the field {fitting}")]
    NullElement {
        /// A Rust type that would accept the array.
        fitting: String,
    },
    /// The text is not valid UTF-8.
    #[error(
        "it is not UTF-8, which can happen in a database with the encoding SQL_ASCII; read it as bytes \
         (Vec<u8>), or fix the row"
    )]
    NotUtf8,
    /// The bytes are not a valid value of the type. The cause may quote the value, so error
    /// messages omit it.
    #[error("its bytes are not a valid value of the type")]
    Invalid(#[source] BoxError),
}

/// Why a column could not be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeErrorKind {
    /// The change does not contain the column.
    #[error("it is not part of the change; use Field for a column that PostgreSQL may omit")]
    Missing,
    /// The value cannot be decoded as the field's type.
    #[error(transparent)]
    Value(ValueError),
}

/// A change could not be decoded into the requested Rust type.
///
/// The message never contains the value. The innermost cause in [`kind`](Self::kind) may quote the
/// value. It is therefore not exposed as this error's source, because sources get printed.
#[derive(thiserror::Error)]
#[error("cannot decode {context}: {kind}")]
pub struct DecodeError {
    context: Box<ColumnContext>,
    kind: DecodeErrorKind,
}

impl fmt::Debug for DecodeError {
    /// `main` prints a returned error with `Debug`, so keep it readable and omit the value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DecodeError")
            .field(&self.to_string())
            .finish()
    }
}

/// The column that failed to decode, with its PostgreSQL and Rust types.
#[derive(Debug)]
struct ColumnContext {
    schema: String,
    table: String,
    column: String,
    pg_type: String,
    rust_type: &'static str,
}

impl ColumnContext {
    fn new(row: &RawRow, column: &str, pg_type: String, rust_type: &'static str) -> Self {
        Self {
            schema: row.schema().to_owned(),
            table: row.table().to_owned(),
            column: column.to_owned(),
            pg_type,
            rust_type,
        }
    }
}

impl fmt::Display for ColumnContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            schema,
            table,
            column,
            pg_type,
            rust_type,
        } = self;
        let rust_type = without_paths(rust_type);
        write!(
            f,
            "column {column} ({pg_type}) of {schema}.{table} as {rust_type}"
        )
    }
}

impl DecodeError {
    pub(crate) fn missing(row: &RawRow, column: &str) -> Self {
        let context = ColumnContext::new(row, column, "not sent".to_owned(), "a required field");
        Self {
            context: Box::new(context),
            kind: DecodeErrorKind::Missing,
        }
    }

    pub(crate) fn new<T>(row: &RawRow, column: &str, value: Value<'_>, error: ValueError) -> Self {
        let mut pg_type = String::new();
        let named = match value {
            Value::Null => write!(pg_type, "null"),
            Value::Binary { oid, .. } | Value::Text { oid, .. } => match Type::from_oid(oid) {
                Some(known) => match element_of(&known) {
                    Some(element) => write!(pg_type, "{element}[]"),
                    None => write!(pg_type, "{known}"),
                },
                None => write!(pg_type, "type with OID {oid}"),
            },
        };
        named.expect("writing to a string succeeds");
        let context = ColumnContext::new(row, column, pg_type, type_name::<T>());
        Self {
            context: Box::new(context),
            kind: DecodeErrorKind::Value(error),
        }
    }

    /// The schema of the table.
    #[must_use]
    pub fn schema(&self) -> &str {
        &self.context.schema
    }

    /// The table name, without its schema.
    #[must_use]
    pub fn table(&self) -> &str {
        &self.context.table
    }

    /// The column name.
    #[must_use]
    pub fn column(&self) -> &str {
        &self.context.column
    }

    /// The name of the column's PostgreSQL type, if it is known.
    #[must_use]
    pub fn pg_type(&self) -> &str {
        &self.context.pg_type
    }

    /// The Rust type that was requested.
    #[must_use]
    pub fn rust_type(&self) -> &str {
        self.context.rust_type
    }

    /// Why decoding failed.
    #[must_use]
    pub fn kind(&self) -> &DecodeErrorKind {
        &self.kind
    }
}

/// Calls `FromSql`, and classifies its error.
pub(super) fn read<T: for<'a> FromSql<'a>>(known: &Type, bytes: &[u8]) -> Result<T, ValueError> {
    T::from_sql(known, bytes).map_err(|error| {
        if error.is::<WasNull>() {
            let fitting = with_optional_elements(&without_paths(type_name::<T>()));
            ValueError::NullElement { fitting }
        } else if error.is::<Utf8Error>() {
            ValueError::NotUtf8
        } else {
            ValueError::Invalid(error)
        }
    })
}

fn element_of(known: &Type) -> Option<&Type> {
    if let Kind::Array(element) = known.kind() {
        Some(element)
    } else {
        None
    }
}

/// Strips module paths: `alloc::vec::Vec<alloc::string::String>` becomes `Vec<String>`.
fn without_paths(rust_type: &str) -> String {
    let mut short = String::with_capacity(rust_type.len());
    for part in rust_type.split_inclusive(|c: char| !(c.is_alphanumeric() || "_:".contains(c))) {
        short.push_str(part.rsplit("::").next().unwrap_or(part));
    }
    short
}

/// Makes the element type optional: `Vec<String>` becomes `Vec<Option<String>>`.
fn with_optional_elements(rust_type: &str) -> String {
    match rust_type.split_once('<') {
        Some((list, element)) => {
            let element = element.strip_suffix('>').unwrap_or(element);
            format!("{list}<Option<{element}>>")
        }
        None => format!("Option<{rust_type}>"),
    }
}
