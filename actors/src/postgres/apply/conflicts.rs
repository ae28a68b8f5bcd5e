//! The record of changes that did not fit: `pgcapture.conflicts`, written in the transaction that goes on without them.

use pgcapture_engine::apply::conflict::Conflict;

use super::Session;
use crate::postgres::{PgError, quote_literal};

/// Records that stay; the oldest go first.
const KEPT_MAX: u32 = 100_000;

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.conflicts (\
     id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, at timestamptz NOT NULL DEFAULT now(), \
     source text, commit pg_lsn, seq bigint, action text, table_name text, key text, code text, message text)";

impl Session {
    /// Makes the table where it is not. The session must be settled.
    ///
    /// # Errors
    ///
    /// What the server refuses.
    pub async fn prepare_conflicts(&mut self) -> Result<(), PgError> {
        self.wire.query(TABLE).await.map(drop)
    }

    /// Puts the record of a conflict of the log `id`.
    pub fn record(&mut self, id: &str, conflict: &Conflict) {
        let Conflict {
            at,
            action,
            table,
            key,
            ..
        } = conflict;
        let message = conflict.to_string();
        let texts: [&str; 6] = [
            id,
            action,
            table,
            key,
            conflict.explanation().code,
            &message,
        ];
        self.run(&format!(
            "WITH new AS (INSERT INTO pgcapture.conflicts (commit, seq, source, action, table_name, key, code, message) \
             VALUES ('{}', {}, {}) RETURNING id) \
             DELETE FROM pgcapture.conflicts WHERE id <= (SELECT id - {KEPT_MAX} FROM new)",
            at.lsn, at.seq, texts.map(quote_literal).join(", ")
        ));
    }
}
