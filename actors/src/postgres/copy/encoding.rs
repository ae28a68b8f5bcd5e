//! Finds the objects of a source that behave differently in a replica whose encoding is UTF8.

use pgcapture_engine::apply::encoding::Dependents;

use crate::postgres::{Connection, PgError};

const DEPENDENTS: &str = include_str!("encoding.sql");

/// Returns the objects that depend on the source's encoding. `tables` are the OIDs of the copied
/// tables. With `is_whole`, the replica also gets all other objects.
pub(super) async fn dependents(
    source: &mut Connection,
    tables: &[u32],
    is_whole: bool,
) -> Result<Dependents, PgError> {
    let row = source.query_one(DEPENDENTS, &[&tables, &is_whole]).await?;
    Ok(Dependents {
        long_names: row.get("long_names")?,
        generated_columns: row.get("generated_columns")?,
        hashed_tables: row.get("hashed_tables")?,
        has_login_names: row.get("has_login_names")?,
    })
}
