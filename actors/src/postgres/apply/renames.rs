//! The latest replayed renames, stored in the replica's `pgcapture.renames` so that they survive a restart of the applier.

use pgcapture_engine::{
    apply::renames::{RENAMES_MAX, Rename},
    lsn::Lsn,
};

use super::Session;
use crate::postgres::{PgError, event_triggers::create_missing_sql, quote_literal};

/// `rename` is a [`Rename`] as JSON.
const TABLE: &str = "CREATE TABLE pgcapture.renames (source text, commit pg_lsn, seq bigint, rename text NOT NULL, \
     PRIMARY KEY (source, commit, seq))";

fn invalid(error: &serde_json::Error) -> PgError {
    PgError::Protocol(format!("an invalid row of pgcapture.renames: {error}"))
}

impl Session {
    /// Returns the stored renames of change log `id`, the oldest first. Creates the table if it is missing. Deletes the
    /// renames after `applied`, which are left over from an earlier replica with that name.
    pub(crate) async fn load_renames(
        &mut self,
        id: &str,
        applied: Lsn,
    ) -> Result<Vec<Rename>, PgError> {
        let create = create_missing_sql("renames", TABLE);
        self.connection.batch_execute(&create).await?;
        let sql = "WITH deleted AS (DELETE FROM pgcapture.renames WHERE source = $1 AND commit > $2) \
                   SELECT rename FROM pgcapture.renames WHERE source = $1 AND commit <= $2 ORDER BY commit, seq";
        let rows: Vec<String> = self.connection.query_column(sql, &[&id, &applied]).await?;
        let parse = |json: &String| serde_json::from_str(json).map_err(|it| invalid(&it));
        rows.iter().map(parse).collect()
    }

    /// Queues the statements that store `renames` and delete all but the latest [`RENAMES_MAX`].
    pub(crate) fn store_renames(&mut self, id: &str, renames: &[Rename]) -> Result<(), PgError> {
        let id = quote_literal(id);
        for rename in renames {
            let json = serde_json::to_string(rename).map_err(|it| invalid(&it))?;
            self.run(&format!(
                "INSERT INTO pgcapture.renames VALUES ({id}, '{}', {}, {})",
                rename.at.lsn,
                rename.at.seq,
                quote_literal(&json)
            ));
        }
        self.run(&format!(
            "DELETE FROM pgcapture.renames WHERE source = {id} AND (commit, seq) <= (SELECT commit, seq \
             FROM pgcapture.renames WHERE source = {id} ORDER BY commit DESC, seq DESC OFFSET {RENAMES_MAX} LIMIT 1)"
        ));
        Ok(())
    }
}
