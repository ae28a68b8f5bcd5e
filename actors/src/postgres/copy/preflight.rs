//! Preflight checks for the initial copy. They change nothing on the source or the replica.

use pgcapture_engine::{
    apply::upgrade::listed,
    codes::{
        ErrorCode, apply as apply_codes, dump_source, initial_copy as codes, source as source_codes,
    },
    tables::coverage::sql_name,
};

use super::{CopyError, Plan, Programs, Scope, encoding, source_checks, target, whole};
use crate::postgres::{
    Config, Connection, PgError, Replication,
    apply::position::{self, PositionError},
    catalog::{ServerInfo, server_info},
    ownership::{check_owners, untrusted_writers},
    stand_ins,
};

/// Checks the `CREATE` privilege on the database and on those schemas in `$1` that exist. `public`
/// is always checked, because most copied objects go there.
const CREATE_PRIVILEGES: &str = "SELECT 'the database' AS object, \
     has_database_privilege(current_database(), 'CREATE') IS TRUE AS may_create \
     UNION ALL SELECT 'schema ' || nspname, has_schema_privilege(oid, 'CREATE') IS TRUE \
     FROM pg_namespace WHERE nspname = ANY ($1::name[] || 'public'::name)";

const UNAVAILABLE_EXTENSIONS: &str =
    "SELECT name FROM unnest($1) name WHERE name NOT IN (SELECT name FROM pg_available_extensions)";

const EXCLUSIVE_LOCKS: &str = "SELECT format('%s (%s)', c.oid::regclass, coalesce('process ' || pid, 'a prepared transaction')) \
     FROM pg_locks JOIN pg_class c ON c.oid = relation JOIN pg_database d ON d.oid = database \
     WHERE mode = 'AccessExclusiveLock' AND locktype = 'relation' AND datname = current_database() ORDER BY 1";

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The error code; `None` if the check passed.
    pub error_code: Option<&'static ErrorCode>,
    /// A description that names the affected objects.
    pub text: String,
    /// The copy can proceed despite this finding.
    pub is_warning: bool,
}

impl Finding {
    fn passed(text: impl Into<String>) -> Self {
        Self {
            error_code: None,
            text: text.into(),
            is_warning: false,
        }
    }

    fn failed(error_code: &'static ErrorCode, text: impl Into<String>) -> Self {
        Self {
            error_code: Some(error_code),
            text: text.into(),
            is_warning: false,
        }
    }

    fn warning(error_code: &'static ErrorCode, text: String) -> Self {
        Self {
            is_warning: true,
            ..Self::failed(error_code, text)
        }
    }
}

/// The properties that the source or the replica reports about itself.
struct Side {
    server: ServerInfo,
    database: String,
    encoding: String,
    locale: String,
}

impl Side {
    async fn read(connection: &mut Connection) -> Result<Self, PgError> {
        let server = server_info(connection).await?;
        let sql =
            "SELECT current_database() AS database, current_setting('server_encoding') AS encoding";
        let row = connection.query_one(sql, &[]).await?;
        Ok(Self {
            server,
            database: row.get("database")?,
            encoding: row.get("encoding")?,
            locale: connection.query_value(source_checks::LOCALE, &[]).await?,
        })
    }
}

/// Checks whether a publication's tables can be copied from one database to another.
///
/// # Errors
///
/// Fails if either database cannot be queried.
pub async fn preflight(
    source: &Config,
    replica: &Config,
    scope: &Scope,
) -> Result<Vec<Finding>, CopyError> {
    let on_source = Connection::connect(source, Replication::Off).await;
    let mut on_source = on_source.map_err(CopyError::on_source("connect"))?;
    let mut on_replica = target::connect(replica).await?;
    let from = Side::read(&mut on_source).await;
    let from = from.map_err(CopyError::on_source("read the server information"))?;
    let to = Side::read(&mut on_replica).await;
    let to = to.map_err(CopyError::on_target("read the server information"))?;
    let mut findings = compare(&from, &to);
    if findings.iter().any(|it| it.error_code.is_some()) {
        return Ok(findings);
    }
    findings.push(match Programs::find(from.server.version).await {
        Ok(programs) => Finding::passed(format!(
            "the schema is read by pg_dump {}",
            programs.major()
        )),
        Err(error) => Finding::failed(error.error_code(), error.to_string()),
    });
    let mut plan = read_plan(&mut on_source, scope).await?;
    findings.push(summarize_plan(&plan, &scope.publication));
    let omitted = plan.add_unused(&mut on_source, &mut on_replica).await?;
    if !omitted.is_empty() {
        let text = format!("not copied: {}", listed(&omitted));
        findings.push(Finding::warning(&codes::UNUSED_OMITTED, text));
    }
    let obstacles = whole::obstacles(&mut on_source, &mut on_replica, &plan).await?;
    for error in obstacles.errors {
        findings.push(Finding::failed(error.error_code(), error.to_string()));
    }
    for table in &plan.tables {
        let name = sql_name(&table.name);
        if plan.unreadable.contains(&name) {
            let text = format!("the source's role may not read {name}");
            findings.push(Finding::failed(&dump_source::NO_SELECT, text));
        }
    }
    let checked = check_source(&mut findings, &mut on_source, scope, &plan, &from, &to).await;
    checked.map_err(CopyError::on_source("inspect the tables"))?;
    if from.encoding != to.encoding {
        let tables = Vec::from_iter(plan.tables.iter().map(|table| table.oid));
        let found = encoding::dependents(&mut on_source, &tables, plan.is_whole).await;
        let found = found.map_err(CopyError::on_source(
            "find the objects that depend on the encoding",
        ))?;
        findings.extend(
            found
                .error()
                .map(|text| Finding::failed(&codes::ENCODING, text)),
        );
        findings.push(Finding::warning(
            &codes::OTHER_ENCODING,
            found.warning(&from.encoding),
        ));
    }
    findings.extend(
        obstacles
            .promoted_authors
            .map(|text| Finding::warning(&codes::PROMOTED_ROLE, text)),
    );
    if plan.is_whole {
        check_authors(&mut findings, &mut on_source, &mut on_replica).await?;
    }
    let judged = check_replica(&mut findings, &mut on_replica, &plan).await;
    judged.map_err(CopyError::on_target("inspect the database"))?;
    Ok(findings)
}

async fn check_source(
    findings: &mut Vec<Finding>,
    source: &mut Connection,
    scope: &Scope,
    plan: &Plan,
    from: &Side,
    to: &Side,
) -> Result<(), PgError> {
    let errors = source_checks::errors(source, plan).await?.into_iter();
    findings.extend(errors.map(|it| Finding::failed(it.error_code, it.text)));
    let mut warnings = source_checks::warnings(source, plan, &scope.publication).await?;
    if from.locale != to.locale {
        warnings.push(source_checks::other_locale(source, plan, &from.locale, &to.locale).await?);
    }
    findings.extend(
        warnings
            .into_iter()
            .map(|it| Finding::warning(it.error_code, it.text)),
    );
    Ok(())
}

/// Warns about roles that have create privileges on the source's database but lack them on the replica's.
async fn check_authors(
    findings: &mut Vec<Finding>,
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<(), CopyError> {
    let missing = whole::privilege_corrections(source, replica).await;
    let missing = missing.map_err(CopyError::on_target("compare the database privileges"))?;
    if !missing.is_empty() {
        let text = format!(
            "replayed DDL may fail until you run on the replica: {}",
            missing.join(" ")
        );
        findings.push(Finding::warning(&codes::DATABASE_PRIVILEGES, text));
    }
    Ok(())
}

/// Begins a read-only transaction and plans the copy. A lock timeout reports who holds the locks.
async fn read_plan(source: &mut Connection, scope: &Scope) -> Result<Plan, CopyError> {
    // Report a locked table before the default timeout of the command ends.
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL search_path = ''; \
                 SET LOCAL lock_timeout = '20s'";
    let started = source.batch_execute(begin).await;
    started.map_err(CopyError::on_source("inspect the tables"))?;
    let timeout = match Plan::of(source, scope).await {
        Err(CopyError::Source { source, .. }) if source.has_sqlstate("55P03") => source,
        result => return result,
    };
    let locks = async {
        source.batch_execute("ROLLBACK").await?;
        source.query_column::<String>(EXCLUSIVE_LOCKS, &[]).await
    };
    let locks = locks
        .await
        .map_err(CopyError::on_source("list the locks"))?;
    let doing = match locks.is_empty() {
        true => "inspect the tables".to_owned(),
        false => format!(
            "inspect the tables until these locks are released: {}",
            listed(&locks)
        ),
    };
    Err(CopyError::on_source(doing)(timeout))
}

fn compare(from: &Side, to: &Side) -> Vec<Finding> {
    let (source, replica) = (&from.server, &to.server);
    let is_one = source.system_identifier == replica.system_identifier;
    let mut findings = Vec::new();
    if is_one && from.database == to.database {
        let text = format!(
            "both URLs point to database \"{}\" on the same server",
            to.database
        );
        findings.push(Finding::failed(&codes::SAME_DATABASE, text));
    } else if replica.in_recovery {
        let text = "the replica's server is in recovery: a standby is read-only";
        findings.push(Finding::failed(&codes::NOT_WRITABLE, text));
    } else if from.encoding != to.encoding
        && (to.encoding != "UTF8" || from.encoding == "SQL_ASCII")
    {
        let text = format!(
            "the source has encoding {}, but the replica has {}",
            from.encoding, to.encoding
        );
        findings.push(Finding::failed(&codes::ENCODING, text));
    } else if source.slot_count >= source.slot_count_max {
        let text = format!(
            "all {} slots of the source are in use; the initial copy needs one briefly",
            source.slot_count
        );
        findings.push(Finding::failed(&source_codes::NO_FREE_SLOT, text));
    } else {
        let version = replica.version;
        findings.push(Finding::passed(format!(
            "PostgreSQL {}.{}, database \"{}\" in {}",
            version / 10_000,
            version % 10_000,
            to.database,
            to.encoding
        )));
    }
    findings
}

fn summarize_plan(plan: &Plan, publication: &str) -> Finding {
    if plan.tables.is_empty() && !plan.is_whole {
        let text = format!("publication {publication} contains none of the requested tables");
        return Finding::failed(&codes::NOTHING_TO_COPY, text);
    }
    let bytes: u64 = plan.tables.iter().map(|table| table.size.bytes).sum();
    let (count, mib) = (plan.tables.len(), bytes.div_ceil(1 << 20));
    Finding::passed(format!("{count} table(s) to copy, {mib} MiB"))
}

async fn check_replica(
    findings: &mut Vec<Finding>,
    replica: &mut Connection,
    plan: &Plan,
) -> Result<(), PgError> {
    check_owners(replica).await?;
    match position::lock(replica).await {
        Ok(()) => {}
        Err(PositionError::Postgres(error)) => return Err(error),
        Err(held) => findings.push(Finding::failed(held.error_code(), held.to_string())),
    }
    for row in replica.query(CREATE_PRIVILEGES, &[&plan.schemas]).await? {
        if !row.get::<bool>("may_create")? {
            let object: String = row.get("object")?;
            let text = format!("the replica's role may not create objects in {object}");
            findings.push(Finding::failed(&codes::NOT_WRITABLE, text));
        }
    }
    if let Err(error) = replica
        .batch_execute("SET session_replication_role = replica")
        .await
    {
        if !error.is_insufficient_privilege() {
            return Err(error);
        }
        let text = "the replica's role may not set session_replication_role";
        findings.push(Finding::failed(&apply_codes::NO_PRIVILEGE, text));
    }
    if !plan.is_whole {
        findings.extend(stand_in_warning(replica, &plan.schemas).await?);
        let found = untrusted_writers(replica, &plan.schemas).await?;
        if !found.is_empty() {
            findings.push(Finding::warning(&codes::OTHER_WRITERS, listed(&found)));
        }
    }
    let unavailable: Vec<String> = replica
        .query_column(UNAVAILABLE_EXTENSIONS, &[&plan.extensions])
        .await?;
    for name in unavailable {
        let text = format!("extension {name} is not available on the replica's server");
        findings.push(Finding::failed(&codes::EXTENSION_MISSING, text));
    }
    findings.push(match target::conflicting_relations(replica, plan).await? {
        Some(names) => Finding::failed(&codes::NOT_EMPTY, names),
        None => Finding::passed("no objects with these names exist yet"),
    });
    Ok(())
}

/// Warns if the replica cannot have stand-ins, or if they would get access to its own objects in `schemas`.
async fn stand_in_warning(
    replica: &mut Connection,
    schemas: &[String],
) -> Result<Option<Finding>, PgError> {
    if let Some(text) = stand_ins::obstacle(replica).await? {
        return Ok(Some(Finding::warning(&codes::NO_STAND_INS, text)));
    }
    let opened = stand_ins::private_schemas(replica, Some(schemas)).await?;
    let sql = "SELECT format('schema %I', nspname) FROM pg_namespace n WHERE nspname = ANY ($1::name[]) AND EXISTS (\
          SELECT FROM pg_depend WHERE refclassid = n.tableoid AND refobjid = n.oid AND deptype = 'n') ORDER BY 1";
    let in_use: Vec<String> = replica.query_column(sql, &[&opened]).await?;
    let text = format!(
        "the source's roles will get access to the replica's own objects in {}",
        listed(&in_use)
    );
    Ok((!in_use.is_empty()).then(|| Finding::warning(&codes::OPENS_SCHEMA, text)))
}
