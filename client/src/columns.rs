//! Column access for the code that `#[derive(Row)]` generates.
//!
//! A column is required, nullable, or possibly an unchanged TOAST value. Each case can be combined
//! with any decoder (`decode::sql`, `decode::json`, `decode::parse`). A lookup starts after the
//! previously found column, so a struct whose fields are in table order needs no search.

use crate::{
    decode::{DecodeError, DecodeFn, ValueError},
    field::Field,
    raw::{RawRow, Value},
};

/// A sequential reader of the columns of one row image.
#[derive(Debug)]
pub struct Columns<'a> {
    row: &'a RawRow,
    next: usize,
    old_image: bool,
}

impl<'a> Columns<'a> {
    pub(crate) fn new(row: &'a RawRow) -> Self {
        Self {
            row,
            next: 0,
            old_image: false,
        }
    }

    pub(crate) fn old(row: &'a RawRow) -> Self {
        Self {
            row,
            next: 0,
            old_image: true,
        }
    }

    /// The row being read.
    #[must_use]
    pub fn row(&self) -> &'a RawRow {
        self.row
    }

    fn take(&mut self, column: &str) -> Option<Value<'a>> {
        let (at, value) = self.row.find(self.next, column)?;
        self.next = at + 1;
        Some(value)
    }

    fn run<T>(
        &self,
        column: &str,
        value: Value<'_>,
        decode: DecodeFn<T>,
    ) -> Result<T, DecodeError> {
        decode(value).map_err(|error| DecodeError::new::<T>(self.row, column, value, error))
    }

    /// Reads a column that is always present and never NULL.
    ///
    /// # Errors
    /// The column is missing, is NULL or has an incompatible type.
    pub fn required<T>(&mut self, column: &str, decode: DecodeFn<T>) -> Result<T, DecodeError> {
        match self.take(column) {
            None => Err(DecodeError::missing(self.row, column)),
            Some(Value::Null) => Err(DecodeError::new::<T>(
                self.row,
                column,
                Value::Null,
                ValueError::Null,
            )),
            Some(value) => self.run(column, value, decode),
        }
    }

    /// Reads a nullable column.
    ///
    /// In a new image a missing column is an unchanged TOAST value, which is an error. An old image
    /// omits NULLs, so there a missing column is `None`.
    ///
    /// # Errors
    /// The column is missing from a new image or has an incompatible type.
    pub fn optional<T>(
        &mut self,
        column: &str,
        decode: DecodeFn<T>,
    ) -> Result<Option<T>, DecodeError> {
        match self.take(column) {
            None if self.old_image => Ok(None),
            None => Err(DecodeError::missing(self.row, column)),
            Some(Value::Null) => Ok(None),
            Some(value) => self.run(column, value, decode).map(Some),
        }
    }

    /// Reads a column that may be NULL or omitted.
    ///
    /// # Errors
    /// The column has an incompatible type.
    pub fn field<T>(&mut self, column: &str, decode: DecodeFn<T>) -> Result<Field<T>, DecodeError> {
        match self.take(column) {
            None => Ok(Field::Unchanged),
            Some(Value::Null) => Ok(Field::Null),
            Some(value) => self.run(column, value, decode).map(Field::Value),
        }
    }

    /// Reads a column, returning the default value if it is missing or NULL.
    ///
    /// # Errors
    /// The column has an incompatible type.
    pub fn or_default<T: Default>(
        &mut self,
        column: &str,
        decode: DecodeFn<T>,
    ) -> Result<T, DecodeError> {
        match self.take(column) {
            None | Some(Value::Null) => Ok(T::default()),
            Some(value) => self.run(column, value, decode),
        }
    }
}
