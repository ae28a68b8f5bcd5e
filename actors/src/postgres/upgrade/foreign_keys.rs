//! Corrects the order of foreign keys in the database that is about to become the source.

use pgcapture_engine::apply::schema::foreign_keys::{Correction, corrections};

use super::database::{Altered, Database, TABLE_LOCKED};
use crate::postgres::{PgError, schema::key_triggers};

impl Database {
    /// Makes the foreign keys act in the same order as in `source`. Returns a warning for each table that differed.
    pub async fn reorder_foreign_keys(
        &mut self,
        source: &mut Self,
    ) -> Result<Vec<String>, PgError> {
        let wanted = key_triggers(&mut source.connection).await?;
        let actual = key_triggers(&mut self.connection).await?;
        let mut warnings = Vec::new();
        for Correction { table, keys, sql } in corrections(&wanted, &actual) {
            let sql = self.mute().await?.around(&sql);
            let outcome = match self.try_alter(&sql).await {
                Ok(Altered::Missing) => continue,
                Ok(Altered::Done) => {
                    "were reordered, which ALTER COLUMN … TYPE can undo".to_owned()
                }
                Ok(Altered::Locked) => format!("cannot be reordered ({TABLE_LOCKED})"),
                Err(PgError::Server(error)) => format!("cannot be reordered ({error})"),
                Err(error) => return Err(error),
            };
            warnings.push(format!("the foreign keys to {table} {outcome}: {keys}"));
        }
        Ok(warnings)
    }
}
