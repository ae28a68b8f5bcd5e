//! Reads the order of the source's indexes and foreign keys, which `pg_dump` does not keep.

use pgcapture_engine::{
    apply::initial_copy::{KeyOrder, OrderedEntry, PrimaryKeyReference},
    dump::TableName,
};

use crate::postgres::{Connection, PgError};

const ORDER_QUERIES: [&str; 2] = [
    include_str!("index_order.sql"),
    include_str!("foreign_key_order.sql"),
];

const REFERENCES: &str = include_str!("primary_key_references.sql");

pub(super) async fn read(source: &mut Connection) -> Result<KeyOrder, PgError> {
    let mut order = KeyOrder::default();
    for query in ORDER_QUERIES {
        for row in source.query(query, &[]).await? {
            order.entries.push(OrderedEntry {
                group: row.get("group_id")?,
                object: (row.get("catalog_oid")?, row.get("object_oid")?),
            });
        }
    }
    for row in source.query(REFERENCES, &[]).await? {
        order.references.push(PrimaryKeyReference {
            table: TableName {
                schema: row.get("nspname")?,
                table: row.get("relname")?,
            },
            name: row.get("conname")?,
            key_columns: row.get("key_columns")?,
        });
    }
    Ok(order)
}
