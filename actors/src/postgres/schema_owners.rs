//! Checks who owns the schema `pgcapture` and its objects.
//!
//! Any role with `CREATE` on a database can create that schema before pgcapture does. Its views, constraints and
//! functions would then run with the privileges of our sessions.

use pgcapture_engine::codes::apply::UNTRUSTED_OWNER;

use super::{Connection, PgError};

/// The condition for a trusted owner `r`, where `us` is our role. Superusers and the members of our role are trusted.
/// Unless our role is a superuser, so are roles with `CREATEROLE`, which administer a managed service, and roles with all
/// of our groups and attributes, so that logins can be rotated.
const IS_TRUSTED: &str = "pg_has_role(r.oid, us.oid, 'MEMBER') OR NOT us.rolsuper AND (r.rolcreaterole \
     OR NOT us.rolcreaterole AND r.rolreplication >= us.rolreplication AND r.rolbypassrls >= us.rolbypassrls \
     AND (SELECT bool_and(pg_has_role(r.oid, roleid, 'MEMBER')) FROM pg_auth_members WHERE member = us.oid))";

/// The schema `n` and its objects, without the relations whose names lack the prefix `$1`. Only `pg_depend` has an
/// index on the schema.
const OBJECTS: &str = "(SELECT 0, n.tableoid, n.oid, nspowner \
     UNION ALL SELECT 1, classid, objid, coalesce(relowner, proowner, typowner) FROM pg_depend \
     LEFT JOIN pg_class c ON classid = 'pg_class'::regclass AND c.oid = objid AND starts_with(relname, $1) \
     LEFT JOIN pg_proc f ON classid = 'pg_proc'::regclass AND f.oid = objid \
     LEFT JOIN pg_type t ON classid = 'pg_type'::regclass AND t.oid = objid \
     WHERE refclassid = n.tableoid AND refobjid = n.oid) o (level, classid, objid, owner)";

/// Describes one object with an untrusted owner, if there is any. Ignores relations whose names lack `prefix`.
pub(super) async fn find_untrusted(
    connection: &mut Connection,
    prefix: &str,
) -> Result<Option<String>, PgError> {
    let sql = format!(
        "SELECT format('%s belongs to role %I', pg_describe_object(classid, objid, 0), r.rolname) \
         FROM pg_roles us, pg_namespace n, LATERAL {OBJECTS} JOIN pg_roles r ON r.oid = owner \
         WHERE us.rolname = current_user AND nspname = 'pgcapture' AND ({IS_TRUSTED}) IS NOT TRUE \
         ORDER BY level, objid LIMIT 1"
    );
    let found: Vec<String> = connection.query_column(&sql, &[&prefix]).await?;
    Ok(found.into_iter().next())
}

/// Fails if an untrusted role owns the schema or one of its objects. Call it before a session first uses them.
pub async fn check_owners(connection: &mut Connection) -> Result<(), PgError> {
    match find_untrusted(connection, "").await? {
        Some(object) => Err(PgError::check(&UNTRUSTED_OWNER, object)),
        None => Ok(()),
    }
}
