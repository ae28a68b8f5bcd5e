//! Decodes wire values into Rust values with `postgres_types::FromSql`.
//!
//! A narrower type is widened if that is lossless (`integer` to `i64`). A type without a fixed OID
//! (an enum, a domain or an extension type) is read as the built-in type that corresponds to `T`.
//! This works because an enum is sent as its label and a domain as its base type. A value in text
//! format is first converted to that type's binary format.
//!
//! Errors name the table, the column and the types, but never the value.

mod convert;
mod error;
mod text;

use std::str::FromStr;

use postgres_types::{FromSql, Type};
use serde::de::DeserializeOwned;

use self::error::{BoxError, read};
pub use self::error::{DecodeError, DecodeErrorKind, ValueError};
use crate::raw::{RawRow, Value};

/// A function that decodes a non-NULL value.
pub type DecodeFn<T> = fn(Value<'_>) -> Result<T, ValueError>;

/// Decodes a value with `FromSql`.
///
/// # Errors
/// The types are incompatible or the bytes are not a valid value of the type.
pub fn sql<T: for<'a> FromSql<'a>>(value: Value<'_>) -> Result<T, ValueError> {
    match value {
        Value::Null => null::<T>(),
        Value::Binary { oid, bytes } => match Type::from_oid(oid) {
            Some(known) if T::accepts(&known) => read(&known, bytes),
            Some(known) => convert::widened(&known, bytes),
            None => convert::read_custom_type(bytes),
        },
        Value::Text { oid, text } => {
            let known = Type::from_oid(oid).filter(|known| T::accepts(known));
            let target = known.or_else(|| convert::stand_in_for_text::<T>(text));
            let target = target.ok_or(ValueError::Mismatch)?;
            let mut binary = Vec::new();
            text::to_binary(&target, text, &mut binary)?;
            read(&target, &binary)
        }
    }
}

/// Decodes a `json` or `jsonb` value with serde.
///
/// # Errors
/// The value is not JSON of the expected shape.
pub fn json<T: DeserializeOwned>(value: Value<'_>) -> Result<T, ValueError> {
    let bytes = match value {
        Value::Null => return Err(ValueError::Null),
        Value::Text { text, .. } => text.as_bytes(),
        // Binary `jsonb` starts with a version byte, which cannot start a JSON text.
        Value::Binary { bytes, .. } => bytes.strip_prefix(&[1]).unwrap_or(bytes),
    };
    serde_json::from_slice(bytes).map_err(|error| ValueError::Invalid(error.into()))
}

/// Decodes a textual value, such as a text type or an enum, with `FromStr`.
///
/// # Errors
/// The value is not text or fails to parse.
pub fn parse<T>(value: Value<'_>) -> Result<T, ValueError>
where
    T: FromStr,
    T::Err: Into<BoxError>,
{
    let text: String = sql(value)?;
    text.parse()
        .map_err(|error: T::Err| ValueError::Invalid(error.into()))
}

fn null<T: for<'a> FromSql<'a>>() -> Result<T, ValueError> {
    T::from_sql_null(&Type::UNKNOWN).map_err(|_| ValueError::Null)
}

impl RawRow {
    /// Decodes a column. Use `Option<T>` for a nullable column.
    ///
    /// # Errors
    /// The column is missing from the image, is NULL while `T` is not an `Option`, or has an
    /// incompatible type.
    pub fn get<T: for<'a> FromSql<'a>>(&self, column: &str) -> Result<T, DecodeError> {
        let value = self.value(column);
        let value = value.ok_or_else(|| DecodeError::missing(self, column))?;
        let decoded = match value {
            Value::Null => null::<T>(),
            Value::Binary { .. } | Value::Text { .. } => sql::<T>(value),
        };
        decoded.map_err(|error| DecodeError::new::<T>(self, column, value, error))
    }
}
