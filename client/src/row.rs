//! The trait behind `#[derive(Row)]`.

use crate::{columns::Columns, decode::DecodeError, raw::RawRow};

/// A table's rows as a Rust type. Use `#[derive(Row)]` rather than implementing it.
///
/// ```
/// use pgcapture::{Field, Row};
///
/// #[derive(Debug, Row)]
/// #[pgcapture(table = "public.orders")]
/// struct Order {
///     #[pgcapture(key)]
///     id: i64,
///     customer: Option<String>, // may be NULL
///     note: Field<String>,      // may be NULL, or unchanged and not sent
/// }
/// assert_eq!((Order::SCHEMA, Order::TABLE, Order::KEY), ("public", "orders", &["id"][..]));
/// ```
///
/// A field whose type cannot be decoded from PostgreSQL is a compile error:
///
/// ```compile_fail,E0277
/// struct Money;
///
/// #[derive(pgcapture::Row)]
/// #[pgcapture(table = "public.orders")]
/// struct Order {
///     total: Option<Money>,
/// }
/// ```
pub trait Row: Sized {
    /// The schema of the table.
    const SCHEMA: &'static str;
    /// The name of the table, without its schema.
    const TABLE: &'static str;
    /// The columns that identify a row, used to preserve order per key. Empty if no field is marked
    /// `key`.
    const KEY: &'static [&'static str];

    /// Decodes a row image.
    ///
    /// # Errors
    /// A column is missing or has an incompatible type.
    fn decode(columns: &mut Columns<'_>) -> Result<Self, DecodeError>;
}

impl RawRow {
    /// Decodes the image as `T`, for example a key or the old row under `REPLICA IDENTITY FULL`.
    ///
    /// Old images omit NULLs, so a missing `Option` column decodes as `None`.
    ///
    /// # Errors
    /// A column that `T` needs is missing or has an incompatible type.
    pub fn decode<T: Row>(&self) -> Result<T, DecodeError> {
        T::decode(&mut Columns::old(self))
    }
}
