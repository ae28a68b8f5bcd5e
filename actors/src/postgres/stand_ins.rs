//! Reads what [`pgcapture_engine::apply::stand_ins`] needs from a replica and its source, and returns the statements that
//! update the replica's stand-ins.

use std::collections::{BTreeSet, HashMap};

use pgcapture_engine::apply::{
    effects::{OwnedObject, Privilege},
    schema::unquoted,
    stand_ins::{
        GROUP, NAME_PATTERN, REPLAY_ROLE, ROLE_PATTERN, Roles, SUPERUSER_COMMENT, Securable, Setup,
        owner_changes, privilege_changes, stand_in,
    },
};
use serde_json::json;

use super::{
    Connection, PgError,
    ddl::{OWNED, PRIVILEGES, ROLES_VERSION, SECURABLES},
    quote_ident, quote_literal,
};

const PREPARE: &str = include_str!("stand_ins/prepare.sql");
const SHARED_SCHEMA: &str = include_str!("stand_ins/shared_schema.sql");
const OBSTACLE: &str = include_str!("stand_ins/obstacle.sql");

/// Selects the OIDs of the stand-ins. `$1` is [`NAME_PATTERN`].
pub(super) const STAND_INS: &str = "SELECT oid FROM pg_roles WHERE rolname ~ $1";

/// SQL condition: a stand-in may own the object `o` of [`OWNED`]. `i` is its row of `pg_identify_object()`.
pub(super) const IS_TRANSFERABLE: &str = "is_alterable AND keyword NOT IN ('LANGUAGE', 'FOREIGN DATA WRAPPER', 'SERVER') \
     AND coalesce(i.schema, i.identity) !~ '^(pg_|pgcapture$)' AND i.identity <> 'public' \
     AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = o.classid AND d.objid = o.objid AND deptype = 'e')";

/// Lists the change logs whose replicated objects were given to stand-ins.
pub(super) const CREATE_HANDOVERS: &str =
    "CREATE TABLE IF NOT EXISTS pgcapture.handovers (source text PRIMARY KEY)";

/// The identity of a row of [`SECURABLES`], as in [`PRIVILEGES`].
const IDENTITY: &str =
    "CASE kind WHEN 'DATABASE' THEN '' ELSE (pg_identify_object(classid, objid, 0)).identity END";

/// Returns a warning with the cause if the role of this session on a replica cannot have stand-ins.
pub(super) async fn obstacle(replica: &mut Connection) -> Result<Option<String>, PgError> {
    let cause: Option<String> = replica
        .query_value(OBSTACLE, &[&NAME_PATTERN, &REPLAY_ROLE, &GROUP])
        .await?;
    let effect = "the source's DDL and code run with the privileges of the replica's role";
    Ok(cause.map(|cause| format!("{effect}, because {cause}")))
}

/// Returns the statement that adds change log `id` to [`CREATE_HANDOVERS`].
pub(super) fn record_handover_sql(id: &str) -> String {
    let id = quote_literal(id);
    format!("INSERT INTO pgcapture.handovers VALUES ({id}) ON CONFLICT DO NOTHING")
}

/// Returns the SQL condition that stand-ins may get privileges on the schema `n`.
fn is_shared_schema_sql() -> String {
    let query = SHARED_SCHEMA.replace("/* roles */", &format!("{ROLE_PATTERN}|^{GROUP}$"));
    format!("EXISTS (\n{query})")
}

/// Returns the replica's schemas on which stand-ins get no privileges: all, or those with the given names.
pub(super) async fn private_schemas(
    replica: &mut Connection,
    names: Option<&[String]>,
) -> Result<Vec<String>, PgError> {
    let sql = format!(
        "SELECT nspname::text FROM pg_namespace n WHERE ($1 OR nspname = ANY ($2::name[])) \
         AND nspname !~ '^(pg_|pgcapture$)' AND NOT {} ORDER BY 1",
        is_shared_schema_sql()
    );
    let (is_all, names) = (names.is_none(), names.unwrap_or_default());
    replica.query_column(&sql, &[&is_all, &names]).await
}

/// Returns the statement that creates the roles and schemas of `setup`.
pub(super) fn prepare_sql(setup: &Setup) -> String {
    let setup = json!({
        "group": GROUP,
        "name_pattern": NAME_PATTERN,
        "replay_role": REPLAY_ROLE,
        "roles": setup.roles,
        "used_schemas": setup.used_schemas,
        "new_schemas": setup.new_schemas,
    });
    let block = PREPARE
        .replace("/* is shared */", &is_shared_schema_sql())
        .replace("/* setup */", &quote_literal(&setup.to_string()));
    format!("DO {}", quote_literal(&block))
}

/// Returns the statements that give objects to their new owners, and create those stand-ins first.
///
/// Unless a superuser runs them, a new owner needs `CREATE` on the object's schema. The next comparison with the source must
/// revoke that.
pub(super) fn transfer_sql(objects: &[OwnedObject]) -> Vec<String> {
    let roles = BTreeSet::from_iter(objects.iter().map(|it| it.owner.clone()));
    let prepare = (!roles.is_empty()).then(|| {
        prepare_sql(&Setup {
            roles: Vec::from_iter(roles),
            ..Setup::default()
        })
    });
    let transfers = objects.iter().map(OwnedObject::transfer_sql);
    let places = objects
        .iter()
        .filter_map(|it| Some((it.schema.as_ref()?, &it.owner)));
    let grants = BTreeSet::from_iter(places).into_iter().map(|(schema, owner)| {
        let block = format!(
            "BEGIN IF NOT current_setting('is_superuser')::boolean THEN GRANT CREATE ON SCHEMA {schema} TO {}; END IF; END",
            quote_ident(owner)
        );
        format!("DO {}", quote_literal(&block))
    });
    prepare.into_iter().chain(grants).chain(transfers).collect()
}

/// Returns the stand-ins that own an object of the replica, and [`REPLAY_ROLE`] if it does.
pub(super) async fn owners(replica: &mut Connection) -> Result<Vec<String>, PgError> {
    let sql = format!(
        "SELECT rolname FROM pg_roles r WHERE (oid IN ({STAND_INS}) OR rolname = $2::name) \
         AND EXISTS (SELECT FROM pg_shdepend JOIN pg_database d ON d.oid = dbid WHERE datname = current_database() \
          AND refclassid = 'pg_authid'::regclass AND refobjid = r.oid AND deptype = 'o')"
    );
    replica
        .query_column(&sql, &[&NAME_PATTERN, &REPLAY_ROLE])
        .await
}

pub(super) async fn role_names(source: &mut Connection) -> Result<Vec<String>, PgError> {
    source
        .query_column("SELECT rolname FROM pg_roles", &[])
        .await
}

/// Returns a role of the source and the roles whose privileges it has, or nothing if it does not exist. It also returns
/// the roles that it can become, if their stand-ins are among `new_owners`.
pub(crate) async fn memberships(
    source: &mut Connection,
    role: &str,
    new_owners: &[String],
) -> Result<Vec<String>, PgError> {
    let sql = "SELECT r.rolname, pg_has_role(member.oid, r.oid, 'USAGE') AS inherits FROM pg_roles member, pg_roles r \
         WHERE member.rolname = $1::name AND (pg_has_role(member.oid, r.oid, 'USAGE') OR pg_has_role(member.oid, r.oid, \
          CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END))";
    let mut roles = Vec::new();
    for row in source.query(sql, &[&role]).await? {
        let name: String = row.get("rolname")?;
        if row.get::<bool>("inherits")? || new_owners.contains(&stand_in(&name)) {
            roles.push(name);
        }
    }
    Ok(roles)
}

pub(crate) async fn roles_version(source: &mut Connection) -> Result<i64, PgError> {
    source.query_value(ROLES_VERSION, &[]).await
}

/// Lists the objects of some roles, or of all, that a stand-in can own.
pub(super) async fn owned_objects(
    connection: &mut Connection,
    owners: Option<&[String]>,
) -> Result<Vec<OwnedObject>, PgError> {
    let sql = format!(
        "SELECT keyword, identity, schema, rolname, objid FROM (\n{OWNED}\n) o JOIN pg_roles r ON r.oid = owner_id, \
         pg_identify_object(classid, objid, 0) i WHERE ($1 OR rolname = ANY ($2)) AND {IS_TRANSFERABLE}"
    );
    let (is_all, owners) = (owners.is_none(), owners.unwrap_or_default());
    let rows = connection.query(&sql, &[&is_all, &owners]).await?;
    let objects = rows.iter().map(|row| {
        Ok(OwnedObject {
            keyword: row.get("keyword")?,
            identity: row.get("identity")?,
            schema: row.get("schema")?,
            owner: row.get("rolname")?,
            oid: row.get("objid")?,
            ..OwnedObject::default()
        })
    });
    objects.collect()
}

/// Returns the statements that give each object of the session's role to a stand-in, if `on_source` has an object of the same
/// kind and name.
pub(super) async fn hand_over_sql(
    replica: &mut Connection,
    on_source: &[OwnedObject],
) -> Result<Vec<String>, PgError> {
    if on_source.is_empty() {
        return Ok(Vec::new());
    }
    let role = [replica.query_value("SELECT current_user", &[]).await?];
    let own = owned_objects(replica, Some(&role)).await?;
    let owners = BTreeSet::from_iter(on_source.iter().map(|it| it.owner.clone()));
    let changes = owner_changes(&own, on_source, &Vec::from_iter(owners));
    Ok(transfer_sql(&changes))
}

/// Returns the statements that give objects to the stand-ins of their owners on the source. [`owner_changes`] explains
/// `claimants`, and `source_roles` is the result of [`role_names`].
pub(super) async fn align_owners_sql(
    source: &mut Connection,
    replica: &mut Connection,
    source_roles: &[String],
    claimants: &[String],
) -> Result<Vec<String>, PgError> {
    let with_role = BTreeSet::from_iter(source_roles.iter().map(|it| stand_in(it)));
    let mut doubtful = owners(replica).await?;
    doubtful.retain(|it| it == REPLAY_ROLE || !claimants.is_empty() && !with_role.contains(it));
    if doubtful.is_empty() {
        return Ok(Vec::new());
    }
    let misplaced = owned_objects(replica, Some(&doubtful)).await?;
    let on_source = owned_objects(source, None).await?;
    Ok(transfer_sql(&owner_changes(
        &misplaced, &on_source, claimants,
    )))
}

/// Lists the objects of the replica on which stand-ins may need privileges: all, or those with the given names. The replica's
/// own tables are never listed.
pub(super) async fn securables(
    replica: &mut Connection,
    names: Option<&[&str]>,
) -> Result<Vec<Securable>, PgError> {
    let filter = match names {
        Some(_) => "name = ANY ($3::name[])",
        None => "$3::name[] = '{}'",
    };
    let is_shared = is_shared_schema_sql();
    let sql = format!(
        "SELECT kind, {IDENTITY} AS identity, (pg_identify_object(classid, objid, 0)).identity AS sql_name, \
          pg_get_userbyid(owner_id) AS owner, privileges, coalesce(roles, '{{}}') AS roles, coalesce(held, '{{}}') AS held \
         FROM (\n{SECURABLES}\n) s, LATERAL (\
          SELECT array_agg(pg_get_userbyid(grantee)::text), array_agg(privilege_type) FROM aclexplode(nullif(acl, '{{}}')) \
          WHERE grantee <> owner_id AND grantee IN ({STAND_INS}) AND privilege_type = ANY (privileges)) g (roles, held) \
         WHERE {filter} AND pg_has_role(owner_id, 'USAGE') AND (kind = 'DATABASE' \
          OR kind = 'SCHEMA' AND EXISTS (SELECT FROM pg_namespace n WHERE n.oid = s.objid AND {is_shared}) \
          OR (owner_id IN ({STAND_INS}) OR pg_get_userbyid(owner_id) = $2::name OR is_common) AND CASE kind \
           WHEN 'LANGUAGE' THEN NOT has_language_privilege('public', objid, 'USAGE') \
           WHEN 'ROUTINE' THEN NOT has_function_privilege('public', objid, 'EXECUTE') \
           WHEN 'TYPE' THEN NOT has_type_privilege('public', objid, 'USAGE') ELSE true END)"
    );
    let names = names.unwrap_or_default();
    let rows = replica
        .query(&sql, &[&NAME_PATTERN, &REPLAY_ROLE, &names])
        .await?;
    let objects = rows.iter().map(|row| {
        let roles: Vec<String> = row.get("roles")?;
        // The name of a concurrently dropped object is NULL.
        let (Some(identity), Some(sql_name)) = (row.get("identity")?, row.get("sql_name")?) else {
            return Ok(None);
        };
        Ok(Some(Securable {
            kind: row.get("kind")?,
            identity,
            sql_name,
            owner: row.get("owner")?,
            privileges: row.get("privileges")?,
            grants: roles
                .into_iter()
                .zip(row.get::<Vec<String>>("held")?)
                .collect(),
        }))
    });
    objects.filter_map(Result::transpose).collect()
}

/// The owners and privileges on the source for some of the replica's objects.
#[derive(Default)]
struct SourcePrivileges {
    /// Each object's owner, by the object's kind and identity.
    owners: HashMap<(String, String), String>,
    /// The privileges that stand-ins get.
    wanted: Vec<Privilege>,
}

async fn source_privileges(
    source: &mut Connection,
    objects: &[Securable],
    roles: &[&str],
) -> Result<SourcePrivileges, PgError> {
    // A row without a privilege names the object's owner.
    let sql = format!(
        "WITH subjects AS MATERIALIZED (SELECT * FROM (\n{SECURABLES}\n) s \
          WHERE (kind, replace({IDENTITY}, '\"', '')) IN (SELECT * FROM unnest($1::text[], $2::text[]))), \
         holders AS (SELECT oid AS role_id FROM pg_roles WHERE rolname = ANY ($3::name[])) \
         SELECT * FROM ((\n{PRIVILEGES}\n) \
          UNION ALL SELECT pg_get_userbyid(owner_id), kind, name, NULL, {IDENTITY} FROM subjects) p WHERE identity IS NOT NULL"
    );
    // Each major version quotes its own keywords.
    let keys = objects
        .iter()
        .map(|it| (it.kind.as_str(), it.identity.replace('"', "")));
    let (kinds, identities): (Vec<_>, Vec<_>) = keys.unzip();
    let mut found = SourcePrivileges::default();
    for row in source.query(&sql, &[&kinds, &identities, &roles]).await? {
        let role: String = row.get("role")?;
        let (kind, identity): (String, String) = (row.get("kind")?, row.get("identity")?);
        match row.get("privilege")? {
            Some(privilege) => found.wanted.push(Privilege {
                role: stand_in(&role),
                kind,
                name: row.get("name")?,
                identity,
                privilege,
            }),
            None => drop(found.owners.insert((kind, unquoted(&identity)), role)),
        }
    }
    Ok(found)
}

/// Returns the statements that give stand-ins the privileges that their roles now have on the source.
///
/// Only the stand-ins that own an object or are in `authors` can run code. The others lose their
/// privileges, and are dropped once their role no longer exists on the source.
pub(super) async fn align_privileges_sql(
    source: &mut Connection,
    replica: &mut Connection,
    source_roles: Vec<String>,
    authors: &[String],
) -> Result<Vec<String>, PgError> {
    let active = owners(replica).await?.into_iter().chain(authors.to_vec());
    let roles = Roles::new(source_roles, active);
    let objects = securables(replica, None).await?;
    let SourcePrivileges { owners, wanted } =
        source_privileges(source, &objects, &roles.holders()).await?;
    let may_revoke = |object: &Securable, grantee: &str| {
        let owner = owners.get(&(object.kind.clone(), unquoted(&object.identity)));
        roles.may_revoke(object, grantee, owner.map(String::as_str))
    };
    let mut statements = vec![prepare_sql(&Setup {
        roles: authors.to_vec(),
        ..Setup::default()
    })];
    statements.push(mark_superusers_sql(source, &roles.holders()).await?);
    statements.extend(privilege_changes(&objects, &wanted, may_revoke));
    let sql = format!(
        "SELECT rolname FROM pg_roles r WHERE oid IN ({STAND_INS}) AND pg_has_role(oid, 'USAGE')"
    );
    let mut retired: Vec<String> = replica.query_column(&sql, &[&NAME_PATTERN]).await?;
    retired.retain(|it| roles.is_retired(it));
    statements.extend(retired.iter().map(|it| drop_if_unused_sql(it)));
    Ok(statements)
}

/// Returns a statement that marks the stand-ins of those `roles` that are superusers on the source. A mark is never removed,
/// because another database of the server may need it.
async fn mark_superusers_sql(source: &mut Connection, roles: &[&str]) -> Result<String, PgError> {
    let sql = "SELECT rolname FROM pg_roles WHERE rolsuper AND rolname = ANY ($1::name[])";
    let superusers: Vec<String> = source.query_column(sql, &[&roles]).await?;
    let names = Vec::from_iter(superusers.iter().map(|it| quote_literal(&stand_in(it))));
    let (names, comment) = (names.join(", "), quote_literal(SUPERUSER_COMMENT));
    let block = format!(
        "DECLARE unmarked text; BEGIN FOR unmarked IN SELECT rolname FROM pg_roles WHERE rolname = ANY (ARRAY[{names}]::name[]) \
         AND shobj_description(oid, 'pg_authid') IS DISTINCT FROM {comment} \
         LOOP EXECUTE format('COMMENT ON ROLE %I IS %L', unmarked, {comment}); END LOOP; END"
    );
    Ok(format!("DO {}", quote_literal(&block)))
}

/// Returns a statement that drops a role unless it is still in use, for example in another database of the server.
fn drop_if_unused_sql(role: &str) -> String {
    let block = format!(
        "BEGIN IF NOT EXISTS (SELECT FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = to_regrole({})) \
         THEN DROP ROLE IF EXISTS {}; END IF; EXCEPTION WHEN dependent_objects_still_exist THEN NULL; END",
        quote_literal(&quote_ident(role)),
        quote_ident(role)
    );
    format!("DO {}", quote_literal(&block))
}
