//! Extra steps for a replica with the whole schema: all relations and extensions, roles, and
//! materialized views.

use pgcapture_engine::{
    apply::superusers::{Copied, Promotions},
    codes::initial_copy as codes,
    dump::TableName,
    excerpt::short_list,
    tables::coverage::sql_name,
};

use super::{
    CopyError, Plan, Refreshes, Scope, code_entries::entries_sql, locale::adopt_monetary_locale,
    superuser_code,
};
use crate::postgres::{
    Connection, PgError, ownership::untrusted_namesakes, quote_literal, superusers,
};

/// Maximum number of names in one message.
const REPORTED_MAX: usize = 20;

/// Selects every relation except indexes, with whether it is a sequence and whether it belongs to
/// an extension.
const RELATIONS: &str = "SELECT nspname AS schema, relname AS name, relkind = 'S' AS is_sequence, \
     EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e') AS is_in_extension \
     FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid >= 16384 \
     AND relkind NOT IN ('i', 'I', 't') AND relpersistence <> 't' AND nspname <> 'pgcapture'";

const EXTENSIONS: &str = "SELECT extname FROM pg_extension WHERE extname <> 'pgcapture'";

/// The beginning of the error that lists the owners of which the replica's role is not a member. Callers match this text,
/// because the error shares its released code with other causes.
pub const LACKS_MEMBERSHIP: &str = "the replica's role must be a superuser, or a member of";

const EXTENSION_SCHEMAS: &str =
    "SELECT nspname FROM pg_namespace WHERE oid IN (SELECT extnamespace FROM pg_extension)";

/// Selects the roles that the schema refers to, and whether each owns an object. PostgreSQL records
/// no dependencies on the bootstrap superuser, so its objects are looked up directly. Its schemas for extensions
/// may exist on the replica already.
const ROLES: &str = "SELECT pg_get_userbyid(role) AS name, bool_or(owns) AS owns FROM (\
     SELECT refobjid, deptype = 'o' FROM pg_shdepend, pg_identify_object(classid, objid, 0) o \
     WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
     AND refclassid = 'pg_authid'::regclass \
     AND o.type NOT IN ('publication', 'subscription', 'large object', 'extension') \
     AND coalesce(o.schema, o.name, '') !~ '^(pgcapture$|pg_temp)' AND o.identity !~ '^\"?!?pgcapture_' \
     UNION ALL SELECT owner, true FROM (SELECT tableoid, oid, relowner, relnamespace FROM pg_class \
       WHERE relkind IN ('r', 'p', 'v', 'm', 'S') \
       UNION ALL SELECT tableoid, oid, proowner, pronamespace FROM pg_proc \
       UNION ALL SELECT tableoid, oid, typowner, typnamespace FROM pg_type WHERE typtype IN ('d', 'e') \
       UNION ALL SELECT tableoid, oid, nspowner, oid FROM pg_namespace \
        WHERE oid NOT IN (SELECT extnamespace FROM pg_extension)) o (catalog, id, owner, schema) \
     WHERE owner = 10 AND id >= 16384 AND schema::regnamespace::text !~ '^(pgcapture$|pg_)' \
     AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'e')\
     ) named (role, owns) GROUP BY 1 ORDER BY 1";

/// Checks whether each role in `$1` is missing, and whether it owns objects (`$2`) that we are not
/// allowed to transfer to it. From PostgreSQL 16 on, a role's creator is a member without that privilege.
const ROLE_CHECKS: &str = "SELECT quote_ident(name) AS name, oid IS NULL AS is_missing, \
     (owns AND NOT pg_has_role(oid, CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)) \
     IS TRUE AS lacks_membership \
     FROM unnest($1, $2) WITH ORDINALITY v (name, owns, place) LEFT JOIN pg_roles ON rolname = name ORDER BY place";

/// Selects the foreign keys from the tables in `$1` to other tables.
const UNCAPTURED_FOREIGN_KEYS: &str = "WITH copied AS (SELECT unnest($1)) \
     SELECT DISTINCT format('%s to %s', conrelid::regclass, confrelid::regclass) FROM pg_constraint \
     JOIN pg_class c ON c.oid = confrelid WHERE contype = 'f' AND convalidated AND relkind = 'r' \
     AND conrelid IN (TABLE copied) AND confrelid NOT IN (TABLE copied) ORDER BY 1";

/// Selects the tables in `$1` whose owner may not insert or delete.
const UNWRITABLE_TABLES: &str = "SELECT oid::regclass::text AS name FROM pg_class WHERE oid = ANY ($1) \
     AND NOT (has_table_privilege(relowner, oid, 'INSERT') AND has_table_privilege(relowner, oid, 'DELETE')) ORDER BY oid";

const OWNS_EXTENSIONS: &str = "SELECT NOT EXISTS (SELECT FROM pg_extension WHERE oid >= 16384 AND NOT pg_has_role(extowner, 'USAGE'))";

const PUBLIC_SCHEMA: &str = include_str!("public_schema.sql");

const TABLESPACES: &str = "SELECT spcname FROM pg_tablespace \
     WHERE oid IN (SELECT reltablespace FROM pg_class WHERE relpersistence <> 't' AND NOT relisshared) ORDER BY 1";

/// Features of a server that the source's schema uses and the replica lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unsupported {
    /// Tablespaces that are missing, or in which the role may not create objects.
    pub tablespaces: Vec<String>,
    /// Security label providers that are not loaded.
    pub label_providers: Vec<String>,
}

/// Finds the features that the replica's server lacks, without changing anything. `replica` must
/// not be in a transaction.
pub async fn unsupported(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<Unsupported, PgError> {
    let usable = "SELECT spcname FROM pg_tablespace WHERE has_tablespace_privilege(oid, 'CREATE') OR oid < 16384";
    let usable: Vec<String> = replica.query_column(usable, &[]).await?;
    let mut tablespaces: Vec<String> = source.query_column(TABLESPACES, &[]).await?;
    tablespaces.retain(|name| !usable.contains(name));
    let mut label_providers = Vec::new();
    let providers = "SELECT DISTINCT provider FROM pg_seclabel ORDER BY 1";
    for provider in source.query_column::<String>(providers, &[]).await? {
        // No catalog lists the providers, so probe with a role that cannot exist. The server checks
        // the provider before the object.
        let probe = format!(
            "SECURITY LABEL FOR {} ON ROLE pg_no_such_role IS NULL",
            quote_literal(&provider)
        );
        match replica.batch_execute(&probe).await {
            Err(error) if error.has_sqlstate("22023") => label_providers.push(provider),
            Ok(()) | Err(PgError::Server(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Unsupported {
        tablespaces,
        label_providers,
    })
}

impl Plan {
    /// Plans the copy for `scope`, in the connection's current transaction.
    pub async fn of(source: &mut Connection, scope: &Scope) -> Result<Self, CopyError> {
        let mut plan = Self::read(source, scope).await?;
        if scope.is_whole {
            plan.widen(source)
                .await
                .map_err(CopyError::on_source("list the schema"))?;
        }
        Ok(plan)
    }

    async fn widen(&mut self, source: &mut Connection) -> Result<(), PgError> {
        self.is_whole = true;
        self.sequences.clear();
        for row in source.query(RELATIONS, &[]).await? {
            let name = TableName {
                schema: row.get("schema")?,
                table: row.get("name")?,
            };
            if row.get::<bool>("is_sequence")? {
                self.sequences.push(sql_name(&name));
            }
            if row.get::<bool>("is_in_extension")? {
                // An extension's relation may already exist on the replica, unless rows are copied into it.
                if self.tables.iter().all(|it| it.name != name) {
                    self.created.retain(|it| *it != name);
                }
            } else if !self.needed.relations.contains(&name) {
                self.created.push(name);
            }
        }
        self.extensions = source.query_column(EXTENSIONS, &[]).await?;
        Ok(())
    }

    /// Records the features that the replica lacks, and prepares its session for the restore. `replica`
    /// must not be in a transaction.
    pub(super) async fn adapt(
        &mut self,
        source: &mut Connection,
        replica: &mut Connection,
    ) -> Result<(), CopyError> {
        adopt_monetary_locale(source, replica).await?;
        if self.is_whole {
            let missing = unsupported(source, replica).await;
            let missing = missing.map_err(CopyError::on_target(
                "look for tablespaces and label providers",
            ))?;
            self.has_labels = missing.label_providers.is_empty();
            self.missing_tablespaces = missing.tablespaces;
            let owns_extensions = replica.query_value(OWNS_EXTENSIONS, &[]).await;
            self.has_extension_comments =
                owns_extensions.map_err(CopyError::on_target("list the extensions"))?;
            let lacks_superuser = replica
                .query_value("SELECT NOT current_setting('is_superuser')::boolean", &[])
                .await;
            self.lacks_superuser =
                lacks_superuser.map_err(CopyError::on_target("check the role's privileges"))?;
            if self.lacks_superuser {
                let schemas = source.query_column(EXTENSION_SCHEMAS, &[]).await;
                self.optional_schemas =
                    schemas.map_err(CopyError::on_source("list the extensions"))?;
            }
        }
        Ok(())
    }

    /// Returns the statement that makes the replica's `public` schema match the source's.
    pub(crate) async fn public_schema_sql(
        &self,
        source: &mut Connection,
    ) -> Result<String, CopyError> {
        if !self.is_whole {
            return Ok(String::new());
        }
        let statement = source.query_value(PUBLIC_SCHEMA, &[]).await;
        statement.map_err(CopyError::on_source("read the grants of schema public"))
    }

    /// Returns the statements that refresh the replica's materialized views.
    pub(crate) async fn views_sql(&self, source: &mut Connection) -> Result<String, CopyError> {
        if !self.is_whole {
            return Ok(String::new());
        }
        let views = Refreshes::read(source).await;
        let views = views.map_err(CopyError::on_source("list materialized views"))?;
        Ok(format!("RESET row_security; {}", views.first_refresh_sql()))
    }
}

#[derive(Debug, Default)]
pub(super) struct Obstacles {
    /// The problems that prevent creating the schema on the replica.
    pub(super) errors: Vec<CopyError>,
    /// Names the roles whose DDL the replica would reject, because they are superusers only there.
    pub(super) promoted_authors: Option<String>,
}

pub(super) async fn obstacles(
    source: &mut Connection,
    replica: &mut Connection,
    plan: &Plan,
) -> Result<Obstacles, CopyError> {
    let namesakes = untrusted_namesakes(source, replica, &plan.extensions).await;
    let namesakes = namesakes.map_err(CopyError::on_target("check the extensions' objects"))?;
    if !namesakes.is_empty() {
        let names = short_list(&namesakes, REPORTED_MAX, ", ");
        let text = format!(
            "an untrusted role owns objects on the replica that belong to the source's extensions: {names}; \
             review them, and make a superuser the owner of those that are the extensions' own"
        );
        return Ok(Obstacles {
            errors: vec![CopyError::check(&codes::NOT_EMPTY, text)],
            promoted_authors: None,
        });
    }
    match plan.is_whole {
        true => whole_schema_obstacles(source, replica, plan).await,
        false => Ok(Obstacles::default()),
    }
}

async fn whole_schema_obstacles(
    source: &mut Connection,
    replica: &mut Connection,
    plan: &Plan,
) -> Result<Obstacles, CopyError> {
    let roles = used_roles(source).await;
    let roles = roles.map_err(CopyError::on_source("list the roles that the schema uses"))?;
    let roles = check_roles(replica, &roles).await;
    let roles = roles.map_err(CopyError::on_target("look up roles"))?;
    let copied: Vec<u32> = plan.tables.iter().map(|table| table.oid).collect();
    let keys: Vec<String> = source
        .query_column(UNCAPTURED_FOREIGN_KEYS, &[&copied])
        .await
        .map_err(CopyError::on_source("list the foreign keys"))?;
    let closed = unwritable_tables(source, replica, &copied).await?;
    let unguarded = unguarded_objects(source, replica).await?;
    let found: [(_, _, Vec<String>); 6] = [
        (
            &codes::NOT_WRITABLE,
            "the replica's role must be a superuser or a member of pg_write_all_data, because the owner has revoked \
             its own INSERT or DELETE on",
            closed,
        ),
        (
            &codes::ROLE_MISSING,
            "the replica's server has no role",
            roles.missing,
        ),
        (
            &codes::NOT_WRITABLE,
            LACKS_MEMBERSHIP,
            roles.without_membership,
        ),
        (
            &codes::SCHEMA_UNREADABLE,
            "to copy the whole schema, the source's role needs SELECT on",
            plan.unreadable.clone(),
        ),
        (
            &codes::REFERS_TO_UNCAPTURED,
            "foreign keys reference tables that are not captured:",
            keys,
        ),
        (
            &codes::SUPERUSER_CODE,
            "a superuser owns objects that evaluate the code of other roles:",
            unguarded,
        ),
    ];
    let found = found.into_iter().filter(|(_, _, names)| !names.is_empty());
    let errors = found.map(|(error_code, text, mut names)| {
        let more = if names.len() > REPORTED_MAX {
            " and more"
        } else {
            ""
        };
        names.truncate(REPORTED_MAX);
        CopyError::check(error_code, format!("{text} {}{more}", names.join(", ")))
    });
    let Promotions { error, warning } = promotions(source, replica).await?;
    let promoted = error.map(|text| CopyError::check(&codes::PROMOTED_ROLE, text));
    Ok(Obstacles {
        errors: promoted.into_iter().chain(errors).collect(),
        promoted_authors: warning,
    })
}

async fn promotions(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<Promotions, CopyError> {
    let copied = Copied {
        objects: true,
        memberships: false,
    };
    let found = superusers::promotions(source, replica, copied, "the replica").await;
    found.map_err(CopyError::on_target("compare the superusers"))
}

/// Describes the objects whose copy would run another role's code as a superuser.
async fn unguarded_objects(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<Vec<String>, CopyError> {
    let superusers = superuser_code::superusers(replica).await;
    let superusers = superusers.map_err(CopyError::on_target("look up roles"))?;
    let failed = || CopyError::on_source("look for code in the schema");
    let restored = superuser_code::find(source, &entries_sql(), &superusers).await;
    let refreshed = superuser_code::in_refreshes(source, "relispopulated", &superusers);
    let mut objects = restored.map_err(failed())?;
    objects.extend(refreshed.await.map_err(failed())?);
    objects.sort();
    objects.dedup();
    Ok(objects)
}

/// Returns the roles that the schema refers to, and whether each owns an object.
async fn used_roles(source: &mut Connection) -> Result<Vec<(String, bool)>, PgError> {
    let rows = source.query(ROLES, &[]).await?;
    rows.iter()
        .map(|row| Ok((row.get("name")?, row.get("owns")?)))
        .collect()
}

/// Returns the quoted names of the source's owners that exist on the replica, and whose objects its role cannot restore.
pub async fn owners_without_membership(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<Vec<String>, PgError> {
    let roles = used_roles(source).await?;
    Ok(check_roles(replica, &roles).await?.without_membership)
}

/// The quoted names of the source's roles that prevent a copy.
#[derive(Default)]
struct RoleProblems {
    missing: Vec<String>,
    /// Owners of which the replica's role is not a member.
    without_membership: Vec<String>,
}

async fn check_roles(
    replica: &mut Connection,
    roles: &[(String, bool)],
) -> Result<RoleProblems, PgError> {
    let (names, owns): (Vec<String>, Vec<bool>) = roles.iter().cloned().unzip();
    let mut problems = RoleProblems::default();
    for row in replica.query(ROLE_CHECKS, &[&names, &owns]).await? {
        if row.get::<bool>("is_missing")? {
            problems.missing.push(row.get("name")?);
        }
        if row.get::<bool>("lacks_membership")? {
            problems.without_membership.push(row.get("name")?);
        }
    }
    Ok(problems)
}

/// Returns the copied tables that the replica's role could not write to once they have the source's
/// grants.
async fn unwritable_tables(
    source: &mut Connection,
    replica: &mut Connection,
    copied: &[u32],
) -> Result<Vec<String>, CopyError> {
    let may_write: bool = replica
        .query_value("SELECT pg_has_role('pg_write_all_data', 'USAGE')", &[])
        .await
        .map_err(CopyError::on_target("check the role's privileges"))?;
    if may_write {
        return Ok(Vec::new());
    }
    let closed = source.query_column(UNWRITABLE_TABLES, &[&copied]).await;
    closed.map_err(CopyError::on_source("read the table grants"))
}

/// Returns the statements that give roles the create privileges that they have on the source's
/// database but lack on the replica's.
pub(super) async fn privilege_corrections(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<Vec<String>, PgError> {
    let creators = "SELECT rolname AS name, r.oid = datdba AS is_owner FROM pg_database d, pg_roles r \
         WHERE datname = current_database() AND NOT rolsuper AND (r.oid = datdba \
          OR r.oid IN (SELECT grantee FROM aclexplode(datacl) WHERE privilege_type = 'CREATE')) ORDER BY 1";
    let mut demoted = superusers::read(replica).await?;
    demoted.retain(|it| !it.is_required && !it.is_trusted());
    let mut statements = Vec::new();
    for creator in source.query(creators, &[]).await? {
        let (statement, has_it) = match creator.get::<bool>("is_owner")? {
            true => (
                "ALTER DATABASE %I OWNER TO %I;",
                "pg_has_role(r.oid, datdba, 'USAGE')",
            ),
            false => (
                "GRANT CREATE ON DATABASE %I TO %I;",
                "has_database_privilege(r.oid, d.oid, 'CREATE')",
            ),
        };
        let sql = format!(
            "SELECT format('{statement}', datname, name) FROM pg_database d, (VALUES ($1)) v (name) \
             LEFT JOIN pg_roles r ON rolname = name WHERE datname = current_database() AND ({has_it} IS NOT TRUE OR $2)"
        );
        let name: String = creator.get("name")?;
        // Until it is demoted, a superuser appears to have every privilege.
        let is_demoted = demoted.iter().any(|it| it.name == name);
        statements.extend(
            replica
                .query_column::<String>(&sql, &[&name, &is_demoted])
                .await?,
        );
    }
    Ok(statements)
}
