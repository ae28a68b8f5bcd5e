//! Corrects the definitions that `pg_dump` does not restore exactly.
//!
//! - If a child table has dropped an inherited default, `pg_dump` drops it only after the child's own
//!   children have been created, and so have inherited it.
//! - The sequence of an identity column is restored with the column's type. `CREATE TABLE … LIKE`
//!   creates such a sequence as `bigint`.
//! - A child table inherits a storage mode or compression method that only its parent has.
//! - A domain inherits a default that its base domain got later.

use pgcapture_engine::dump::TableName;

use super::{CopyError, Plan};
use crate::postgres::{Connection, PgError};

/// Each query returns statements, and the tables that they belong to.
const QUERIES: [&str; 3] = [
    include_str!("inherited_defaults.sql"),
    include_str!("identity_types.sql"),
    include_str!("inherited_storage.sql"),
];

const DOMAIN_DEFAULTS: &str = include_str!("domain_defaults.sql");

impl Plan {
    /// Returns the statements to append to the script that creates the tables. `source` must have
    /// joined the archive's snapshot.
    pub async fn corrections(&self, source: &mut Connection) -> Result<String, CopyError> {
        let statements = read(self, source).await;
        statements.map_err(CopyError::on_source(
            "read the definitions that pg_dump does not keep",
        ))
    }
}

async fn read(plan: &Plan, source: &mut Connection) -> Result<String, PgError> {
    // The replica's version may have more keywords.
    source
        .batch_execute("SET LOCAL quote_all_identifiers = on")
        .await?;
    let mut statements = Vec::new();
    for query in QUERIES {
        for row in source.query(query, &[]).await? {
            let name = TableName {
                schema: row.get("nspname")?,
                table: row.get("relname")?,
            };
            if plan.is_whole
                || plan
                    .tables
                    .iter()
                    .any(|it| it.name == name || it.published_as == name)
            {
                statements.push(format!("\n; {}", row.get::<String>("correction")?));
            }
        }
    }
    for row in source.query(DOMAIN_DEFAULTS, &[]).await? {
        let domain = (row.get("tableoid")?, row.get("oid")?);
        if plan.is_whole || plan.needed.objects.contains(&domain) {
            statements.push(format!("\n; {}", row.get::<String>("correction")?));
        }
    }
    source
        .batch_execute("SET LOCAL quote_all_identifiers = off")
        .await?;
    Ok(statements.concat())
}
