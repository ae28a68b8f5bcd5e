//! `source add`: plans and performs the setup of a new source.
//!
//! The steps are ordered so that a failure partway through can be retried: a source enters the
//! cluster state only after its slot exists.
//!
//! PostgreSQL creates a slot only after every older transaction has ended, which may take hours.
//! The client is told which transactions block the slot. If the client disconnects, the setup is
//! undone.

use std::{convert::Infallible, time::Duration};

use pgcapture_actors::{
    clock,
    consensus::ProposeError,
    postgres::{
        self, Connection, PgError, Replication,
        catalog::{self, OpenTransaction, mark_slot_sql},
        ddl::{CREATE_EXTENSION, DdlRecorder, ddl_capture, unrecorded},
    },
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{Command, OnGap, Origin, Rejection, Source, SourceRecord},
    codes,
    excerpt::shell_word,
    slot::mark::{SlotMark, SlotOwner},
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    DdlMode, Definition, SourceError, SourcePlan, Sources,
    objects::{self, CreatedObjects},
    setup,
    setup_lock::AddLock,
};

/// Delay before looking for blocking transactions. Unblocked slot creation takes only milliseconds.
const POLL_DELAY: Duration = Duration::from_millis(500);

/// Interval between polls for blocking transactions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The setup plan of a new source.
#[derive(Clone, Debug)]
struct NewSource {
    plan: SourcePlan,
    /// Whether a pgcapture installation creates the publication now or created it earlier.
    owns_publication: bool,
}

fn blocker_warning(open: &OpenTransaction) -> Check {
    Check::with_code(
        CheckSeverity::Warning,
        &codes::source::OPEN_TRANSACTION,
        format!("PostgreSQL cannot create the slot until {open} has ended"),
    )
    .next(format!(
        "wait for the transaction to end, or terminate it: {}",
        open.end_sql()
    ))
}

impl Sources {
    /// Checks a database and returns the SQL that adding it would run. Changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be queried. Problems with its configuration are returned as
    /// failed checks in the plan.
    pub async fn plan(&self, definition: &Definition) -> Result<SourcePlan, SourceError> {
        if let Some(source) = self.find(&definition.name) {
            return self.plan_existing(definition, &source).await;
        }
        self.check_log(definition)?;
        self.check_memory(|jobs| jobs.sources += 1)?;
        self.plan_new_options(definition).await?;
        if !definition.has_database() {
            return Ok(self.plan_followed(definition).await);
        }
        self.check_login(definition).await?;
        let config = definition.connection()?;
        // Another command may be halfway through the setup or its cleanup.
        let lock = Box::pin(AddLock::acquire(&self.setups, definition, &config)).await?;
        if let Some(source) = self.find(&definition.name) {
            drop(lock);
            return self.plan_existing(definition, &source).await;
        }
        let mut plan = self.plan_new(definition, &config).await?.plan;
        drop(lock);
        self.check_wal_reader(definition, &config, &mut plan)
            .await?;
        Ok(plan)
    }

    /// Sets up a source and starts capturing. Aborts if `cancel` is cancelled before the slot is created.
    ///
    /// For an existing source, updates the login and the retained WAL limit if they differ, and
    /// adds tables that have become capturable.
    ///
    /// # Errors
    ///
    /// On failure, the objects created in PostgreSQL are dropped again, unless the source may have
    /// been added despite the error.
    pub async fn add(
        &self,
        definition: Definition,
        cancel: &CancellationToken,
    ) -> Result<Source, SourceError> {
        if let Some(source) = self.find(&definition.name) {
            return self.add_existing(&definition, &source).await;
        }
        if definition.inline.is_some() {
            self.reject_inline_password()?;
        }
        self.check_log(&definition)?;
        self.check_memory(|jobs| jobs.sources += 1)?;
        let options = self.plan_new_options(&definition).await?;
        if !definition.has_database() {
            let source = self.follow(definition).await?;
            self.commit_options(options).await?;
            if source.origin == Origin::Command {
                self.wait_for_first_status(&source.name).await;
            }
            return Ok(source);
        }
        self.check_login(&definition).await?;
        let config = definition.connection()?;
        let locking = Box::pin(AddLock::acquire(&self.setups, &definition, &config));
        let locking = cancel.run_until_cancelled(locking);
        let locked = self.cancel_setups.run_until_cancelled(locking).await;
        let lock = locked
            .flatten()
            .ok_or_else(|| objects::interrupted("the wait for another command"))??;
        // The command that held the lock may have added the source.
        if let Some(source) = self.find(&definition.name) {
            drop(lock);
            return self.add_existing(&definition, &source).await;
        }
        let is_ddl_required = definition.ddl == DdlMode::Require;
        let source = Box::pin(self.add_new(definition, &config, lock, cancel)).await?;
        tracing::info!(
            source = source.name,
            slot = source.slot,
            publication = source.publication,
            "added a source"
        );
        self.commit_options(options).await?;
        if is_ddl_required {
            self.set_ddl_required(&source.name, true).await?;
        }
        self.wait_for_first_status(&source.name).await;
        Ok(source)
    }

    /// Creates the objects of a new source and commits the source. Holds `lock` until that has succeeded or was undone.
    async fn add_new(
        &self,
        mut definition: Definition,
        config: &postgres::Config,
        mut lock: AddLock,
        cancel: &CancellationToken,
    ) -> Result<Source, SourceError> {
        let NewSource {
            plan,
            owns_publication,
        } = self.plan_new(&definition, config).await?;
        setup::fail_on_errors(&plan)?;
        let requested = &mut definition.record.source;
        requested.tables.clone_from(&plan.patterns);
        if let Some(password) = definition.inline.take() {
            requested.password = Some(self.store_secret(&requested.name, &password)?);
        }
        self.run_setup(&definition, config, &plan, &mut lock, cancel)
            .await?;
        let made = CreatedObjects::of_plan(&definition, &plan);
        if let Err(error) = verify_required_ddl(&definition, config).await {
            objects::drop_created(config, &made, &mut lock).await;
            return Err(error);
        }
        let record = definition
            .clone()
            .into_record(clock::now(), owns_publication);
        let source = record.source.clone();
        match self.consensus.propose(Command::add(record)).await {
            Ok(_) => Ok(source),
            Err(error) => Err(not_added(error, &source, &made, config, &mut lock).await),
        }
    }

    /// Returns the first definition that passes all checks, or the first definition if none passes.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Invalid`] if `definitions` is empty.
    pub(crate) async fn choose(
        &self,
        definitions: Vec<Definition>,
    ) -> Result<Definition, SourceError> {
        let Some(first) = definitions.first() else {
            let text = "no source definition was given".to_owned();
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

    /// Adds a source whose change log another process writes. Such a source has no database to
    /// check.
    async fn follow(&self, definition: Definition) -> Result<Source, SourceError> {
        // A source from the configuration file skips the checks, because it is retried until it
        // works.
        if definition.origin == Origin::Command {
            setup::fail_on_errors(&self.plan_followed(&definition).await)?;
        }
        let record = definition.into_record(clock::now(), false);
        let (source, log) = (record.source.clone(), record.log.to_string());
        self.consensus.propose(Command::add(record)).await?;
        tracing::info!(
            source = source.name,
            log,
            "following the change log of a source"
        );
        Ok(source)
    }

    async fn plan_followed(&self, definition: &Definition) -> SourcePlan {
        let mut plan = SourcePlan::default();
        if let Some(topic) = definition.log.topic() {
            let owner = self.topic_owner(&definition.name);
            let probe = self.logs.probe_topic(topic, &owner).await;
            plan.check_topic(topic, &probe);
        }
        plan
    }

    /// Rejects a change log backend that the cluster state would not accept, before anything is
    /// created.
    fn check_log(&self, definition: &Definition) -> Result<(), SourceError> {
        let state = self.consensus.state();
        let checked = state.borrow().check_log(&definition.name, &definition.log);
        let Err(Rejection::Protocol { wanted, active }) = checked else {
            return Ok(checked?);
        };
        Err(SourceError::Checks {
            error_code: &codes::node::CONFLICT,
            text: format!(
                "storing a change log in Apache Pulsar at this URL requires protocol version {wanted} on \
                 every node, but the cluster uses version {active}"
            ),
            next: "upgrade every node, or wait briefly if they were just upgraded; `pgcapture cluster \
                   status` shows which nodes the cluster is waiting for"
                .to_owned(),
        })
    }

    /// Returns the transactions that block slot creation for a source that this node is adding.
    #[must_use]
    pub fn setup_waits_for(&self, source: &str) -> Vec<OpenTransaction> {
        self.slot_waits.get(source)
    }

    /// Runs the checks and builds the plan for a new source. Changes nothing.
    async fn plan_new(
        &self,
        definition: &Definition,
        config: &postgres::Config,
    ) -> Result<NewSource, PgError> {
        let mut plan = setup::plan(definition, config).await?;
        if let Some(topic) = definition.log.topic() {
            let owner = self.topic_owner(&definition.name);
            let probe = self.logs.probe_topic(topic, &owner).await;
            plan.check_topic(topic, &probe);
            // Only a warning, because the source waits until it may write. A user who replaces
            // another program starts pgcapture first.
            if probe.is_ok_and(|probe| probe.exists)
                && let Err(error) = self.logs.may_write(topic, &owner).await
            {
                let check = Check::with_code(
                    CheckSeverity::Warning,
                    error.error_code(),
                    error.to_string(),
                );
                plan.checks.push(check);
            }
            if definition.on_gap == OnGap::Continue {
                // The changes between the end of the topic and the slot are reported to consumers
                // as a gap.
                plan.tolerate(&codes::pulsar::OTHER_SLOT);
            }
        }
        let mut connection = Connection::connect(config, Replication::Off).await?;
        if plan.publishes_new_tables {
            self.plan_spares(&mut connection, &definition.publication, &mut plan)
                .await?;
        }
        let mark = self.slot_mark(&definition.slot, false).to_string();
        let comment = if plan.creates_slot {
            let open = catalog::long_transactions(&mut connection).await?;
            plan.checks.extend(open.iter().map(blocker_warning));
            // If the publication's comment names this missing slot, as after a database restore, the publication has no
            // other reader. The source adopts it only if table patterns are given, and otherwise just reads it.
            let Source {
                slot, publication, ..
            } = &definition.source;
            let comment = catalog::slot_history(&mut connection, slot, publication)
                .await?
                .comment;
            let is_for_slot = |it: &String| SlotMark::parse(it).is_some_and(|it| it.slot == *slot);
            comment.filter(|it| is_for_slot(it) && !definition.tables.is_empty())
        } else {
            self.check_slot_owner(definition, &mut connection, &mut plan)
                .await?
        };
        let was_marked = comment.as_deref().and_then(SlotMark::parse).is_some();
        if was_marked && plan.creates_slot && !plan.publishes_all {
            plan.plan_patterns(&mut connection, definition).await?;
        }
        // Do not overwrite the comment of a publication that someone else created. Write the mark
        // before the slot, which is created last.
        if plan.creates_publication || (was_marked && comment.as_deref() != Some(&mark)) {
            let at = plan.sql.len() - usize::from(plan.creates_slot && !plan.sql.is_empty());
            let mark = self.slot_mark(&definition.slot, false);
            let mark = mark_slot_sql(&definition.publication, &mark);
            let mark = unrecorded(&mut connection, mark).await?;
            // Write the mark before the plan creates the extension, which would otherwise record it
            // as DDL.
            let extension = plan.sql.iter().position(|sql| sql == CREATE_EXTENSION);
            plan.sql.insert(extension.unwrap_or(at), mark);
        }
        Ok(NewSource {
            owns_publication: plan.creates_publication || was_marked,
            plan,
        })
    }

    /// Checks that no other client reads an existing slot. Returns the comment of its publication.
    async fn check_slot_owner(
        &self,
        definition: &Definition,
        connection: &mut Connection,
        plan: &mut SourcePlan,
    ) -> Result<Option<String>, PgError> {
        let Source {
            name,
            slot,
            publication,
            ..
        } = &definition.source;
        let mut past = catalog::slot_history(connection, slot, publication).await?;
        past.is_known_here = self.consensus.state().borrow().epochs.contains_key(name);
        let who = match past.owner(self.cluster, slot) {
            SlotOwner::Ours => {
                plan.passed(format!(
                    "slot \"{slot}\" already belongs to this installation and will be reused"
                ));
                return Ok(past.comment);
            }
            SlotOwner::Free => {
                plan.passed(format!("slot \"{slot}\" exists and is not in use"));
                return Ok(past.comment);
            }
            SlotOwner::Another(other) => format!("another pgcapture installation, {other}"),
            SlotOwner::Unknown => "another client".to_owned(),
        };
        let url = shell_word(&definition.url);
        let severity = match definition.takes_slot {
            true => CheckSeverity::Warning,
            false => CheckSeverity::Error,
        };
        let text = format!(
            "slot \"{slot}\" was used by {who}, which would miss the changes that this source \
                            consumes"
        );
        let (own, shared) = (
            shell_word(&format!("{publication}_2")),
            shell_word(publication),
        );
        let next = format!(
            "give this source its own slot and publication: `pgcapture source add {name} --url {url} --slot \
             {slot}_2 --publication {own}`. If no other client uses that slot any more, run: \
             `pgcapture source add {name} --url {url} --slot {slot} --publication {shared} --take-slot`"
        );
        let check = Check::with_code(severity, &codes::source::FOREIGN_SLOT, text).next(next);
        plan.checks.push(check);
        Ok(past.comment)
    }

    /// Runs the plan and reports blocking transactions. Aborts if the node stops or the client
    /// disconnects.
    async fn run_setup(
        &self,
        definition: &Definition,
        config: &postgres::Config,
        plan: &SourcePlan,
        lock: &mut AddLock,
        cancel: &CancellationToken,
    ) -> Result<(), SourceError> {
        let stop = self.cancel_setups.child_token();
        let name = definition.name.as_str();
        let given_up = async {
            cancel.cancelled().await;
            stop.cancel();
            std::future::pending::<Infallible>().await
        };
        let made = tokio::select! {
            made = objects::create(definition, config, plan, lock, &stop) => made,
            never = self.poll_blockers(name, &definition.slot, config) => match never {},
            never = given_up => match never {},
        };
        self.slot_waits.set(name, Vec::new());
        made
    }

    /// Polls for the transactions that block slot creation. Never returns.
    async fn poll_blockers(
        &self,
        source: &str,
        slot: &str,
        config: &postgres::Config,
    ) -> Infallible {
        sleep(POLL_DELAY).await;
        loop {
            let looked = async {
                let mut connection = Connection::connect(config, Replication::Off).await?;
                catalog::slot_waits_for(&mut connection, slot).await
            };
            match looked.await {
                Ok(waits_for) => self.slot_waits.set(source, waits_for),
                Err(error) => {
                    tracing::debug!(source, %error, "cannot determine which transactions block \
                     slot creation");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails if required DDL capture has disappeared during the setup, which may have waited for hours.
async fn verify_required_ddl(
    definition: &Definition,
    config: &postgres::Config,
) -> Result<(), SourceError> {
    if definition.ddl != DdlMode::Require {
        return Ok(());
    }
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let found = ddl_capture(&mut connection, &definition.publication).await?;
    if found.captured_by() != DdlRecorder::Disabled {
        return Ok(());
    }
    Err(SourceError::Checks {
        error_code: &codes::source::DDL_MISSING,
        text: "DDL capture was removed or disabled during the setup; the source was not added"
            .to_owned(),
        next: "run the command again".to_owned(),
    })
}

/// Drops the objects created for a source whose proposal was rejected.
///
/// If the outcome of the proposal is unknown, they are kept: an agent may already be reading the
/// slot, and dropping it would lose changes.
async fn not_added(
    error: ProposeError,
    source: &Source,
    made: &CreatedObjects<'_>,
    config: &postgres::Config,
    lock: &mut AddLock,
) -> SourceError {
    match &error {
        ProposeError::Rejected(_)
        | ProposeError::TooLarge { .. }
        | ProposeError::StateFull { .. } => {
            objects::drop_created(config, made, lock).await;
            error.into()
        }
        ProposeError::Unavailable { .. } | ProposeError::Store { .. } => {
            let Source { name, slot, .. } = source;
            let error = SourceError::from(error);
            SourceError::OutcomeUnknown {
                error_code: error.error_code(),
                text: format!(
                    "{error}; source \"{name}\" may have been added anyway, and slot \"{slot}\" was not dropped"
                ),
                next: format!(
                    "run the same source add again, which is safe. Slot \"{slot}\" retains WAL until it is \
                     read. To abandon the source, run: pgcapture source rm {name}; if there is no such \
                     source, run: SELECT pg_drop_replication_slot('{slot}');"
                ),
            }
        }
    }
}
