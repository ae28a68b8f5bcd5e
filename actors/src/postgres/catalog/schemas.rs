//! Reads the current schemas of tables, with the query that the event triggers also use.

use pgcapture_engine::dump::TableName;

use crate::postgres::{Connection, PgError};

/// The query that describes the tables of a relation `subject (id)`.
pub(in crate::postgres) const SCHEMAS: &str = include_str!("../ddl/schemas.sql");

/// The settings of the event triggers, so that both print a default in the same way.
const OUTPUT_SETTINGS: &str = "SET TimeZone = 'UTC'; SET DateStyle = 'ISO, MDY'; \
     SET IntervalStyle = 'postgres'; SET extra_float_digits = 3; SET bytea_output = 'hex'; \
     SET quote_all_identifiers = off";

/// Returns a JSON array that describes those of `tables` that exist. Changes the session's output
/// settings.
pub async fn table_schemas(
    connection: &mut Connection,
    tables: &[TableName],
) -> Result<String, PgError> {
    connection.batch_execute(OUTPUT_SETTINGS).await?;
    let sql = format!(
        "WITH subject (id) AS (SELECT c.oid FROM unnest($1, $2) AS wanted (schema_name, table_name) \
         JOIN pg_namespace n ON nspname = schema_name::name \
         JOIN pg_class c ON relnamespace = n.oid AND relname = table_name::name \
         WHERE relkind IN ('r', 'p')) \
         SELECT coalesce(jsonb_agg(description), '[]')::text FROM (\n{SCHEMAS}) described"
    );
    let schemas: Vec<&str> = tables.iter().map(|it| it.schema.as_str()).collect();
    let names: Vec<&str> = tables.iter().map(|it| it.table.as_str()).collect();
    connection.query_value(&sql, &[&schemas, &names]).await
}
