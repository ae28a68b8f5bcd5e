//! Keeps UPDATE and DELETE working on published tables that have lost their key, for sources without event triggers.

use std::time::Duration;

use pgcapture_engine::{codes::source::IDENTITY_MISSING, dump::TableName};
use tokio::time::Instant;

use super::parts::PipelineParts;
use crate::postgres::{Connection, PgError, identity::set_full_identity};

/// No further table is tried after this time, because the table comparison that calls this has a timeout.
const DURATION_MAX: Duration = Duration::from_secs(4);

/// Gives `tables` `REPLICA IDENTITY FULL`. Returns `false` if work remains for a later call.
pub(super) async fn identify_rows(
    parts: &PipelineParts,
    connection: &mut Connection,
    tables: &[TableName],
) -> Result<bool, PgError> {
    let (source, code) = (parts.spec.source.as_str(), IDENTITY_MISSING.code);
    let (started, mut is_done) = (Instant::now(), true);
    for table in tables {
        if started.elapsed() > DURATION_MAX {
            return Ok(false);
        }
        match set_full_identity(connection, table).await {
            Ok(false) => {}
            Ok(true) => {
                let text = format!(
                    "table {table} has lost its key, so pgcapture has given it REPLICA IDENTITY FULL; make its next \
                     key its replica identity again"
                );
                tracing::warn!(source, code, "{text}");
                parts.host.report_tables(text);
            }
            Err(error) if error.is_lock_conflict() => is_done = false,
            // The source's warning names the table until an administrator fixes it.
            Err(PgError::Server(error)) => {
                tracing::warn!(source, code, %error, "cannot give table {table} REPLICA IDENTITY FULL");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(is_done)
}
