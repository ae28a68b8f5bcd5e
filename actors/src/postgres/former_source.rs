//! Recognizes a replica that has been the source of its upgrade.
//!
//! The marker is a comment on the fence's function. That function is dropped from the database that is the source
//! after a switchover or a rehearsal, and from both when the upgrade is finished.

use pgcapture_engine::apply::former_source::ReplicaOrigin;

use super::{Connection, PgError, quote_literal};

/// An expression for the name of a former source's publication. It is NULL in any other replica.
pub(super) const FORMER_PUBLICATION: &str = "(SELECT obj_description(f.oid, 'pg_proc') FROM pg_proc f \
     JOIN pg_namespace s ON s.oid = pronamespace WHERE s.nspname = 'pgcapture' AND proname = 'refuse_writes')";

/// Returns the statement that marks a source before its switchover.
pub(super) fn mark_sql(publication: &str) -> String {
    format!(
        "COMMENT ON FUNCTION pgcapture.refuse_writes() IS {}",
        quote_literal(publication)
    )
}

pub(super) async fn replica_origin(replica: &mut Connection) -> Result<ReplicaOrigin, PgError> {
    let sql = format!("SELECT {FORMER_PUBLICATION} IS NOT NULL");
    Ok(match replica.query_value(&sql, &[]).await? {
        true => ReplicaOrigin::FormerSource,
        false => ReplicaOrigin::Copied,
    })
}
