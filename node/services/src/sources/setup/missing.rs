//! Tables that a captured source lacks, because they were made or mended since: the same `source add` again
//! captures them.

use pgcapture_actors::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{TablePlan, pglogical::mirror, plan_tables},
};
use pgcapture_engine::{
    cluster::{Origin, Source},
    coverage::Wish,
};
use pgcapture_settings::check::Verdict;

use super::SourcePlan;
use crate::sources::{Definition, SourceError, Sources};

/// SQLSTATE of a table that is in the publication.
const ALREADY_THERE: &str = "42710";

impl Sources {
    /// Plans the tables that a captured source lacks. A publication that others keep is left alone, unless
    /// somebody names tables; and a node that starts does not wait for its databases.
    pub(in crate::sources) async fn missing_tables(
        &self,
        source: &Source,
        definition: &Definition,
    ) -> SourcePlan {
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
    pub(in crate::sources) async fn add_missing_tables(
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

async fn look(source: &Source, config: &Config) -> Result<Option<TablePlan>, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let wish = Wish::new(&source.tables, &source.exclude);
    plan_tables(&mut connection, &source.publication, &wish, true).await
}
