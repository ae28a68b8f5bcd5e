//! Handles `source add` for an existing source, and reapplying the configuration file.
//!
//! Unambiguous changes are applied: a new login, a new address of the same server, the retained WAL
//! limits, and tables that have become capturable. For any other difference, the error names the
//! command that makes the change.

use pgcapture_actors::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{self, TablePlan, pglogical, plan_tables},
    lock_waits::execute_yielding,
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{Origin, Source, SourceRecord},
    slot::mark::SlotMark,
    tables::coverage::TableSpec,
};

use super::{
    DdlMode, Definition, SourceError, SourcePlan, Sources, change::Difference,
    objects::DUPLICATE_OBJECT, setup,
};

impl Sources {
    /// Returns the changes that adding an existing source again would make.
    pub(super) async fn plan_existing(
        &self,
        definition: &Definition,
        source: &SourceRecord,
    ) -> Result<SourcePlan, SourceError> {
        let difference = checked(definition, source)?;
        self.check_required_ddl(definition, source).await?;
        let changed = self.change(difference.change, true).await?;
        let mut plan = changed.plan;
        if !plan.has_errors() {
            let missing = self.missing_tables(source, definition).await;
            plan.checks.extend(missing.checks);
            plan.sql.extend(missing.sql);
            plan.tables = missing.tables;
        }
        plan.patterns.clone_from(&source.tables);
        plan.passed("the source is already being captured");
        if definition.plugin.is_some() {
            plan.passed("the slot keeps the plugin that it was created with");
        }
        let lines = changed
            .lines
            .into_iter()
            .map(|line| Check::passed(format!("changes: {line}")));
        plan.checks.extend(lines);
        Ok(plan)
    }

    /// Applies the changes that [`Self::plan_existing`] describes.
    pub(super) async fn add_existing(
        &self,
        definition: &Definition,
        source: &SourceRecord,
    ) -> Result<Source, SourceError> {
        let mut difference = checked(definition, source)?;
        difference.change.takes_slot = definition.takes_slot && self.is_taken(source).await;
        let changed = self.change(difference.change, false).await?;
        setup::fail_on_errors(&changed.plan)?;
        let source = self.get(&source.name)?;
        self.add_missing_tables(&source, definition).await?;
        self.check_required_ddl(definition, &source).await?;
        if definition.ddl == DdlMode::Require {
            self.set_ddl_required(&source.name, true).await?;
        }
        Ok(source)
    }

    /// Fails if the definition requires DDL capture and the source lacks it. Sources from the configuration file are
    /// skipped, so that startup does not wait for their databases.
    async fn check_required_ddl(
        &self,
        definition: &Definition,
        source: &Source,
    ) -> Result<(), SourceError> {
        if definition.ddl == DdlMode::Require && definition.origin != Origin::Config {
            self.require_ddl_capture(source).await?;
        }
        Ok(())
    }

    /// Returns whether another installation has taken over the slot. Returns false if the check
    /// fails, and leaves the decision to the agent.
    async fn is_taken(&self, source: &Source) -> bool {
        let Source {
            slot, publication, ..
        } = source;
        let looked = async {
            let config = self.connection_of(source)?;
            let mut connection = Connection::connect(&config, Replication::Off).await?;
            let past = catalog::slot_history(&mut connection, slot, publication).await?;
            Ok::<_, SourceError>(past.comment)
        };
        let comment = looked.await.ok().flatten();
        SlotMark::other_owner(comment.as_deref(), self.cluster, slot).is_some()
    }

    /// Plans adding the matching tables that are missing from the publication.
    ///
    /// A publication that someone else manages is changed only if the command names tables. Sources
    /// from the configuration file are skipped, so that startup does not wait for their databases.
    async fn missing_tables(&self, source: &Source, definition: &Definition) -> SourcePlan {
        let mut plan = SourcePlan {
            patterns: source.tables.clone(),
            ..SourcePlan::default()
        };
        let is_meant = source.owns_publication || !definition.tables.is_empty();
        if source.tables.is_empty() || !is_meant || definition.origin == Origin::Config {
            return plan;
        }
        let looked = match self.connection_of(source) {
            Ok(config) => match probe_tables(source, &config).await {
                Ok(found) => Ok((config, found)),
                Err(error) => Err(error.into()),
            },
            Err(error) => Err(error),
        };
        match looked {
            Ok((config, Some(found))) => {
                plan.check_tables(&found.coverage, Some(&found.publication), config.user());
                plan.sql = found.statements;
                // Downgrade errors to warnings, because the source is already being captured.
                let checks = plan.checks.iter_mut();
                let errors = checks.filter(|check| check.is_error());
                errors.for_each(|check| check.severity = CheckSeverity::Warning);
            }
            Ok((_, None)) => {}
            Err(error) => {
                let text = format!("cannot check the source's tables now: {error}");
                plan.warn(error.error_code(), text);
            }
        }
        plan
    }

    /// Runs the plan from [`Self::missing_tables`].
    async fn add_missing_tables(
        &self,
        source: &Source,
        definition: &Definition,
    ) -> Result<(), SourceError> {
        let mut plan = self.missing_tables(source, definition).await;
        if plan.sql.is_empty() {
            return Ok(());
        }
        let config = self.connection_of(source)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        for statement in &plan.sql {
            tracing::info!(source = source.name, sql = statement, "adding tables");
            match execute_yielding(&mut connection, statement).await {
                // The running agent may have just added them.
                Err(error) if error.has_sqlstate(DUPLICATE_OBJECT) => {}
                added => added?,
            }
        }
        let mirrored =
            pglogical::mirror(&mut connection, &source.slot, &source.publication).await?;
        plan.warn_of_late_tables(source, &mirrored);
        Ok(())
    }
}

/// Returns the difference if `source add` may apply it, and an error otherwise.
///
/// A configuration file may change more than a command may. A file is a complete definition,
/// whereas a command may simply omit options.
fn checked(definition: &Definition, source: &SourceRecord) -> Result<Difference, SourceError> {
    let mut difference = Difference::between(definition, source);
    difference.change.is_configured = definition.origin == Origin::Config;
    if difference.is_login_only() {
        return Ok(difference);
    }
    if definition.origin == Origin::Config {
        difference.reject_immutable()?;
        return Ok(difference);
    }
    Err(difference.rejection())
}

async fn probe_tables(source: &Source, config: &Config) -> Result<Option<TablePlan>, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let spec = TableSpec::new(&source.tables, &source.exclude);
    plan_tables(&mut connection, &source.publication, &spec, true).await
}
