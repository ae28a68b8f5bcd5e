//! Corrects the order of foreign keys in the database that is about to become the source.

use pgcapture_engine::apply::schema::foreign_keys::{Correction, corrections};

use super::database::{Database, TABLE_LOCKED};
use crate::postgres::{PgError, schema::foreign_keys};

impl Database {
    /// Makes the foreign keys act in the same order as in `source`. Returns a message for each table where that fails.
    pub async fn reorder_foreign_keys(
        &mut self,
        source: &mut Self,
    ) -> Result<Vec<String>, PgError> {
        let wanted = foreign_keys::read(&mut source.connection).await?;
        let actual = foreign_keys::read(&mut self.connection).await?;
        let mut failures = Vec::new();
        for Correction { table, sql } in corrections(&wanted, &actual) {
            let sql = self.mute().await?.around(&sql);
            let reason = match self.try_alter(&sql).await {
                Ok(true) => {
                    tracing::info!(table, "reordered the foreign keys that reference a table");
                    continue;
                }
                Ok(false) => TABLE_LOCKED.to_owned(),
                Err(PgError::Server(error)) => error.to_string(),
                Err(error) => return Err(error),
            };
            failures.push(format!(
                "the foreign keys to {table} cannot be reordered in the replica: {reason}"
            ));
        }
        Ok(failures)
    }
}
