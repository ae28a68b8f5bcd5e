//! Finds objects that pgcapture would use, but that an untrusted role has created first.
//!
//! For example, any role with `CREATE` on a database can create the schema `pgcapture`. Its views, constraints and
//! functions would then run with the privileges of our sessions.

use pgcapture_engine::{
    apply::stand_ins::{GROUP, NAME_PATTERN, REPLAY_ROLE},
    codes::apply::UNTRUSTED_OWNER,
};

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

/// Fails if an untrusted role owns the schema or one of its objects. Call it before using them.
pub async fn check_owners(connection: &mut Connection) -> Result<(), PgError> {
    match find_untrusted(connection, "").await? {
        Some(object) => Err(PgError::check(&UNTRUSTED_OWNER, object)),
        None => Ok(()),
    }
}

/// Describes the untrusted roles that could replace or change the tables of a new replica in `schemas`: the owners of
/// existing schemas, and whoever can act as an existing stand-in. The database's owner is trusted with its schemas.
pub(super) async fn untrusted_writers(
    replica: &mut Connection,
    schemas: &[String],
) -> Result<Vec<String>, PgError> {
    let is_stand_in = format!("~ '{NAME_PATTERN}|^({GROUP}|{REPLAY_ROLE})$'");
    let sql = format!(
        "SELECT format('role %I %s', r.rolname, access) FROM pg_roles us, pg_roles r JOIN (\
          SELECT nspowner, format('owns schema %I', nspname) FROM pg_namespace WHERE nspname = ANY ($1::name[]) \
           AND NOT pg_has_role(nspowner, 'pg_database_owner', 'MEMBER') AND pg_get_userbyid(nspowner) !{is_stand_in} \
          UNION SELECT member, format('belongs to %s', roleid::regrole) FROM pg_auth_members \
           WHERE pg_get_userbyid(roleid) {is_stand_in} AND pg_get_userbyid(member) !{is_stand_in} \
          UNION SELECT oid, 'can log in' FROM pg_roles WHERE rolcanlogin AND rolname {is_stand_in}\
         ) found (id, access) ON r.oid = id WHERE us.rolname = current_user AND ({IS_TRUSTED}) IS NOT TRUE ORDER BY 1"
    );
    replica.query_column(&sql, &[&schemas]).await
}

/// Returns the untrusted objects on the replica that have the same name as a member of the source's `extensions`. The copy
/// looks for code only on the source, and trusts such a member if a superuser owns it there.
pub(super) async fn untrusted_namesakes(
    source: &mut Connection,
    replica: &mut Connection,
    extensions: &[String],
) -> Result<Vec<String>, PgError> {
    let objects = "(SELECT tableoid, oid, proowner FROM pg_proc UNION ALL SELECT tableoid, oid, typowner FROM pg_type \
         UNION ALL SELECT tableoid, oid, oprowner FROM pg_operator) o (catalog, id, owner) \
         JOIN pg_roles r ON r.oid = owner AND id >= 16384";
    let name = "(pg_identify_object(catalog, id, 0)).identity";
    let untrusted = format!(
        "SELECT {name} FROM pg_roles us, {objects} WHERE us.rolname = current_user AND ({IS_TRUSTED}) IS NOT TRUE"
    );
    // The name of a concurrently dropped object is NULL.
    let untrusted: Vec<Option<String>> = replica.query_column(&untrusted, &[]).await?;
    let untrusted = Vec::from_iter(untrusted.into_iter().flatten());
    if untrusted.is_empty() {
        return Ok(untrusted);
    }
    let members = format!(
        "SELECT {name} FROM {objects} JOIN pg_depend ON (classid, objid, deptype) = (catalog, id, 'e') \
         JOIN pg_extension e ON e.oid = refobjid WHERE rolsuper AND extname = ANY ($1::name[]) AND {name} = ANY ($2) ORDER BY 1"
    );
    source
        .query_column(&members, &[&extensions, &untrusted])
        .await
}
