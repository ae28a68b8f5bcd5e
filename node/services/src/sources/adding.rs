//! `source add`: says what it would do, or does it.
//!
//! Step by step, so that a failure in the middle leaves what can be tried again: the state knows a source only
//! after its slot exists.

use pgcapture_actors::{clock, consensus::ProposeError, postgres};
use pgcapture_engine::{
    cluster::{Command, Origin, Refusal, Source, SourceRecord},
    codes,
};
use tokio_util::sync::CancellationToken;

use super::{
    Definition, SourceError, SourcePlan, Sources,
    making::NewSource,
    setup::{self, Made},
};

impl Sources {
    /// Checks a database and says what adding it would run; changes nothing.
    ///
    /// # Errors
    ///
    /// When the database cannot be looked at; what is wrong with it is part of the plan.
    pub async fn plan(&self, definition: &Definition) -> Result<SourcePlan, SourceError> {
        if let Some(source) = self.find(&definition.name) {
            return self.plan_again(definition, &source).await;
        }
        self.check_log(definition)?;
        if !definition.has_database() {
            return Ok(self.plan_followed(definition).await);
        }
        self.check_reader(definition.reader).await?;
        self.check_login(definition).await?;
        let config = definition.connection()?;
        let mut plan = self.plan_new(definition, &config).await?.plan;
        self.judge_reader(definition, &config, &mut plan).await?;
        Ok(plan)
    }

    /// Sets a source up and starts capturing. Of a source that is there it changes how to get in and the limit
    /// of kept WAL, where that is said otherwise, and adds tables that can be captured since. Gives up when
    /// `gone` is cancelled before the slot is made.
    ///
    /// # Errors
    ///
    /// [`SourceError`]; what was made in PostgreSQL for a failed attempt is dropped again, unless the
    /// source may have been added all the same.
    pub async fn add(
        &self,
        mut definition: Definition,
        gone: &CancellationToken,
    ) -> Result<Source, SourceError> {
        if let Some(source) = self.find(&definition.name) {
            return self.add_again(&definition, &source).await;
        }
        if definition.inline.is_some() {
            self.refuse_own_secret()?;
        }
        self.check_log(&definition)?;
        if !definition.has_database() {
            return self.follow(definition).await;
        }
        let reader = definition.reader;
        self.check_reader(reader).await?;
        self.check_login(&definition).await?;
        let config = definition.connection()?;
        let NewSource {
            plan,
            owns_publication,
        } = self.plan_new(&definition, &config).await?;
        setup::refuse_errors(&plan)?;
        let asked = &mut definition.record.source;
        asked.tables.clone_from(&plan.patterns);
        if let Some(password) = definition.inline.take() {
            asked.password = Some(self.keep_secret(&asked.name, &password)?);
        }
        self.make(&definition, &config, &plan, gone).await?;
        let record = definition.into_record(clock::now(), owns_publication);
        let source = record.source.clone();
        if let Err(error) = self.consensus.propose(Command::add(record)).await {
            return Err(not_added(error, &source, &plan, &config).await);
        }
        tracing::info!(
            source = source.name,
            slot = source.slot,
            publication = source.publication,
            "added a source"
        );
        self.agree_reader(&source.name, reader).await?;
        self.wait_for_first_status(&source.name).await;
        Ok(source)
    }

    /// Returns the first of several ways to a source that nothing stands against, or the first of all.
    ///
    /// # Errors
    ///
    /// [`SourceError::Invalid`] when there is none.
    pub(crate) async fn choose(
        &self,
        definitions: Vec<Definition>,
    ) -> Result<Definition, SourceError> {
        let Some(first) = definitions.first() else {
            let text = "nothing says what is to be captured".to_owned();
            return Err(SourceError::Invalid { text });
        };
        self.wait_for_log(&first.log).await;
        if definitions.len() > 1 {
            for definition in &definitions {
                let plan = self.plan(definition).await;
                if plan.is_ok_and(|plan| !plan.has_errors()) {
                    return Ok(definition.clone());
                }
            }
        }
        Ok(first.clone())
    }

    fn find(&self, name: &str) -> Option<SourceRecord> {
        self.consensus.state().borrow().record(name).ok()
    }

    /// Adds a source whose log somebody else writes: there is no database to look at.
    async fn follow(&self, definition: Definition) -> Result<Source, SourceError> {
        // What the configuration of a node says is tried again until it works.
        if definition.origin == Origin::Command {
            setup::refuse_errors(&self.plan_followed(&definition).await)?;
        }
        let record = definition.into_record(clock::now(), false);
        let (source, log) = (record.source.clone(), record.log.to_string());
        self.consensus.propose(Command::add(record)).await?;
        tracing::info!(source = source.name, log, "following the log of a source");
        Ok(source)
    }

    async fn plan_followed(&self, definition: &Definition) -> SourcePlan {
        let mut plan = SourcePlan::default();
        if let Some(topic) = definition.log.topic() {
            let owner = self.topic_owner(&definition.name);
            let look = self.logs.look_at_topic(topic, &owner).await;
            plan.judge_topic(topic, &look);
        }
        plan
    }

    /// Refuses a place for a log that the nodes could not agree on, before anything is made.
    fn check_log(&self, definition: &Definition) -> Result<(), SourceError> {
        let state = self.consensus.state();
        let checked = state.borrow().check_log(&definition.name, &definition.log);
        let Err(Refusal::Protocol { wanted, agreed }) = checked else {
            return Ok(checked?);
        };
        Err(SourceError::Checks {
            explanation: &codes::node::CONFLICT,
            text: format!(
                "the log of a source can be in Apache Pulsar once every node speaks version {wanted} of the \
                 protocol, and the nodes have agreed on {agreed}"
            ),
            next: "upgrade every node, or give new ones a moment; `pgcapture cluster status` shows on which ones \
                   the others wait"
                .to_owned(),
        })
    }
}

/// Drops what was made for a source that was not added. Where that is not known it stays: an agent may
/// read the slot already, and without it changes would be lost.
async fn not_added(
    error: ProposeError,
    source: &Source,
    plan: &SourcePlan,
    config: &postgres::Config,
) -> SourceError {
    match &error {
        ProposeError::Refused(_)
        | ProposeError::TooLarge { .. }
        | ProposeError::StateFull { .. } => {
            let made = Made {
                slot: plan.makes_slot.then_some(&source.slot),
                publication: plan.makes_publication.then_some(&source.publication),
                ddl_capture: plan.makes_ddl_capture,
            };
            setup::drop_made(config, &made).await;
            error.into()
        }
        ProposeError::Unavailable { .. } | ProposeError::Store { .. } => {
            let Source { name, slot, .. } = source;
            let error = SourceError::from(error);
            SourceError::Unsettled {
                explanation: error.explanation(),
                text: format!(
                    "{error}; source \"{name}\" may have been added all the same, and slot \"{slot}\" stays"
                ),
                next: format!(
                    "run the same source add again, which is safe: slot \"{slot}\" keeps WAL until \
                     somebody reads it. To give it up: pgcapture source rm {name}; if there is no such \
                     source, SELECT pg_drop_replication_slot('{slot}');"
                ),
            }
        }
    }
}
