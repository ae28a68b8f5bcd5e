//! Removes the column defaults that a restore adds to tables with `INHERITS`.
//!
//! If a child has dropped an inherited default, `pg_dump` drops it only after the child's own
//! children have been created, and so have inherited it.

use pgcapture_engine::{dump::TableName, tables::coverage::sql_name};

use super::{CopyError, Plan};
use crate::postgres::{Connection, PgError, quote_ident};

const COLUMNS: &str = include_str!("inherited_defaults.sql");

impl Plan {
    /// Returns the statements to append to the script that creates the tables. `source` must have
    /// joined the archive's snapshot.
    pub async fn default_corrections(&self, source: &mut Connection) -> Result<String, CopyError> {
        let statements = read(self, source).await;
        statements.map_err(CopyError::on_source(
            "read the defaults of inherited columns",
        ))
    }
}

async fn read(plan: &Plan, source: &mut Connection) -> Result<String, PgError> {
    let mut statements = Vec::new();
    for row in source.query(COLUMNS, &[]).await? {
        let name = TableName {
            schema: row.get("nspname")?,
            table: row.get("relname")?,
        };
        if plan.is_whole || plan.tables.iter().any(|it| it.name == name) {
            let column = quote_ident(&row.get::<String>("attname")?);
            statements.push(format!(
                "\n; ALTER TABLE ONLY {} ALTER {column} DROP DEFAULT",
                sql_name(&name)
            ));
        }
    }
    Ok(statements.concat())
}
