//! Reads the roles that [`pgcapture_engine::apply::superusers`] evaluates.

use pgcapture_engine::apply::superusers::{self, Copied, OrdinaryRole, Promotions, Superuser};

use super::{Connection, PgError};

const SUPERUSERS: &str = "SELECT rolname AS name, quote_ident(rolname) AS identifier, \
     oid < 16384 OR rolname = session_user AS is_required, \
     ARRAY(SELECT setting FROM unnest(rolconfig) setting WHERE setting ILIKE 'pgcapture.%') AS settings \
     FROM pg_roles WHERE rolsuper ORDER BY 1";

/// Selects the non-superuser roles named in `$1`, and whether each has members or owns objects.
/// Temporary objects and pgcapture's own objects do not count, because they are not copied.
const ORDINARY_ROLES: &str = "SELECT rolname AS name, \
     EXISTS (SELECT FROM pg_auth_members WHERE roleid = r.oid) AS has_members, r.oid IN (\
      SELECT owner_id FROM (\
       SELECT relowner, relnamespace FROM pg_class UNION SELECT proowner, pronamespace FROM pg_proc \
       UNION SELECT typowner, typnamespace FROM pg_type) o (owner_id, schema_id) \
      JOIN pg_namespace n ON n.oid = schema_id WHERE nspname !~ '^(pg_|pgcapture$)') AS owns_objects \
     FROM pg_roles r WHERE NOT rolsuper AND rolname = ANY ($1::name[])";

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

pub(crate) async fn names(connection: &mut Connection) -> Result<Vec<String>, PgError> {
    connection
        .query_column("SELECT rolname FROM pg_roles WHERE rolsuper", &[])
        .await
}

/// Returns the source's ordinary roles that have the name of one of `superusers`.
async fn namesakes(
    source: &mut Connection,
    superusers: &[Superuser],
) -> Result<Vec<OrdinaryRole>, PgError> {
    let names = Vec::from_iter(superusers.iter().map(|it| it.name.as_str()));
    let rows = source.query(ORDINARY_ROLES, &[&names]).await?;
    let roles = rows.iter().map(|row| {
        Ok(OrdinaryRole {
            name: row.get("name")?,
            owns_objects: row.get("owns_objects")?,
            has_members: row.get("has_members")?,
        })
    });
    roles.collect()
}

/// Reports the roles that are superusers only on `replica`. `place` names the replica in the messages.
pub async fn promotions(
    source: &mut Connection,
    replica: &mut Connection,
    copied: Copied,
    place: &str,
) -> Result<Promotions, PgError> {
    let found = read(replica).await?;
    let ordinary = namesakes(source, &found).await?;
    Ok(superusers::promotions(&found, &ordinary, copied, place))
}
