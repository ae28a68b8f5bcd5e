//! Read-only checks that a PostgreSQL server can serve as a dump source.

use pgcapture_actors::{
    causes::with_causes,
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::{ServerInfo, publication_tables, server_info},
        dump::applied_position,
    },
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{Replica, ReplicaKind, Source},
    codes::dump_source as codes,
};

use crate::sources::SourcePlan;

/// Maximum number of unreadable tables that are listed individually. The rest are only counted.
const LISTED_TABLES_MAX: usize = 10;

/// PostgreSQL 14 added TID range scans. Without them, every range would scan the whole table.
const VERSION_MIN: u32 = 140_000;

/// Checks the replica against its source. An unreachable server is a failed check.
pub(super) async fn run(
    definition: &Replica,
    config: &Config,
    source: &Source,
    source_config: &Config,
) -> CheckOutcome {
    let mut found = CheckOutcome::default();
    found.system_identifier =
        probe(&mut found.plan, definition, config, source_config, source).await;
    found
}

/// Checks that the source's topic is applied to the database under one of `ids`. Does not contact
/// the source.
pub(super) async fn run_logical(config: &Config, source: &Source, ids: &[String]) -> CheckOutcome {
    let (mut plan, name) = (SourcePlan::default(), &source.name);
    if ids.is_empty() {
        let text = format!("source {name} has no topic that pulsar2pg could apply");
        let next =
            "use --follow with an empty database: dumps read from such a replica automatically";
        plan.checks
            .push(Check::with_code(CheckSeverity::Error, &codes::LOGICAL_REPLICA, text).next(next));
    } else if let Some(mut connection) = connect(&mut plan, config).await {
        match applied_position(&mut connection, ids).await {
            Ok(at) => plan.passed(format!("a logical replica of source {name}, at {at}")),
            Err(error) => plan.fail(error.error_code(), with_causes(&error)),
        }
    }
    // A logical replica is identified by its applied position, not by its server.
    let system_identifier = Some(0);
    CheckOutcome {
        plan,
        system_identifier,
    }
}

/// The outcome of the checks.
#[derive(Debug, Default)]
pub(super) struct CheckOutcome {
    pub(super) plan: SourcePlan,
    /// The source's system identifier, if both servers could be queried.
    pub(super) system_identifier: Option<u64>,
}

async fn connect(plan: &mut SourcePlan, config: &Config) -> Option<Connection> {
    let connection = match Connection::connect(config, Replication::Off).await {
        Ok(connection) => connection,
        Err(error) => {
            plan.fail(error.error_code(), with_causes(&error));
            return None;
        }
    };
    if connection.server_version() < VERSION_MIN {
        let major = connection.server_version() / 10_000;
        let text = format!(
            "PostgreSQL {major} does not support page range scans; version 14 or later is required"
        );
        plan.fail(&codes::REPLICA_TOO_OLD, text);
        return None;
    }
    Some(connection)
}

async fn probe(
    plan: &mut SourcePlan,
    definition: &Replica,
    config: &Config,
    source_config: &Config,
    source: &Source,
) -> Option<u64> {
    let config = &match definition.kind {
        ReplicaKind::Source => config.clone().skipping_standbys(),
        ReplicaKind::Standby | ReplicaKind::Logical => config.clone(),
    };
    let mut connection = connect(plan, config).await?;
    let looked = async {
        let replica = server_info(&mut connection).await?;
        let mut on_source = Connection::connect(source_config, Replication::Off).await?;
        Ok::<_, PgError>((replica, server_info(&mut on_source).await?))
    };
    let (replica, on_source) = match looked.await {
        Ok(infos) => infos,
        Err(error) => {
            let text = format!(
                "cannot compare the replica with its source: {}",
                with_causes(&error)
            );
            plan.fail(error.error_code(), text);
            return None;
        }
    };
    check_identity(
        plan,
        definition,
        &replica,
        &on_source,
        config,
        source_config,
    );
    if plan.has_errors() {
        return None;
    }
    if let Err(error) = check_privileges(plan, &mut connection, source).await {
        plan.fail(error.error_code(), with_causes(&error));
    }
    Some(on_source.system_identifier)
}

/// Checks that the replica holds the source's database and is of the declared kind.
fn check_identity(
    plan: &mut SourcePlan,
    definition: &Replica,
    replica: &ServerInfo,
    source: &ServerInfo,
    config: &Config,
    source_config: &Config,
) {
    if replica.system_identifier != source.system_identifier {
        let text = format!(
            "the replica's system identifier is {}, but that of source {} is {}",
            replica.system_identifier, definition.source, source.system_identifier
        );
        plan.fail(&codes::OTHER_SYSTEM, text);
        return;
    }
    if config.database() != source_config.database() {
        let text = format!(
            "the replica's URL specifies database {}, but the source captures {}",
            config.database(),
            source_config.database()
        );
        let next = format!("end the URL with /{}", source_config.database());
        let check = Check::with_code(CheckSeverity::Error, &codes::OTHER_SYSTEM, text).next(next);
        plan.checks.push(check);
        return;
    }
    let wrong_kind = match (definition.kind, replica.in_recovery) {
        (ReplicaKind::Standby, false) => Some((
            "the server is not in recovery: it is the source itself, or was promoted",
            "pass --kind source to read from the source itself; otherwise specify a standby",
        )),
        (ReplicaKind::Source, true) => Some((
            "the server is in recovery: it is a standby, not the source",
            "omit --kind source",
        )),
        (ReplicaKind::Standby, true) | (ReplicaKind::Source, false) | (ReplicaKind::Logical, _) => {
            None
        }
    };
    if let Some((text, next)) = wrong_kind {
        let check = Check::with_code(CheckSeverity::Error, &codes::NOT_A_STANDBY, text).next(next);
        plan.checks.push(check);
        return;
    }
    let version = replica.version;
    plan.passed(format!(
        "PostgreSQL {}.{}, a {} of source {}, at {}",
        version / 10_000,
        version % 10_000,
        definition.kind.as_str(),
        definition.source,
        replica.flush_lsn
    ));
}

/// Checks that the role can read the captured tables.
async fn check_privileges(
    plan: &mut SourcePlan,
    connection: &mut Connection,
    source: &Source,
) -> Result<(), PgError> {
    let published = publication_tables(connection.server_version(), "$1::name");
    let sql = format!(
        "SELECT format('%I.%I', schemaname, tablename) AS name, has_schema_privilege(schemaname, 'USAGE') AND \
         has_table_privilege(format('%I.%I', schemaname, tablename), 'SELECT') AS is_readable \
         FROM {published} p ORDER BY 1"
    );
    let rows = connection.query(&sql, &[&source.publication]).await?;
    let mut denied: Vec<String> = Vec::new();
    for row in &rows {
        if row.get::<Option<bool>>("is_readable")? != Some(true) {
            denied.push(row.get("name")?);
        }
    }
    if rows.is_empty() {
        let publication = &source.publication;
        let text = format!(
            "publication {publication} has no tables on this server, or has not been \
                            replicated yet"
        );
        plan.warn(&codes::NOT_PUBLISHED, text);
    } else if denied.is_empty() {
        plan.passed(format!("{} captured table(s) can be read", rows.len()));
    }
    for table in denied.iter().take(LISTED_TABLES_MAX) {
        let text = format!("the replica's role lacks the privileges to read {table}");
        let next = format!(
            "on the source, grant access to the role in the URL: GRANT SELECT ON {table} TO …;"
        );
        let check = Check::with_code(CheckSeverity::Warning, &codes::NO_SELECT, text).next(next);
        plan.checks.push(check);
    }
    let more = denied.len().saturating_sub(LISTED_TABLES_MAX);
    if more > 0 {
        let text = format!("{more} more tables cannot be read");
        plan.warn(&codes::NO_SELECT, text);
    }
    Ok(())
}
