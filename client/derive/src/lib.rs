//! The `#[derive(Row)]` macro of the `pgcapture` client.
//!
//! It generates the row decoding for a struct with named fields, one column per field, and defines
//! the `#[pgcapture(…)]` attributes. The field's type, as written, determines whether its column
//! may be NULL (`Option<T>`), may be NULL or unchanged (`Field<T>`), or is required (any other
//! type). The macro never connects to a database.

#![warn(missing_docs)]

mod attributes;
mod expand;

use proc_macro::TokenStream;
use syn::{DeriveInput, parse_macro_input};

/// Derives `pgcapture::Row`.
///
/// Struct attributes:
///
/// - `table = "schema.table"`: required. The schema defaults to `public`.
/// - `rename_all = "..."`: one of `lowercase`, `UPPERCASE`, `snake_case`, `camelCase`,
///   `PascalCase`, `SCREAMING_SNAKE_CASE` and `kebab-case`.
///
/// Field attributes:
///
/// - `rename = "column"`: sets the column name.
/// - `key`: marks the field as part of the key that identifies a row.
/// - `json`: decodes the value with serde.
/// - `parse`: decodes the value with `FromStr`, for example for enums.
/// - `default`: uses the default value if the column is missing or NULL.
/// - `skip`: reads no column and uses `Default`.
#[proc_macro_derive(Row, attributes(pgcapture))]
pub fn derive_row(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    expand::row(&input)
        .unwrap_or_else(syn::Error::into_compile_error)
        .into()
}
