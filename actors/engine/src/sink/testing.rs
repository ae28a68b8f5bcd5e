//! Builders for the tests of this module.

use pgcapture_proto::pgcapture::{ColumnSchema, TableSchema, table_schema::Origin};

use crate::cluster::Options;

/// Returns the options of a sink that has these besides `to`.
pub(super) fn options(pairs: &[(&str, &str)]) -> Options {
    let pairs = [("to", "kafka://broker:9092/shop")].iter().chain(pairs);
    pairs
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

pub(super) const INT8: u32 = 20;
pub(super) const TEXT: u32 = 25;

/// The exact schema of `public.NAME`, whose first column is the key.
pub(super) fn schema(name: &str, oid: u32, columns: &[(&str, u32)]) -> TableSchema {
    let column = |((name, type_oid), number): (&(&str, u32), u32)| ColumnSchema {
        name: (*name).to_owned(),
        number,
        type_oid: *type_oid,
        base_type_oid: *type_oid,
        type_modifier: -1,
        key_position: u32::from(number == 1),
        ..ColumnSchema::default()
    };
    TableSchema {
        schema: "public".to_owned(),
        table: name.to_owned(),
        oid,
        origin: Origin::Ddl.into(),
        columns: columns.iter().zip(1..).map(column).collect(),
        ..TableSchema::default()
    }
}
