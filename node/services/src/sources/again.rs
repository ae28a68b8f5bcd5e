//! `source add` of a source that is there, and a configuration that is read again.
//!
//! What is unambiguous is done: a new login, another address of the same server, the limits of kept WAL, and
//! tables that can be captured since. For the rest the answer names the command that changes it.

use pgcapture_actors::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{self, TablePlan, pglogical::mirror, plan_tables},
};
use pgcapture_engine::{
    cluster::{Origin, Source, SourceRecord},
    coverage::Wish,
    slot_mark::SlotMark,
};
use pgcapture_settings::check::{Check, Verdict};

use super::{Definition, SourceError, SourcePlan, Sources, change::Difference, setup};

/// SQLSTATE of a table that is in the publication.
const ALREADY_THERE: &str = "42710";

impl Sources {
    /// Says what adding a source again would change.
    pub(super) async fn plan_again(
        &self,
        definition: &Definition,
        source: &SourceRecord,
    ) -> Result<SourcePlan, SourceError> {
        let difference = checked(definition, source)?;
        let changed = self.change(difference.change, true).await?;
        let mut plan = changed.plan;
        if !plan.has_errors() {
            let missing = self.missing_tables(source, definition).await;
            plan.checks.extend(missing.checks);
            plan.sql.extend(missing.sql);
            plan.tables = missing.tables;
        }
        plan.patterns.clone_from(&source.tables);
        plan.passed("the source is captured already");
        if definition.plugin.is_some() {
            plan.passed("its slot keeps the plugin that it was made with");
        }
        let lines = changed
            .lines
            .into_iter()
            .map(|line| Check::passed(format!("changes: {line}")));
        plan.checks.extend(lines);
        Ok(plan)
    }

    /// Changes what [`Self::plan_again`] names.
    pub(super) async fn add_again(
        &self,
        definition: &Definition,
        source: &SourceRecord,
    ) -> Result<Source, SourceError> {
        let mut difference = checked(definition, source)?;
        difference.change.takes_slot = definition.takes_slot && self.is_taken(source).await;
        let changed = self.change(difference.change, false).await?;
        setup::refuse_errors(&changed.plan)?;
        let source = self.get(&source.name)?;
        self.add_missing_tables(&source, definition).await?;
        Ok(source)
    }

    /// Tells whether another installation has taken the slot. What cannot be looked at is left to the agent.
    async fn is_taken(&self, source: &Source) -> bool {
        let Source {
            slot, publication, ..
        } = source;
        let looked = async {
            let config = self.connection_of(source)?;
            let mut connection = Connection::connect(&config, Replication::Off).await?;
            let past = catalog::slot_past(&mut connection, slot, publication).await?;
            Ok::<_, SourceError>(past.comment)
        };
        let comment = looked.await.ok().flatten();
        SlotMark::other(comment.as_deref(), self.cluster, slot).is_some()
    }

    /// Plans the tables that a captured source lacks. A publication that others keep is left alone, unless
    /// somebody names tables; and a node that starts does not wait for its databases.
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
            Ok(config) => match look(source, &config).await {
                Ok(found) => Ok((config, found)),
                Err(error) => Err(error.into()),
            },
            Err(error) => Err(error),
        };
        match looked {
            Ok((config, Some(found))) => {
                plan.judge_tables(&found.coverage, Some(&found.publication), config.user());
                plan.sql = found.statements;
                // The source is captured whatever they say.
                let checks = plan.checks.iter_mut();
                let errors = checks.filter(|check| check.is_error());
                errors.for_each(|check| check.verdict = Verdict::Warning);
            }
            Ok((_, None)) => {}
            Err(error) => {
                let text = format!("its tables cannot be looked at now: {error}");
                plan.warn(error.explanation(), text);
            }
        }
        plan
    }

    /// Runs what [`Self::missing_tables`] plans.
    async fn add_missing_tables(
        &self,
        source: &Source,
        definition: &Definition,
    ) -> Result<(), SourceError> {
        let plan = self.missing_tables(source, definition).await;
        if plan.sql.is_empty() {
            return Ok(());
        }
        let config = self.connection_of(source)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        for statement in &plan.sql {
            tracing::info!(source = source.name, sql = statement, "adding tables");
            match connection.query(statement).await {
                // The agent that runs may have added them a moment ago.
                Err(error) if error.has_sqlstate(ALREADY_THERE) => {}
                added => drop(added?),
            }
        }
        mirror(&mut connection, &source.slot, &source.publication).await?;
        Ok(())
    }
}

/// Returns what differs, if that is for `source add` to change. A file is written with all its keys in mind;
/// a command may only have been typed in short.
fn checked(definition: &Definition, source: &SourceRecord) -> Result<Difference, SourceError> {
    let mut difference = Difference::between(definition, source);
    difference.change.is_configured = definition.origin == Origin::Config;
    if difference.is_login_only() {
        return Ok(difference);
    }
    if definition.origin == Origin::Config {
        difference.refuse_fixed()?;
        return Ok(difference);
    }
    Err(difference.refusal())
}

async fn look(source: &Source, config: &Config) -> Result<Option<TablePlan>, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let wish = Wish::new(&source.tables, &source.exclude);
    plan_tables(&mut connection, &source.publication, &wish, true).await
}
