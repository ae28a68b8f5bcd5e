//! Checks a source database, and plans the statements that create its publication and slot.
//!
//! The checks also cover DDL capture, the plugin, synchronous standbys and the topic.
//!
//! The publication is created before the slot. Up to PostgreSQL 17, a slot fails permanently if it
//! has to decode WAL from before its publication existed. Every statement is part of the plan, so
//! that it can be shown before it runs.

use std::time::Duration;

use pgcapture_actors::{
    causes::with_causes,
    log::pulsar::{PulsarError, TopicInfo},
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::{
            self, PreflightRequest, SlotState, SourceRequest, Standbys, filtered_tables, pglogical,
            plan_source, preflight, server_info, standbys, try_replication,
        },
        ddl::{
            DdlCapture, DdlRecorder, ddl_capture, exposed_publication, install_with_source,
            publish_ddl, roles_losing_backups, set_patterns_sql,
        },
        ddl_preflight::{Installation, try_installation},
    },
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    apply::upgrade::listed,
    codes::{self, ErrorCode, source},
    decode::plugin::Plugin,
    log::{backend::PulsarTopic, topic_policy::TopicRisk},
    slot::fence::APPLICATION_PREFIX,
    tables::coverage::{OWN_SCHEMA, TableSpec},
};

use super::{DdlMode, Definition, SourceError};

mod go_defaults;
mod tables;

/// The pattern that every table matches.
const ALL_TABLES: &str = "*.*";

/// The results of the checks and the SQL to run.
#[derive(Clone, Debug, Default)]
pub struct SourcePlan {
    /// All checks that were run.
    pub checks: Vec<Check>,
    /// Statements in execution order.
    pub sql: Vec<String>,
    /// The tables that are captured after the plan has run.
    pub tables: Vec<String>,
    /// Table patterns, with the default filled in. Empty means the publication's current tables.
    pub patterns: Vec<String>,
    /// Whether the plan creates the publication.
    pub creates_publication: bool,
    /// Whether the plan creates the slot.
    pub creates_slot: bool,
    /// Whether the plan installs DDL capture.
    pub creates_ddl_capture: bool,
    /// Whether the publication is `FOR ALL TABLES` after the plan has run. Set only with the Go
    /// version's defaults.
    pub publishes_all: bool,
    /// Whether event triggers may add new tables to the publication that the plan creates.
    pub publishes_new_tables: bool,
    /// How long the statements take if the database has slow event triggers, and zero otherwise.
    pub estimate: Duration,
}

impl SourcePlan {
    /// Returns whether any check failed.
    #[must_use]
    pub fn has_errors(&self) -> bool {
        self.checks.iter().any(Check::is_error)
    }

    pub(crate) fn passed(&mut self, text: impl Into<String>) {
        self.checks.push(Check::passed(text));
    }

    /// Adds an informational note.
    pub(crate) fn note(&mut self, text: impl Into<String>) {
        let severity = CheckSeverity::Note;
        self.checks.push(Check {
            severity,
            ..Check::passed(text)
        });
    }

    /// Adds a warning about a problem that should be fixed but does not prevent capture.
    pub(crate) fn warn(&mut self, problem: &'static ErrorCode, text: impl Into<String>) {
        let check = Check::with_code(CheckSeverity::Warning, problem, text);
        self.checks.push(check);
    }

    /// Downgrades the errors with this code to warnings.
    pub(crate) fn tolerate(&mut self, problem: &ErrorCode) {
        let found = self.checks.iter_mut();
        let found = found.filter(|check| check.is_error() && check.code == problem.code);
        found.for_each(|check| check.severity = CheckSeverity::Warning);
    }

    /// Returns the plugin to use. An existing slot keeps its plugin.
    fn check_plugin(&mut self, definition: &Definition, slot: Option<&SlotState>) -> Plugin {
        let found = slot.and_then(SlotState::known_plugin);
        if let Some((found, wanted)) = found.zip(definition.plugin)
            && found != wanted
        {
            let (slot, found, wanted) = (&definition.slot, found.as_str(), wanted.as_str());
            let text = format!("slot \"{slot}\" uses plugin {found}, not {wanted}");
            let next = format!("specify {found}, or choose another slot");
            let check = Check::with_code(CheckSeverity::Error, &source::SLOT_OTHER_PLUGIN, text);
            self.checks.push(check.next(next));
        }
        found.or(definition.plugin).unwrap_or_default()
    }

    fn reject_slot_without_publication(&mut self, definition: &Definition) {
        let slot = &definition.slot;
        let text = format!(
            "slot \"{slot}\" exists but publication \"{}\" does not: changes written since the slot was \
             created cannot be decoded",
            definition.publication
        );
        let next = format!("SELECT pg_drop_replication_slot('{slot}'); then add the source");
        let check =
            Check::with_code(CheckSeverity::Error, &source::PUBLICATION_MISSING, text).next(next);
        self.checks.push(check);
    }

    /// Adds a failed check.
    pub(crate) fn fail(&mut self, problem: &'static ErrorCode, text: impl Into<String>) {
        let check = Check::with_code(CheckSeverity::Error, problem, text);
        self.checks.push(check);
    }

    /// Plans installing DDL capture and publishing its table, before the slot is created.
    async fn plan_ddl(
        &mut self,
        connection: &mut Connection,
        definition: &Definition,
        found: &catalog::SourcePlan,
    ) -> Result<(), PgError> {
        if definition.ddl == DdlMode::Off {
            return Ok(());
        }
        let name = &definition.publication;
        let now = ddl_capture(connection, name).await?;
        let mut planned = found.coverage.publishable();
        let is_published = now.is_published
            || self.publishes_all
            || planned.any(|table| table.schema == OWN_SCHEMA);
        let is_recorded = now.recorder != DdlRecorder::Disabled;
        let rejection = if is_published && is_recorded {
            None
        } else if is_recorded || (found.publication.is_some() && !is_published) {
            // Do not alter an existing publication, because others may subscribe to it.
            Some(format!(
                "publication \"{name}\" does not include pgcapture.ddl_logs"
            ))
        } else {
            self.check_installation(connection).await?
        };
        if let Some(rejection) = rejection {
            self.report_missing_ddl(definition, now, &rejection);
            return Ok(());
        }
        if !is_recorded {
            if let Some(other) = exposed_publication(connection, name, &definition.slot).await? {
                self.warn_of_subscribers(definition, &other);
                if definition.ddl == DdlMode::Auto {
                    return Ok(());
                }
            }
            let roles = roles_losing_backups(connection).await?;
            if !roles.is_empty() {
                let text = format!(
                    "with DDL capture, pg_dump fails for these roles: {}",
                    listed(&roles)
                );
                self.warn(&source::BACKUP_DENIED, text);
            }
            let at = self.sql.len() - usize::from(self.creates_slot);
            let publish = (!is_published).then(|| publish_ddl(name));
            let statements = std::iter::once(install_with_source()).chain(publish);
            self.sql.splice(at..at, statements);
            self.creates_ddl_capture = true;
        }
        self.passed("DDL is captured; show it with `--ddl` in `pgcapture tail`");
        Ok(())
    }

    /// Dry-runs the installation of DDL capture. Returns the server's error message if the server rejects it.
    async fn check_installation(
        &mut self,
        connection: &mut Connection,
    ) -> Result<Option<String>, PgError> {
        match try_installation(connection).await? {
            Installation::Possible => {}
            Installation::Slow { triggers, estimate } => {
                let text = format!(
                    "installing DDL capture takes about {} s, because these event triggers run for each of its \
                     statements: {}",
                    estimate.as_secs(),
                    listed(&triggers)
                );
                self.warn(&codes::source_ddl::SLOW_EVENT_TRIGGERS, text);
                self.estimate = estimate;
            }
            // An error even with `--ddl auto`, because a temporary lock must not decide whether DDL is captured.
            Installation::Blocked => {
                let text = "cannot install DDL capture now, because another transaction holds a lock that it needs";
                let next =
                    "run the command again when long transactions have ended, such as pg_dump";
                let check = Check::with_code(CheckSeverity::Error, &codes::node::CONFLICT, text);
                self.checks.push(check.next(next));
            }
            Installation::Rejected(message) => return Ok(Some(message)),
        }
        Ok(None)
    }

    /// Tells the event triggers which new tables to publish. The agent does this too, but a table may be created
    /// before it starts.
    pub(super) async fn plan_patterns(
        &mut self,
        connection: &mut Connection,
        definition: &Definition,
    ) -> Result<(), PgError> {
        let now = ddl_capture(connection, &definition.publication).await?;
        let has_triggers = now.recorder == DdlRecorder::Triggers && !now.is_outdated;
        if has_triggers || self.creates_ddl_capture {
            let spec = TableSpec::new(&self.patterns, &definition.exclude);
            let at = self.sql.len() - usize::from(self.creates_slot);
            self.sql
                .insert(at, set_patterns_sql(&definition.publication, Some(&spec)));
        }
        // An administrator may install the triggers later, when it is too late to create spares.
        self.publishes_new_tables = has_triggers
            || self.creates_ddl_capture
            || definition.ddl == DdlMode::Auto && !definition.has_go_defaults;
        Ok(())
    }

    fn warn_of_subscribers(&mut self, definition: &Definition, publication: &str) {
        let risk = format!(
            "publication \"{publication}\" is for all tables, so its subscribers receive the tables in \
             schema pgcapture, and stop if they do not have these tables"
        );
        let prepare = "create these tables on each PostgreSQL subscriber, as docs/ddl.md shows";
        let (text, next) = match definition.ddl {
            DdlMode::Require => (risk, prepare.to_owned()),
            DdlMode::Auto | DdlMode::Off => (
                format!("DDL is not captured: {risk}"),
                format!(
                    "{prepare}, then: pgcapture source ddl install {}",
                    definition.name
                ),
            ),
        };
        let check = Check::with_code(CheckSeverity::Warning, &source::DDL_MISSING, text);
        self.checks.push(check.next(next));
    }

    fn report_missing_ddl(&mut self, definition: &Definition, now: DdlCapture, rejection: &str) {
        let severity = match definition.ddl {
            DdlMode::Require => CheckSeverity::Error,
            DdlMode::Auto | DdlMode::Off => CheckSeverity::Note,
        };
        let next = if now.recorder == DdlRecorder::Disabled {
            source::DDL_MISSING
                .next
                .replace(source::NAME, &definition.name)
        } else {
            format!(
                "as an administrator: {};",
                publish_ddl(&definition.publication)
            )
        };
        let mut text = format!("DDL is not captured: {rejection}");
        if now.recorder != DdlRecorder::Triggers {
            text += "; without event triggers, a migration that drops a captured table's key or makes the table unlogged can fail";
        }
        let check = Check::with_code(severity, &source::DDL_MISSING, text).next(next);
        self.checks.push(check);
    }

    /// Tests the plugin and plans its replication set. Like the publication, the set is created
    /// before the slot.
    async fn plan_pglogical(
        &mut self,
        definition: &Definition,
        config: &Config,
    ) -> Result<(), PgError> {
        let (slot, publication) = (definition.slot.as_str(), &definition.publication);
        let mut connection = Connection::connect(config, Replication::Off).await?;
        let selection = pglogical::selection(&mut connection, slot).await?;
        let ineligible = pglogical::ineligible_tables(&mut connection, &self.tables).await?;
        if !filtered_tables(&mut connection, publication)
            .await?
            .is_empty()
        {
            let text = format!(
                "pglogical_output ignores the row filters and column lists of publication {publication}"
            );
            // Only warn for an existing slot, which has always been read without these filters and lists.
            match self.creates_slot {
                true => self.fail(&source::PGLOGICAL_TABLES, text),
                false => self.warn(&source::PGLOGICAL_TABLES, text),
            }
        }
        let existing = (!self.creates_slot).then_some(slot);
        if let Err(problem) = pglogical::try_plugin(connection, existing, &selection).await {
            self.fail(problem.error_code(), problem.to_string());
            return Ok(());
        }
        let at = self.sql.len() - usize::from(self.creates_slot);
        let Some(set) = &selection.set else {
            let text = "this build of pglogical_output sends every table, regardless of the selection, and \
                        does not send TRUNCATE";
            self.warn(&source::PGLOGICAL_TABLES, text);
            if self.creates_publication {
                self.sql
                    .insert(at, pglogical::by_partition_sql(publication));
            }
            return Ok(());
        };
        if let Some(first) = ineligible.first() {
            let count = ineligible.len();
            let text = format!(
                "pglogical does not support {count} table(s) whose replica identity is not an index, such as \
                 {first}"
            );
            self.fail(&source::PGLOGICAL_TABLES, text);
        }
        let text = "with pglogical, a captured table can be dropped only with CASCADE, cannot be made unlogged, and rejects \
                    UPDATE and DELETE while it has no key";
        self.warn(&source::PGLOGICAL_TABLES, text);
        let statements = [
            pglogical::create_set_sql(set),
            pglogical::mirror_sql(set, publication),
        ];
        self.sql.splice(at..at, statements);
        Ok(())
    }

    /// Warns if `synchronous_standby_names` could make commits wait for pgcapture.
    fn check_standbys(&mut self, standbys: &Standbys) {
        if !standbys.part(APPLICATION_PREFIX).is_counted() {
            return;
        }
        let text = format!(
            "synchronous_standby_names = '{}' makes every client that reads WAL a synchronous standby, \
             including pgcapture: commits may wait for pgcapture",
            standbys.setting
        );
        let next = standbys.fix_sql(APPLICATION_PREFIX);
        let check = Check::with_code(CheckSeverity::Warning, &source::SYNCHRONOUS, text).next(next);
        self.checks.push(check);
    }

    /// Adds checks for the topic's contents and policies as reported by the brokers.
    pub(crate) fn check_topic(
        &mut self,
        topic: &PulsarTopic,
        probe: &Result<TopicInfo, PulsarError>,
    ) {
        let probe = match probe {
            Ok(probe) => probe,
            Err(error) => return self.fail(error.error_code(), error.to_string()),
        };
        let name = topic.full_name();
        match probe.last {
            Some(last) if self.creates_slot => {
                let text = format!(
                    "{name} contains changes up to {last}, and a new slot would start after them"
                );
                self.fail(&codes::pulsar::OTHER_SLOT, text);
            }
            Some(last) => self.passed(format!(
                "{name} contains changes up to {last}; new changes will be appended"
            )),
            None if probe.exists => self.passed(format!("{name} is empty")),
            None => self.passed(format!("{name} will be created with the source")),
        }
        if let Some(denial) = &probe.policy_denial {
            let text = format!("retention, TTL and backlog quota could not be checked: {denial}");
            let check = Check::with_code(
                CheckSeverity::Warning,
                &codes::pulsar::POLICIES_UNCHECKED,
                text,
            );
            self.checks.push(check);
            return;
        }
        let Some(policy) = &probe.policy else {
            let text = "cannot check which messages the brokers may delete from the topic: pulsar.admin is \
                        not set to a REST API address";
            let check =
                Check::with_code(CheckSeverity::Note, &codes::pulsar::UNSAFE_RETENTION, text);
            self.checks.push(check);
            return;
        };
        for risk in policy.risks() {
            let text = match risk {
                TopicRisk::Expiry(after) => format!(
                    "messages expire after {} s, even if consumers have not received them",
                    after.as_secs()
                ),
                TopicRisk::Eviction => {
                    "the backlog quota removes messages that a slow consumer has not received".to_owned()
                }
                TopicRisk::NoRetention => {
                    "messages that all consumers have received are removed at once, so a later consumer \
                     cannot read them"
                        .to_owned()
                }
            };
            let verdict = if risk.can_lose_changes() {
                CheckSeverity::Warning
            } else {
                CheckSeverity::Note
            };
            self.checks.push(Check::with_code(
                verdict,
                &codes::pulsar::UNSAFE_RETENTION,
                text,
            ));
        }
    }
}

/// Runs the checks and builds the plan. Changes nothing.
pub(super) async fn plan(definition: &Definition, config: &Config) -> Result<SourcePlan, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let mut plan = SourcePlan::default();
    let info = server_info(&mut connection).await?;
    plan.passed(format!(
        "PostgreSQL {}.{}, wal_level {}, {} of {} slots used",
        info.version / 10_000,
        info.version % 10_000,
        info.wal_level,
        info.slot_count,
        info.slot_count_max
    ));
    let request = PreflightRequest {
        slot: definition.slot.clone(),
        publication: definition.publication.clone(),
        database: config.database().to_owned(),
        must_exist: false,
        system_identifier: None,
    };
    for problem in preflight(&mut connection, &request).await? {
        plan.fail(problem.error_code(), with_causes(&problem));
    }
    // Only a replication connection reveals a pooler in front of the server.
    if !plan.has_errors()
        && let Err(problem) = try_replication(config).await
    {
        plan.fail(problem.error_code(), with_causes(&problem));
    }
    plan.check_standbys(&standbys(&mut connection).await?);
    let mut request = SourceRequest {
        plugin: definition.plugin.unwrap_or_default(),
        slot: definition.slot.clone(),
        publication: definition.publication.clone(),
        tables: definition.tables.clone(),
        excludes: definition.exclude.clone(),
    };
    let mut found = plan_source(&mut connection, &request).await?;
    if definition.has_go_defaults && definition.tables.is_empty() && found.publication.is_none() {
        request.tables.push(ALL_TABLES.to_owned());
        found = plan_source(&mut connection, &request).await?;
    }
    plan.creates_publication = found.publication.is_none();
    plan.creates_slot = found.slot.is_none();
    plan.patterns.clone_from(&found.tables);
    let plugin = plan.check_plugin(definition, found.slot.as_ref());
    if plan.creates_publication && !plan.creates_slot && plugin == Plugin::Pgoutput {
        plan.reject_slot_without_publication(definition);
    }
    plan.reject_invalid_patterns(definition);
    plan.sql.clone_from(&found.statements);
    if definition.has_go_defaults {
        plan.plan_go_defaults(&mut connection, config.user(), definition, plugin, found)
            .await?;
    } else {
        plan.check_tables(&found.coverage, found.publication.as_ref(), config.user());
        plan.plan_ddl(&mut connection, definition, &found).await?;
    }
    if plugin == Plugin::Pglogical && !plan.has_errors() {
        plan.plan_pglogical(definition, config).await?;
    } else if plan.creates_publication && !plan.publishes_all {
        plan.plan_patterns(&mut connection, definition).await?;
    }
    Ok(plan)
}

/// Returns an error if any check in the plan failed.
pub(super) fn fail_on_errors(plan: &SourcePlan) -> Result<(), SourceError> {
    let errors: Vec<_> = plan
        .checks
        .iter()
        .filter(|check| check.is_error())
        .collect();
    let Some(first) = errors.first() else {
        return Ok(());
    };
    let texts: Vec<_> = errors.iter().map(|check| check.text.as_str()).collect();
    Err(SourceError::Checks {
        error_code: codes::find(&first.code).unwrap_or(&codes::node::BAD_REQUEST),
        text: texts.join("; "),
        next: first.next.clone(),
    })
}
