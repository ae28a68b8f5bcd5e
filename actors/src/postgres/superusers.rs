//! Reads the superusers that [`pgcapture_engine::apply::superusers`] evaluates.

use pgcapture_engine::apply::superusers::{Superuser, warning};

use super::{Connection, PgError};

const SUPERUSERS: &str = "SELECT rolname AS name, quote_ident(rolname) AS identifier, \
     oid < 16384 OR rolname = session_user AS is_required, \
     ARRAY(SELECT setting FROM unnest(rolconfig) setting WHERE setting ILIKE 'pgcapture.%') AS settings \
     FROM pg_roles WHERE rolsuper ORDER BY 1";

pub(crate) async fn read(replica: &mut Connection) -> Result<Vec<Superuser>, PgError> {
    let rows = replica.query(SUPERUSERS, &[]).await?;
    let superusers = rows.iter().map(|row| {
        Ok(Superuser {
            name: row.get("name")?,
            identifier: row.get("identifier")?,
            is_required: row.get("is_required")?,
            settings: row.get("settings")?,
        })
    });
    superusers.collect()
}

/// Describes the roles whose DDL `replica` rejects, because they are superusers only there. `place` names the replica.
pub async fn promoted_roles_warning(
    source: &mut Connection,
    replica: &mut Connection,
    place: &str,
) -> Result<Option<String>, PgError> {
    let superusers = read(replica).await?;
    let names = Vec::from_iter(superusers.iter().map(|it| it.name.clone()));
    let sql = "SELECT rolname FROM pg_roles WHERE NOT rolsuper AND rolname = ANY ($1::name[])";
    let ordinary: Vec<String> = source.query_column(sql, &[&names]).await?;
    Ok(warning(&superusers, &ordinary, place))
}
