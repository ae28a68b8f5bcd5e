//! Rows of a query result, whose columns are read by name and type.
//!
//! A missing column, an unexpected NULL and a value of another type are errors, never a default.
//! Rows arrive in binary format from tokio-postgres, or in text format from a simple query.

use std::{any::type_name, error::Error, str::FromStr, sync::Arc};

use pgcapture_engine::{decode::charset::escape_invalid_utf8, lsn::Lsn};
use tokio_postgres::types::{FromSql, PgLsn, Type};

use super::error::PgError;

/// A row of a query result.
#[derive(Clone, Debug)]
pub struct Row(Format);

#[derive(Clone, Debug)]
enum Format {
    Binary(tokio_postgres::Row),
    Text {
        names: Arc<[String]>,
        values: Vec<Option<String>>,
    },
}

impl Row {
    pub(super) const fn binary(row: tokio_postgres::Row) -> Self {
        Self(Format::Binary(row))
    }

    pub(super) const fn text(names: Arc<[String]>, values: Vec<Option<String>>) -> Self {
        Self(Format::Text { names, values })
    }

    /// Returns the column with this name. Ask for an `Option` if the column can be NULL.
    ///
    /// # Errors
    ///
    /// [`PgError::Protocol`] unless exactly one column has the name and its value fits `T`.
    pub fn get<T: FromField>(&self, name: &str) -> Result<T, PgError> {
        self.at(self.index_of(name)?)
    }

    /// Returns the value of a row that has exactly one column.
    pub fn value<T: FromField>(&self) -> Result<T, PgError> {
        match self.column_count() {
            1 => self.at(0),
            count => Err(unexpected(&format!("{count} columns instead of one"))),
        }
    }

    /// Returns all columns, for queries whose columns are known only at run time.
    pub fn values<T: FromField>(&self) -> Result<Vec<T>, PgError> {
        (0..self.column_count()).map(|at| self.at(at)).collect()
    }

    /// Returns whether the row has this column. This tells apart the rows of several statements.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        (0..self.column_count()).any(|at| self.name(at) == name)
    }

    fn column_count(&self) -> usize {
        match &self.0 {
            Format::Binary(row) => row.len(),
            Format::Text { values, .. } => values.len(),
        }
    }

    fn name(&self, at: usize) -> &str {
        let name = match &self.0 {
            Format::Binary(row) => row.columns().get(at).map(tokio_postgres::Column::name),
            Format::Text { names, .. } => names.get(at).map(String::as_str),
        };
        name.unwrap_or_default()
    }

    fn index_of(&self, name: &str) -> Result<usize, PgError> {
        let mut found = (0..self.column_count()).filter(|at| self.name(*at) == name);
        match (found.next(), found.next()) {
            (Some(at), None) => Ok(at),
            (Some(_), Some(_)) => Err(unexpected(&format!("several columns named \"{name}\""))),
            (None, _) => Err(unexpected(&format!("no column \"{name}\""))),
        }
    }

    fn at<T: FromField>(&self, at: usize) -> Result<T, PgError> {
        let field = self.field(at)?;
        T::from_field(&field).ok_or_else(|| self.mismatch(at, &field, type_name::<T>()))
    }

    fn field(&self, at: usize) -> Result<Field<'_>, PgError> {
        match &self.0 {
            Format::Binary(row) => row.try_get(at).map_err(|it| unexpected(&it.to_string())),
            Format::Text { values, .. } => Ok(match values.get(at) {
                Some(Some(text)) => Field::Text(text),
                Some(None) | None => Field::Null,
            }),
        }
    }

    /// The message omits the value, which may be a user's data.
    fn mismatch(&self, at: usize, field: &Field<'_>, wanted: &str) -> PgError {
        let found = match field {
            Field::Null => "NULL".to_owned(),
            Field::Text(_) => "text".to_owned(),
            Field::Binary(sql_type, _) => format!("a value of type {sql_type}"),
        };
        let name = self.name(at);
        unexpected(&format!(
            "{found} in column \"{name}\", which cannot be read as {wanted}"
        ))
    }
}

/// Returns the only row of a result.
pub(super) fn only(rows: Vec<Row>) -> Result<Row, PgError> {
    at_most_one(rows)?.ok_or_else(|| unexpected("no rows"))
}

/// Returns the row of a result that has one row or none.
pub(super) fn at_most_one(mut rows: Vec<Row>) -> Result<Option<Row>, PgError> {
    match rows.len() {
        0 | 1 => Ok(rows.pop()),
        count => Err(unexpected(&format!("{count} rows instead of one"))),
    }
}

fn unexpected(what: &str) -> PgError {
    PgError::Protocol(format!("a query result has {what}"))
}

/// An undecoded value of a row or of an array.
#[derive(Debug)]
pub enum Field<'a> {
    Null,
    Text(&'a str),
    Binary(Type, &'a [u8]),
}

impl<'a> FromSql<'a> for Field<'a> {
    fn from_sql(sql_type: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self::Binary(sql_type.clone(), raw))
    }

    fn from_sql_null(_: &Type) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self::Null)
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl<'a> Field<'a> {
    /// Decodes a binary value whose SQL type corresponds to `T`.
    fn decoded<T: FromSql<'a>>(&self) -> Option<T> {
        match self {
            Self::Binary(sql_type, raw) if T::accepts(sql_type) => T::from_sql(sql_type, raw).ok(),
            Self::Binary(..) | Self::Text(_) | Self::Null => None,
        }
    }

    /// Parses a text value.
    fn parsed<T: FromStr>(&self) -> Option<T> {
        match self {
            Self::Text(text) => text.parse().ok(),
            Self::Binary(..) | Self::Null => None,
        }
    }

    fn integer(&self) -> Option<i128> {
        match *self {
            Self::Binary(Type::INT2, _) => self.decoded::<i16>().map(i128::from),
            Self::Binary(Type::INT4, _) => self.decoded::<i32>().map(i128::from),
            Self::Binary(Type::INT8, _) => self.decoded::<i64>().map(i128::from),
            Self::Binary(Type::OID | Type::XID, raw) => {
                Some(u32::from_be_bytes(raw.try_into().ok()?).into())
            }
            Self::Binary(Type::XID8, raw) => Some(u64::from_be_bytes(raw.try_into().ok()?).into()),
            Self::Binary(..) | Self::Text(_) | Self::Null => self.parsed(),
        }
    }
}

/// A Rust type that a column can be read as.
pub trait FromField: Sized {
    /// Returns `None` if the value does not fit the type.
    fn from_field(field: &Field<'_>) -> Option<Self>;
}

impl<T: FromField> FromField for Option<T> {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        match field {
            Field::Null => Some(None),
            Field::Text(_) | Field::Binary(..) => T::from_field(field).map(Some),
        }
    }
}

/// Reads `text`, `varchar`, `bpchar`, `name` and `"char"`. Invalid UTF-8 bytes are escaped, as they
/// are in names in the change stream.
impl FromField for String {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        match *field {
            Field::Text(text) => Some(text.to_owned()),
            // A zero byte is the empty string.
            Field::Binary(Type::CHAR, [0]) => Some(Self::new()),
            Field::Binary(
                Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::CHAR,
                raw,
            ) => Some(escape_invalid_utf8(raw).into_owned()),
            Field::Binary(..) | Field::Null => None,
        }
    }
}

impl FromField for bool {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        match field {
            Field::Text("t") => Some(true),
            Field::Text("f") => Some(false),
            Field::Text(_) | Field::Binary(..) | Field::Null => field.decoded(),
        }
    }
}

/// Each integer type reads `int2`, `int4`, `int8`, `oid`, `xid` and `xid8` values within its range.
macro_rules! integers {
    ($($rust:ty),*) => {$(
        impl FromField for $rust {
            fn from_field(field: &Field<'_>) -> Option<Self> {
                field.integer()?.try_into().ok()
            }
        }
    )*};
}

integers!(i16, i32, i64, u16, u32, u64, usize);

impl FromField for f64 {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        let single = || field.decoded::<f32>().map(Self::from);
        field.decoded().or_else(single).or_else(|| field.parsed())
    }
}

impl FromField for Lsn {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        let binary = field.decoded::<PgLsn>().map(|lsn| Self(lsn.into()));
        binary.or_else(|| field.parsed())
    }
}

/// Reads `bytea`.
impl FromField for Vec<u8> {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        let Field::Text(text) = field else {
            return field.decoded();
        };
        let digits = text.strip_prefix("\\x")?;
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        (0..digits.len()).step_by(2).map(byte).collect()
    }
}

/// Reads a one-dimensional array. Simple queries cannot return arrays.
impl<T: FromField> FromField for Vec<T> {
    fn from_field(field: &Field<'_>) -> Option<Self> {
        let elements: Vec<Field<'_>> = field.decoded()?;
        elements.iter().map(T::from_field).collect()
    }
}
