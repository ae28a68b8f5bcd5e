//! Checks whether another database can replace a source, without making lasting changes.

use std::{collections::BTreeSet, time::Duration};

use pgcapture_actors::{
    causes::with_causes,
    postgres::{
        Config, PgError,
        apply::APPLICATION_PREFIX,
        catalog::{self, PreflightRequest, preflight},
        copy::{LACKS_MEMBERSHIP, owners_without_membership, unsupported},
        ddl::{DdlRecorder, ddl_capture},
        ownership::check_owners,
        superusers::promotions,
        upgrade::{Database, Globals},
    },
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    apply::{
        superusers::Copied,
        upgrade::{Inventory, Obstacle, Topic, listed, obstacles},
    },
    cluster::{Origin, Source},
    codes::{
        initial_copy::{NOT_EMPTY, NOT_WRITABLE, PROMOTED_ROLE},
        source::SLOT_OTHER_PLUGIN,
        upgrade as codes,
    },
    tables::coverage::{MissingReason, TableSpec, evaluate},
};
use tokio::time::{Instant, sleep};

use super::Upgrades;
use crate::sources::{SourceError, SourcePlan};

/// The agent polls for new tables at least this often.
pub(super) const NEW_TABLES_WAIT_MAX: Duration = Duration::from_secs(45);
const NEW_TABLES_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of statements in one warning. The next check lists the rest.
const TABLESPACE_STATEMENTS_MAX: usize = 50;

/// The options of `upgrade plan` and `upgrade start`.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartOptions {
    /// Allow leaving behind data that the source does not capture.
    pub is_partial: bool,
    /// Roles and settings to copy.
    pub globals: Globals,
    /// Tables without a key get `REPLICA IDENTITY FULL` until the upgrade is finished.
    pub sets_identities: bool,
    /// The time limit for the trial restore of `plan`. Zero skips the trial.
    pub trial_timeout: Duration,
}

/// Returns the tables that `--replica-identity-full` changes.
pub(super) async fn keyless_tables(
    from: &mut Database,
    source: &Source,
) -> Result<Vec<String>, PgError> {
    let spec = TableSpec::new(&source.tables, &source.exclude);
    from.keyless_tables(&source.publication, &spec).await
}

/// Checks that the other database is on a different server and can be captured. Returns false if it
/// is on the same server.
async fn check_capture(
    plan: &mut SourcePlan,
    source: &Source,
    from: &mut Database,
    to: &mut Database,
    database: &str,
) -> Result<bool, PgError> {
    let (from, to, slot) = (from.connection(), to.connection(), &source.slot);
    let server = catalog::server_info(from).await?.system_identifier;
    // A restored copy has the same system identifier, but no active slot of that name.
    if server == catalog::server_info(to).await?.system_identifier
        && catalog::slot_holder(to, slot).await?.is_some()
    {
        plan.fail(
            &codes::SAME_SERVER,
            "both addresses point to the same server",
        );
        return Ok(false);
    }
    let request = PreflightRequest {
        slot: slot.clone(),
        publication: source.publication.clone(),
        database: database.to_owned(),
        must_exist: false,
        system_identifier: None,
    };
    for problem in preflight(to, &request).await? {
        let text = format!(
            "the other database cannot be captured: {}",
            with_causes(&problem)
        );
        plan.fail(problem.error_code(), text);
    }
    let plugin = catalog::slot(from, slot).await?.and_then(|it| it.plugin);
    if plugin.as_deref() != Some("pgoutput") {
        let text =
            format!("an upgrade requires the source's slot \"{slot}\" to exist and use pgoutput");
        plan.fail(&SLOT_OTHER_PLUGIN, text);
    }
    Ok(true)
}

/// Returns the inventory that the other database will have once roles and settings are copied.
///
/// They are copied in a transaction that is rolled back, which also checks the role's privileges.
async fn future_inventory(
    plan: &mut SourcePlan,
    source: &Source,
    from: &mut Database,
    to: &mut Database,
    globals: Globals,
    is_new: bool,
) -> Result<Inventory, PgError> {
    let (slot, publication) = (&source.slot, &source.publication);
    let script = to.globals_script(from, globals).await?;
    let names = script.names();
    let checks_owners = is_new && globals.roles;
    if names.is_empty() && !checks_owners {
        return to.inventory(slot, publication).await;
    }
    let future = match to.begin_globals(&script).await {
        Ok(()) => {
            if checks_owners {
                check_memberships(plan, from, to).await?;
            }
            Some(to.inventory(slot, publication).await?)
        }
        Err(error @ PgError::Check { .. }) => {
            plan.fail(error.error_code(), error.to_string());
            None
        }
        Err(error) => return Err(error),
    };
    to.end_transaction(false).await?;
    let Some(future) = future else {
        return to.inventory(slot, publication).await;
    };
    if !names.is_empty() {
        plan.note(format!("start copies: {}", listed(&names)));
    }
    Ok(future)
}

/// Checks that the initial copy can give each object its owner, with the roles that `to` has now.
async fn check_memberships(
    plan: &mut SourcePlan,
    from: &mut Database,
    to: &mut Database,
) -> Result<(), PgError> {
    let owners = owners_without_membership(from.connection(), to.connection()).await?;
    if !owners.is_empty() {
        let text = format!("{LACKS_MEMBERSHIP} {}", listed(&owners));
        let next = "create these roles on the new server if it lacks them, and grant them to pgcapture's role there";
        let check = Check::with_code(CheckSeverity::Error, &NOT_WRITABLE, text);
        plan.checks.push(check.next(next));
    }
    Ok(())
}

/// Warns of the `unusable` tablespaces, and of the grants and options that the other server's tablespaces lack.
async fn check_tablespaces(
    plan: &mut SourcePlan,
    unusable: &[String],
    from: &mut Database,
    to: &mut Database,
) -> Result<(), PgError> {
    let warning = |text| Check::with_code(CheckSeverity::Warning, &codes::NOT_REPLICATED, text);
    if !unusable.is_empty() {
        let text = format!(
            "the other server does not have these tablespaces, or pgcapture's role lacks CREATE on them, so their \
             objects go to the default tablespace: {}",
            listed(unusable)
        );
        plan.checks.push(warning(text));
    }
    let statements = to.missing_tablespace_statements(from).await?;
    if !statements.is_empty() {
        let count = statements.len();
        let text = format!("the other server's tablespaces lack {count} grant(s) or option(s)");
        let shown = statements.iter().take(TABLESPACE_STATEMENTS_MAX);
        let shown = Vec::from_iter(shown.map(String::as_str)).join(" ");
        let next = format!(
            "when the other server has the roles, run there: BEGIN READ WRITE; {shown} COMMIT;"
        );
        plan.checks.push(warning(text).next(next));
    }
    Ok(())
}

/// Checks that the other server has what the source's schema and publication need.
async fn check_features(
    plan: &mut SourcePlan,
    source: &Source,
    from: &mut Database,
    to: &mut Database,
    is_new: bool,
    is_partial: bool,
) -> Result<(), PgError> {
    for need in to
        .unmet_requirements(from, &source.publication, is_new)
        .await?
    {
        plan.fail(
            &codes::NO_PRIVILEGE,
            format!("the other database cannot {need}"),
        );
    }
    let missing = unsupported(from.connection(), to.connection()).await?;
    check_tablespaces(plan, &missing.tablespaces, from, to).await?;
    if !missing.label_providers.is_empty() {
        let names = listed(&missing.label_providers);
        let text = format!(
            "security labels cannot be copied, because the other server has not loaded these \
                            providers: {names}"
        );
        match is_partial {
            true => plan.warn(&codes::LEFT_BEHIND, text),
            false => plan.fail(&codes::LEFT_BEHIND, text),
        }
    }
    // Ignore the applier's transactions, because it catches up before the downtime begins.
    let applier = format!("{APPLICATION_PREFIX}{}/", source.name);
    let open = catalog::long_transactions(to.connection()).await?;
    if let Some(open) = open.iter().find(|it| !it.application.starts_with(&applier)) {
        let text = format!(
            "during its downtime, a switchover waits for this transaction on the other server: {open}"
        );
        let check = Check::with_code(CheckSeverity::Warning, &codes::TOO_SLOW, text);
        plan.checks
            .push(check.next("end the transaction before the switchover"));
    }
    let ddl = ddl_capture(from.connection(), &source.publication).await?;
    if ddl.captured_by() == DdlRecorder::Disabled {
        let check = Check::with_code(
            CheckSeverity::Warning,
            &codes::NOT_REPLICATED,
            "DDL is not captured",
        );
        let next = format!(
            "run `pgcapture source ddl install {}`, or do not change the schema until the upgrade is finished",
            source.name
        );
        plan.checks.push(check.next(next));
    }
    Ok(())
}

impl Upgrades {
    /// Waits for the agent to publish the tables of a recent migration, or to report them as not
    /// captured.
    pub(super) async fn await_new_tables(
        &self,
        source: &Source,
        from: &mut Database,
    ) -> Result<(), PgError> {
        let spec = TableSpec::new(&source.tables, &source.exclude);
        let unpublished = MissingReason::NotPublished.to_string();
        let deadline = Instant::now() + NEW_TABLES_WAIT_MAX;
        while source.owns_publication && self.sources.is_read(source) && Instant::now() < deadline {
            let found = catalog::published_tables(from.connection(), &source.publication);
            let (publication, tables) = found.await?;
            let (_, status) = self.sources.status(source);
            let left_out = status.tables.iter().flat_map(|it| &it.left_out);
            let left_out = left_out.filter(|it| it.reason == unpublished);
            let left_out: BTreeSet<_> = left_out.map(|it| &it.table).collect();
            let coverage = evaluate(publication.as_ref(), &spec, &tables);
            if coverage
                .addable()
                .all(|table| left_out.contains(&table.to_string()))
            {
                break;
            }
            sleep(NEW_TABLES_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs all upgrade checks. `is_new` means that pgcapture has not written to the other database
    /// yet.
    pub(super) async fn check(
        &self,
        source: &Source,
        other: &Config,
        is_new: bool,
        options: StartOptions,
    ) -> Result<SourcePlan, SourceError> {
        let config = self.sources.connection_of(source)?;
        let from = &mut Database::connect(&config).await?;
        let to = &mut Database::connect(other).await?;
        check_owners(from.connection()).await?;
        check_owners(to.connection()).await?;
        let mut plan = SourcePlan::default();
        if !check_capture(&mut plan, source, from, to, other.database()).await? {
            return Ok(plan);
        }
        self.await_new_tables(source, from).await?;
        let mut ours = from.inventory(&source.slot, &source.publication).await?;
        let theirs = future_inventory(&mut plan, source, from, to, options.globals, is_new);
        let theirs = Box::pin(theirs).await?;
        if options.sets_identities {
            let keyless = keyless_tables(from, source).await?;
            self.note_keyless(&mut plan, source, &keyless);
            for table in &keyless {
                ours.remove(Topic::Uncaptured, table);
            }
        }
        // Require an empty database, so that a wrong address cannot make an unrelated database
        // read-only.
        let tables = to.table_count().await?;
        if is_new && tables > 0 {
            plan.fail(
                &NOT_EMPTY,
                format!("the new database is not empty: it has {tables} table(s)"),
            );
        }
        for obstacle in obstacles(&ours, &theirs, options.is_partial) {
            plan.checks.push(check_of(obstacle));
        }
        let copied = Copied {
            objects: is_new,
            memberships: options.globals.roles,
        };
        check_superusers(&mut plan, from, to, other, copied).await?;
        // Check the opposite direction too, because a switchover reverses the replication.
        check_superusers(&mut plan, to, from, &config, Copied::default()).await?;
        check_unlogged_rows(&mut plan, &ours, to).await?;
        check_extensions(&mut plan, from, to, is_new).await?;
        check_features(&mut plan, source, from, to, is_new, options.is_partial).await?;
        self.check_own(&mut plan, source);
        for check in plan
            .checks
            .iter_mut()
            .filter(|it| it.code == codes::LEFT_BEHIND.code)
        {
            check.next = check.next.replace("SOURCE", &source.name);
        }
        let [old, new] = [from, to].map(|it| it.connection().server_version() / 10_000);
        let sequences = ours.count(Topic::Sequences);
        plan.note(format!(
            "from PostgreSQL {old} to {new}; {sequences} sequence(s) are set at the switchover"
        ));
        Ok(plan)
    }

    fn note_keyless(&self, plan: &mut SourcePlan, source: &Source, tables: &[String]) {
        if tables.is_empty() {
            return;
        }
        plan.note(format!(
            "until the upgrade is finished, these tables have REPLICA IDENTITY FULL and consumers receive \
             their changes: {}",
            listed(tables)
        ));
        let followers = self.followers.list(&source.name).into_iter();
        let narrow = followers.filter(|it| !it.is_whole && it.tables.is_empty());
        let narrow: Vec<_> = narrow.map(|it| it.name).collect();
        if !narrow.is_empty() {
            let text = format!(
                "these replicas halt if they lack one of the tables that get REPLICA IDENTITY FULL: {}",
                listed(&narrow)
            );
            let check = Check::with_code(CheckSeverity::Warning, &codes::NOT_REPLICATED, text);
            plan.checks.push(check.next(
                "create any missing tables there; a replica of a source that captures DDL usually has them already",
            ));
        }
    }

    /// Adds notes about pgcapture's own settings that are tied to the source's current server: its
    /// dump sources and the configuration file.
    fn check_own(&self, plan: &mut SourcePlan, source: &Source) {
        let state = self.state();
        for replica in state
            .replicas
            .values()
            .filter(|it| it.source == source.name)
        {
            plan.note(format!(
                "replica {} stays attached to its server: it cannot serve dumps while the source is on the \
                 other server",
                replica.name
            ));
        }
        if source.origin == Origin::Config {
            plan.note(format!(
                "after a switchover, update the source's address under [source.{}] in the configuration file",
                source.name
            ));
        }
    }
}

fn check_of(obstacle: Obstacle) -> Check {
    let severity = match obstacle.is_error {
        true => CheckSeverity::Error,
        false => CheckSeverity::Warning,
    };
    let check = Check::with_code(severity, obstacle.error_code, obstacle.text);
    match obstacle.next {
        Some(next) => check.next(next),
        None => check,
    }
}

/// Reports roles that are superusers only on the replica. The messages name the replica by its address, because they
/// are still shown after a switchover has swapped the databases.
async fn check_superusers(
    plan: &mut SourcePlan,
    source: &mut Database,
    replica: &mut Database,
    replica_config: &Config,
    copied: Copied,
) -> Result<(), PgError> {
    let hosts = Vec::from_iter(replica_config.hosts().iter().map(ToString::to_string));
    let place = format!("the server {}", hosts.join(","));
    let found = promotions(source.connection(), replica.connection(), copied, &place).await?;
    if let Some(text) = found.error {
        plan.fail(&PROMOTED_ROLE, text);
    }
    if let Some(text) = found.warning {
        plan.warn(&PROMOTED_ROLE, text);
    }
    Ok(())
}

/// Warns of unlogged tables that have rows in the other database. The rows are not deleted, because they can be the
/// only copy, or the user may have loaded them.
async fn check_unlogged_rows(
    plan: &mut SourcePlan,
    source: &Inventory,
    to: &mut Database,
) -> Result<(), PgError> {
    let filled = to.filled_tables(&source.names(Topic::Unlogged)).await?;
    if !filled.is_empty() {
        let text = format!(
            "unlogged tables that keep possibly outdated rows in the other database: {}",
            listed(&filled)
        );
        let next = "to empty them, run there: BEGIN READ WRITE; SET LOCAL session_replication_role = replica; \
                    TRUNCATE …; COMMIT";
        let check = Check::with_code(CheckSeverity::Warning, &codes::NOT_REPLICATED, text);
        plan.checks.push(check.next(next));
    }
    Ok(())
}

async fn check_extensions(
    plan: &mut SourcePlan,
    from: &mut Database,
    to: &mut Database,
    is_new: bool,
) -> Result<(), SourceError> {
    let findings = match is_new {
        true => to.check_extensions(from).await?,
        false => to.compare_extensions(from).await?,
    };
    for (extension, error) in findings.unchecked {
        let text = format!(
            "cannot check the members of {extension} and their privileges, because its trial installation failed: {error}"
        );
        let next =
            "in the new database, run CREATE EXTENSION with the source's SCHEMA, and plan again";
        let check = Check::with_code(CheckSeverity::Warning, &codes::MISSING, text);
        plan.checks.push(check.next(next));
    }
    let disowned = to.disowned_extensions(from).await?;
    #[rustfmt::skip]
    let reports = [
        (CheckSeverity::Warning, &codes::NOT_REPLICATED, disowned,
            "extensions that have another owner in the other database",
            "to let the role still update or drop an extension, create it as that role in the new database before \
             the upgrade starts"),
        (CheckSeverity::Warning, &codes::NOT_REPLICATED, findings.missing_members,
            "members of extensions that a new installation lacks, and that are not copied",
            "to have your own objects copied, detach them in the source with ALTER EXTENSION … DROP before \
             the upgrade starts; check that the application does not use the others"),
        (CheckSeverity::Warning, &codes::NOT_REPLICATED, findings.missing_properties,
            "properties of the tables and sequences of extensions that are not copied",
            "repeat your own ALTER statements in the other database before the switchover"),
        (CheckSeverity::Error, &codes::MISSING, findings.missing_granted,
            "privileges cannot be copied, because the new version of their extension lacks these routines",
            "in the new database, run CREATE EXTENSION with the source's SCHEMA and VERSION, and update the \
             extension after the upgrade; or revoke the privileges in the source until then"),
        (CheckSeverity::Error, &codes::NO_PRIVILEGE, findings.unwritable_sequences,
            "sequences of extensions that the role could not set in the new database",
            "in the new database, let an administrator create the extension and grant SELECT and UPDATE on them; \
             if one of its tables is captured, connect as a superuser instead"),
    ];
    for (severity, code, names, what, next) in reports {
        if !names.is_empty() {
            let text = format!("{what}: {}", listed(&names));
            plan.checks
                .push(Check::with_code(severity, code, text).next(next));
        }
    }
    Ok(())
}
