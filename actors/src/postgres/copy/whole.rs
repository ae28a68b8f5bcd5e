//! Extra steps for a replica with the whole schema: all relations and extensions, roles, and
//! materialized views.

use pgcapture_engine::{codes::initial_copy as codes, dump::TableName, tables::coverage::sql_name};

use super::{CopyError, Plan, Refreshes, Scope};
use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{Row, first_column, first_flag, flag, owned},
};

/// Maximum number of names in one message.
const REPORTED_MAX: usize = 20;

/// Selects every relation except indexes, with whether it is a sequence and whether it belongs to
/// an extension.
const RELATIONS: &str = "SELECT nspname, relname, relkind = 'S', EXISTS (SELECT FROM pg_depend \
     WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e') \
     FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid >= 16384 \
     AND relkind NOT IN ('i', 'I', 't') AND relpersistence <> 't' AND nspname <> 'pgcapture'";

const EXTENSIONS: &str = "SELECT extname FROM pg_extension WHERE extname <> 'pgcapture'";

/// Selects the roles that the schema refers to, and whether each owns an object. PostgreSQL records
/// no dependencies on the bootstrap superuser, so its objects are looked up directly.
const ROLES: &str = "SELECT pg_get_userbyid(role), bool_or(owns) FROM (\
     SELECT refobjid, deptype = 'o' FROM pg_shdepend, pg_identify_object(classid, objid, 0) o \
     WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
     AND refclassid = 'pg_authid'::regclass \
     AND o.type NOT IN ('publication', 'subscription', 'large object', 'extension') \
     AND coalesce(o.schema, o.name, '') !~ '^(pgcapture$|pg_temp)' AND o.identity !~ '^\"?!?pgcapture_' \
     UNION ALL SELECT owner, true FROM (SELECT tableoid, oid, relowner, relnamespace FROM pg_class \
       WHERE relkind IN ('r', 'p', 'v', 'm', 'S') \
       UNION ALL SELECT tableoid, oid, proowner, pronamespace FROM pg_proc \
       UNION ALL SELECT tableoid, oid, typowner, typnamespace FROM pg_type WHERE typtype IN ('d', 'e') \
       UNION ALL SELECT tableoid, oid, nspowner, oid FROM pg_namespace) o (catalog, id, owner, schema) \
     WHERE owner = 10 AND id >= 16384 AND schema::regnamespace::text !~ '^(pgcapture$|pg_)' \
     AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'e')\
     ) named (role, owns) GROUP BY 1 ORDER BY 1";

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
    let usable = first_column(&replica.query(usable).await?);
    let mut tablespaces = first_column(&source.query(TABLESPACES).await?);
    tablespaces.retain(|name| !usable.contains(name));
    let mut label_providers = Vec::new();
    let providers = "SELECT DISTINCT provider FROM pg_seclabel ORDER BY 1";
    for provider in first_column(&source.query(providers).await?) {
        // No catalog lists the providers, so probe with a role that cannot exist. The server checks
        // the provider before the object.
        let probe = format!(
            "SECURITY LABEL FOR {} ON ROLE pg_no_such_role IS NULL",
            quote_literal(&provider)
        );
        match replica.query(&probe).await {
            Err(error) if error.has_sqlstate("22023") => label_providers.push(provider),
            Ok(_) | Err(PgError::Server(_)) => {}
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
        let mut plan = Self::read(source, &scope.publication, &scope.tables).await?;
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
        for row in source.query(RELATIONS).await? {
            let name = TableName {
                schema: owned(&row, 0),
                table: owned(&row, 1),
            };
            if flag(&row, 2) {
                self.sequences.push(sql_name(&name));
            }
            if !flag(&row, 3) && !self.needed.relations.contains(&name) {
                self.created.push(name);
            }
        }
        let extensions = source.query(EXTENSIONS).await?;
        self.extensions = first_column(&extensions);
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
        let rows = source.query(PUBLIC_SCHEMA).await;
        let rows = rows.map_err(CopyError::on_source("read the grants of schema public"))?;
        Ok(first_column(&rows).concat())
    }

    /// Returns the statements that refresh the replica's materialized views.
    pub(crate) async fn views_sql(&self, source: &mut Connection) -> Result<String, CopyError> {
        if !self.is_whole {
            return Ok(String::new());
        }
        let views = Refreshes::read(source).await;
        let views = views.map_err(CopyError::on_source("list materialized views"))?;
        let readable = views.views.iter().filter(|view| view.reads_populated);
        let statements: String = readable.map(|view| views.statement(view)).collect();
        Ok(format!("RESET row_security; {statements}"))
    }
}

/// Returns the problems that prevent creating the whole schema on the replica.
pub(super) async fn obstacles(
    source: &mut Connection,
    replica: &mut Connection,
    plan: &Plan,
) -> Result<Vec<CopyError>, CopyError> {
    if !plan.is_whole {
        return Ok(Vec::new());
    }
    let roles = source
        .query(ROLES)
        .await
        .map_err(CopyError::on_source("list the roles that the schema uses"))?;
    let ask: String = roles.iter().map(role_sql).collect();
    let roles = replica
        .query(&ask)
        .await
        .map_err(CopyError::on_target("look up roles"))?;
    let keys = source
        .query(&uncaptured_foreign_keys_sql(plan))
        .await
        .map_err(CopyError::on_source("list the foreign keys"))?;
    let closed = unwritable_tables(source, replica, plan).await?;
    let marked = |at| {
        roles
            .iter()
            .filter(|row| flag(row, at))
            .map(|row| owned(row, 0))
            .collect()
    };
    let found: [(_, _, Vec<String>); 5] = [
        (
            &codes::NOT_WRITABLE,
            "the replica's role must be a superuser or a member of pg_write_all_data, because the owner has revoked \
             its own INSERT or DELETE on",
            closed,
        ),
        (
            &codes::ROLE_MISSING,
            "the replica's server has no role",
            marked(1),
        ),
        (
            &codes::NOT_WRITABLE,
            "the replica's role must be a superuser, or a member of",
            marked(2),
        ),
        (
            &codes::SCHEMA_UNREADABLE,
            "to copy the whole schema, the source's role needs SELECT on",
            plan.unreadable.clone(),
        ),
        (
            &codes::REFERS_TO_UNCAPTURED,
            "foreign keys reference tables that are not captured:",
            first_column(&keys),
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
    Ok(errors.collect())
}

/// Returns the copied tables that the replica's role could not write to once they have the source's
/// grants.
async fn unwritable_tables(
    source: &mut Connection,
    replica: &mut Connection,
    plan: &Plan,
) -> Result<Vec<String>, CopyError> {
    let may_write = replica
        .query("SELECT pg_has_role('pg_write_all_data', 'USAGE')")
        .await;
    if first_flag(
        &may_write.map_err(CopyError::on_target("check the role's privileges"))?,
        0,
    ) {
        return Ok(Vec::new());
    }
    let copied = Vec::from_iter(plan.tables.iter().map(|table| table.oid.to_string()));
    let sql = format!(
        "SELECT oid::regclass FROM pg_class WHERE oid = ANY ('{{{}}}'::oid[]) \
         AND NOT (has_table_privilege(relowner, oid, 'INSERT') AND has_table_privilege(relowner, oid, 'DELETE')) ORDER BY 1",
        copied.join(",")
    );
    let closed = source.query(&sql).await;
    Ok(first_column(
        &closed.map_err(CopyError::on_source("read the table grants"))?,
    ))
}

/// Returns the statements that give roles the create privileges that they have on the source's
/// database but lack on the replica's.
pub(super) async fn missing_database_privileges(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<Vec<String>, PgError> {
    let creators = "SELECT rolname, r.oid = datdba FROM pg_database d, pg_roles r \
         WHERE datname = current_database() AND NOT rolsuper AND (r.oid = datdba \
          OR r.oid IN (SELECT grantee FROM aclexplode(datacl) WHERE privilege_type = 'CREATE')) ORDER BY 1";
    let mut statements = Vec::new();
    for creator in source.query(creators).await? {
        let (statement, has_it) = match flag(&creator, 1) {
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
            "SELECT format('{statement}', datname, name) FROM pg_database d, (VALUES ({})) v (name) \
             LEFT JOIN pg_roles r ON rolname = name WHERE datname = current_database() AND {has_it} IS NOT TRUE",
            quote_literal(&owned(&creator, 0))
        );
        statements.extend(first_column(&replica.query(&sql).await?));
    }
    Ok(statements)
}

/// Returns a query that checks whether a role is missing, and whether it owns objects that we are
/// not allowed to transfer to it.
fn role_sql(role: &Row) -> String {
    format!(
        "SELECT quote_ident(name), oid IS NULL, {} AND NOT pg_has_role(oid, 'MEMBER') \
         FROM (VALUES ({})) v (name) LEFT JOIN pg_roles ON rolname = name;",
        flag(role, 1),
        quote_literal(&owned(role, 0))
    )
}

fn uncaptured_foreign_keys_sql(plan: &Plan) -> String {
    let copied: Vec<_> = plan
        .tables
        .iter()
        .map(|table| table.oid.to_string())
        .collect();
    format!(
        "WITH copied AS (SELECT unnest('{{{}}}'::oid[])) \
         SELECT DISTINCT format('%s to %s', conrelid::regclass, confrelid::regclass) FROM pg_constraint \
         JOIN pg_class c ON c.oid = confrelid WHERE contype = 'f' AND convalidated AND relkind = 'r' \
         AND conrelid IN (TABLE copied) AND confrelid NOT IN (TABLE copied) ORDER BY 1",
        copied.join(",")
    )
}
