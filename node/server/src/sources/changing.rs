//! `source set`: changes the address, login, captured tables and data loss policies of an existing
//! source.
//!
//! Every change is checked against the database before anything is committed. A request that
//! changes nothing contacts neither the database nor other nodes.
//!
//! A new password with an unchanged reference needs no commit. The agent reads it at its next
//! login.

use std::sync::Arc;

use pgcapture_actors::{
    causes::with_causes,
    log::pulsar::TopicInfo,
    postgres::{
        Config, Connection, Replication, Secret,
        catalog::{self, mark_slot_sql, pglogical},
        ddl::unrecorded,
        lock_waits::execute_yielding,
    },
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{Command, Rejection, Source, SourceRecord, State},
    codes,
    log::backend::LogBackend,
    slot::wal_guard::WalGuardOptions,
    tables::pattern::TablePattern,
};

use super::{
    Change, Secrets, SourceError, SourcePlan, Sources,
    capture::prepare_switch,
    login::{connection, is_same_address, is_same_database, with_user},
    same_server,
};

/// The result of a change or of its dry run.
#[derive(Clone, Debug, Default)]
pub struct Changed {
    /// The checks and the SQL statements.
    pub plan: SourcePlan,
    /// One line per change. Empty if nothing changes.
    pub lines: Vec<String>,
    /// Whether the source is now in the requested state. False after a dry run or a failed check.
    pub is_done: bool,
}

/// A new change log backend.
#[derive(Debug)]
struct LogChange {
    backend: LogBackend,
    /// Whether the change log must be copied. If false, only the broker address of its topic
    /// changes.
    is_copied: bool,
}

/// The desired state of a source.
#[derive(Debug)]
struct DesiredSource {
    before: Source,
    source: Source,
    /// The new retained WAL limits, if they change.
    wal: Option<WalGuardOptions>,
    /// The new change log backend, if it changes.
    log: Option<LogChange>,
    /// A new password to store in this node's password file.
    inline: Option<Secret>,
    takes_slot: bool,
    /// Whether pgcapture created the publication.
    is_publication_ours: bool,
    lines: Vec<String>,
}

impl DesiredSource {
    /// Applies `change` to a copy of `source`. `stored` is the password that this node currently
    /// stores for the source.
    fn of(source: &Source, change: &Change, stored: Option<&str>) -> Result<Self, SourceError> {
        let mut wanted = Self {
            before: source.clone(),
            source: source.clone(),
            wal: None,
            log: None,
            inline: change.inline.clone(),
            takes_slot: change.takes_slot,
            is_publication_ours: source.owns_publication,
            lines: Vec::new(),
        };
        let after = &mut wanted.source;
        match &change.url {
            Some(url) if !is_same_address(url, &after.url) => after.url.clone_from(url),
            _ => {}
        }
        if let Some(user) = &change.user {
            after.url = with_user(&after.url, user)?;
        }
        if let Some(password) = &change.password {
            after.password = Some(password.clone());
        }
        let is_known = |password: &Secret| stored == Some(password.expose());
        wanted.inline = wanted.inline.filter(|password| !is_known(password));
        let replace = |list: &mut Vec<String>, with: &Option<Vec<String>>| {
            if let Some(with) = with {
                list.clone_from(with);
            }
        };
        replace(&mut after.tables, &change.tables);
        replace(&mut after.exclude, &change.exclude);
        if let Some(publication) = &change.publication {
            after.publication.clone_from(publication);
        }
        after.on_gap = change.on_gap.unwrap_or(after.on_gap);
        wanted.describe();
        Ok(wanted)
    }

    /// Fills `lines` with a description of each change.
    fn describe(&mut self) {
        let (before, after) = (&self.before, &self.source);
        let mut lines = Vec::new();
        let mut differ = |what: &str, before: &str, after: &str| {
            if before != after {
                let word = |text: &str| if text.is_empty() { "none" } else { text }.to_owned();
                lines.push(format!(
                    "{what}: {} instead of {}",
                    word(after),
                    word(before)
                ));
            }
        };
        let reference = |source: &Source| source.password.as_ref().map(ToString::to_string);
        let password = |source| reference(source).unwrap_or_default();
        differ("address", &before.url, &after.url);
        differ("password", &password(before), &password(after));
        differ("tables", &before.tables.join(","), &after.tables.join(","));
        differ(
            "excluded",
            &before.exclude.join(","),
            &after.exclude.join(","),
        );
        differ("publication", &before.publication, &after.publication);
        differ("gap policy", before.on_gap.as_str(), after.on_gap.as_str());
        if self.inline.is_some() {
            lines.push("password: changed".to_owned());
        }
        if self.takes_slot {
            lines.push(format!("this installation takes over slot {}", after.slot));
        }
        self.lines = lines;
    }

    /// Returns whether the connection string changes.
    fn is_moved(&self) -> bool {
        self.source.url != self.before.url
    }

    /// Returns whether the connection string or the password reference in the cluster state
    /// changes.
    fn changes_connection(&self) -> bool {
        self.is_moved() || self.source.password != self.before.password
    }

    /// Returns whether the change must be checked against the database.
    fn needs_database_check(&self) -> bool {
        self.changes_connection()
            || self.inline.is_some()
            || self.takes_slot
            || self.changes_capture()
    }

    /// Returns whether the captured tables or the publication change.
    fn changes_capture(&self) -> bool {
        let (before, after) = (&self.before, &self.source);
        before.tables != after.tables
            || before.exclude != after.exclude
            || before.publication != after.publication
    }

    fn connection(&self, secrets: &Secrets) -> Result<Config, SourceError> {
        let Source {
            name,
            url,
            password,
            ..
        } = &self.source;
        let password = secrets.locate(name, password.as_ref());
        Ok(connection(url, self.inline.as_ref(), password.as_ref())?.on_primary())
    }
}

impl Sources {
    /// Changes a source, or describes the change in a dry run. Nothing changes if a check fails.
    ///
    /// # Errors
    ///
    /// Fails if the source does not exist, the request is invalid, or the change cannot be
    /// committed. Problems with the database are returned as failed checks.
    pub async fn change(&self, change: Change, dry_run: bool) -> Result<Changed, SourceError> {
        let before = self.get(&change.name)?;
        // An invalid pattern matches nothing, so an exclusion would silently have no effect.
        let patterns = change.tables.iter().chain(&change.exclude).flatten();
        for text in
            patterns.filter(|it| !before.tables.contains(it) && !before.exclude.contains(it))
        {
            TablePattern::parse(text).map_err(SourceError::invalid)?;
        }
        let log = self.log_change(&change).await?;
        let stored = self.secrets.stored(&change.name, before.password.as_ref());
        let mut wanted = DesiredSource::of(&before, &change, stored.as_deref())?;
        if wanted.inline.is_some() {
            self.reject_inline_password()?;
        }
        wanted.wal = self.wal_limit_change(&change);
        if wanted.wal.is_some() {
            wanted.lines.push("retained WAL limit".to_owned());
        }
        let options = self.plan_options(&change.name, &change.options).await?;
        wanted.lines.extend_from_slice(&options.lines);
        if let Some(log) = log {
            wanted.lines.push(format!("change log: {}", log.backend));
            wanted.log = Some(log);
        }
        let mut changed = Changed {
            lines: wanted.lines.clone(),
            ..Changed::default()
        };
        if changed.lines.is_empty() {
            changed.is_done = true;
            return Ok(changed);
        }
        self.reject_taken_slot(&wanted)?;
        self.reject_upgrade_peer(&wanted)?;
        self.check_capture(&wanted.before, &wanted.source)?;
        if let Some(log) = &wanted.log {
            self.check_topic(&change.name, log, &mut changed.plan).await;
        }
        if wanted.needs_database_check() {
            let checked = self
                .check_change(&change, &mut wanted, &mut changed.plan)
                .await;
            if let Err(error) = checked {
                let (error_code, text) = (error.error_code(), error.to_string());
                changed.plan.fail(error_code, text);
            }
        }
        if dry_run || changed.plan.has_errors() {
            return Ok(changed);
        }
        // Move the change log first: the other steps restart the agent, and nothing has changed yet
        // if the move fails.
        if let Some(log) = wanted.log.take_if(|log| log.is_copied) {
            Box::pin(self.move_log(&change.name, log.backend)).await?;
        }
        self.commit_options(options).await?;
        self.apply_change(wanted, &mut changed.plan).await?;
        changed.is_done = true;
        for line in &changed.lines {
            tracing::info!(source = before.name, "a source was changed: {line}");
        }
        Ok(changed)
    }

    /// Returns the source's WAL limits after `change`, or `None` if they stay the same.
    fn wal_limit_change(&self, change: &Change) -> Option<WalGuardOptions> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let known = state
            .sources
            .get(&change.name)
            .map(|it| it.wal_guard)
            .unwrap_or_default();
        let spec = match change.replaces_wal {
            true => change.wal,
            false => change.wal.over(known),
        };
        (spec != known).then_some(spec)
    }

    /// Returns the requested change of the change log backend, if any.
    async fn log_change(&self, change: &Change) -> Result<Option<LogChange>, SourceError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let (name, now) = (&change.name, state.log_backend(&change.name));
        let Some(backend) = change.log.clone().filter(|log| log != now) else {
            return Ok(None);
        };
        let is_copied = !now.has_moved_to(&backend);
        if is_copied {
            self.check_move(name, &backend).await?;
        } else {
            state.check_log(name, &backend)?;
        }
        Ok(Some(LogChange { backend, is_copied }))
    }

    /// Checks that a topic can hold the change log. A copy target may contain only messages that
    /// this source wrote.
    async fn check_topic(&self, name: &str, log: &LogChange, plan: &mut SourcePlan) {
        let Some(topic) = log.backend.topic() else {
            return;
        };
        let probe = self.logs.probe_topic(topic, &self.topic_owner(name)).await;
        let is_foreign = |it: &TopicInfo| it.last.is_some() && !self.has_written(name, it.epoch);
        let has_changes = self
            .logs
            .get(name)
            .is_some_and(|it| it.tail().borrow().last.is_some());
        let (text, next) = if log.is_copied && probe.as_ref().is_ok_and(is_foreign) {
            (
                "contains changes that this source has not written",
                "choose an empty topic",
            )
        } else if !log.is_copied && has_changes && probe.as_ref().is_ok_and(|it| !it.exists) {
            (
                "does not exist on these brokers; a topic with the same name is treated as the same topic",
                "to copy the change log there, choose another name, or move it to embedded first",
            )
        } else {
            return plan.check_topic(topic, &probe);
        };
        let text = format!("{} {text}", topic.full_name());
        let check = Check::with_code(CheckSeverity::Error, &codes::log::NOT_MOVED, text);
        plan.checks.push(check.next(next));
    }

    /// Fails if the change would make two sources read the same slot.
    fn reject_taken_slot(&self, wanted: &DesiredSource) -> Result<(), SourceError> {
        let Source {
            name, url, slot, ..
        } = &wanted.source;
        let state = Arc::clone(&self.consensus.state().borrow());
        let mut others = state.sources.values().filter(|other| other.name != *name);
        match others.find(|other| other.url == *url && other.slot == *slot) {
            Some(other) => Err(SourceError::Rejected(Rejection::SlotTaken {
                slot: slot.clone(),
                source_name: other.name.clone(),
            })),
            None => Ok(()),
        }
    }

    /// Fails if the new address is the other database of the source's upgrade. Both sides would then be the same
    /// database, and `upgrade finish` would remove the source's own objects.
    fn reject_upgrade_peer(&self, wanted: &DesiredSource) -> Result<(), SourceError> {
        let Source { name, url, .. } = &wanted.source;
        let state = Arc::clone(&self.consensus.state().borrow());
        let peer = state
            .upgrade(name)
            .and_then(|it| state.follower(&it.replica));
        if !wanted.is_moved() || !peer.is_ok_and(|it| is_same_database(&it.url, url)) {
            return Ok(());
        }
        Err(SourceError::Checks {
            error_code: &codes::upgrade::WRONG_STATE,
            text: format!("{url} is the other database of the source's upgrade"),
            next: format!(
                "switch to it with `pgcapture upgrade cutover {name}` or `pgcapture upgrade rollback {name}`. If the \
                 source is lost, run `pgcapture upgrade finish {name} --yes` first"
            ),
        })
    }

    /// Logs in with the new settings and checks the server, the slot and the publication.
    async fn check_change(
        &self,
        change: &Change,
        wanted: &mut DesiredSource,
        plan: &mut SourcePlan,
    ) -> Result<(), SourceError> {
        if wanted.changes_connection() && !change.is_configured {
            // An inline password was supplied by the caller, so it needs no authorization check.
            let password = wanted.source.password.as_ref();
            let password = password.filter(|_| wanted.inline.is_none());
            self.check_credentials(&wanted.source.url, password).await?;
        }
        let config = wanted.connection(&self.secrets)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        plan.passed(format!("login as \"{}\" succeeded", config.user()));
        let Source {
            name,
            slot,
            publication,
            ..
        } = &wanted.before;
        if wanted.is_moved() {
            let found = catalog::database_identity(&mut connection, publication).await?;
            let state = Arc::clone(&self.consensus.state().borrow());
            let known = same_server::KnownIdentity {
                system_identifier: known_system(&state, name),
                publication: known_publication(&state, name),
                before: same_server::identity_at(self.connection_of(&wanted.before), publication)
                    .await,
                has_slot: catalog::slot(&mut connection, slot).await?.is_some(),
            };
            known.compare(&found, change).add_to(plan, &wanted.source);
        }
        match catalog::slot(&mut connection, slot).await? {
            Some(slot) => {
                if let Err(problem) = slot.check(config.database()) {
                    plan.fail(problem.error_code(), with_causes(&problem));
                }
            }
            None => tracing::debug!(
                source = name,
                "the slot does not exist; the source's agent will handle \
                 this"
            ),
        }
        if wanted.changes_capture() {
            let (before, after) = (&wanted.before, &wanted.source);
            let is_ours = self
                .plan_capture(before, after, &mut connection, config.user(), plan)
                .await?;
            wanted.is_publication_ours = is_ours;
        }
        if wanted.takes_slot {
            let mark = self.slot_mark(slot, false);
            let mark = mark_slot_sql(publication, &mark);
            plan.sql.push(unrecorded(&mut connection, mark).await?);
        }
        Ok(())
    }

    /// Runs the SQL and commits the change, then makes the agent retry immediately with the new
    /// settings.
    async fn apply_change(
        &self,
        wanted: DesiredSource,
        plan: &mut SourcePlan,
    ) -> Result<(), SourceError> {
        if !plan.sql.is_empty() {
            let mut connection =
                Connection::connect(&wanted.connection(&self.secrets)?, Replication::Off).await?;
            for sql in &plan.sql {
                tracing::info!(source = wanted.source.name, sql, "changing a source");
                execute_yielding(&mut connection, sql).await?;
            }
            let source = &wanted.source;
            let mirrored =
                pglogical::mirror(&mut connection, &source.slot, &source.publication).await?;
            plan.warn_of_late_tables(source, &mirrored);
        }
        let (before, after) = (&wanted.before, &wanted.source);
        if before.publication != after.publication {
            let mut connection =
                Connection::connect(&wanted.connection(&self.secrets)?, Replication::Off).await?;
            prepare_switch(&mut connection, after, wanted.is_publication_ours).await?;
            self.store_switch_report(before, after, &mut connection, plan)
                .await?;
        }
        let name = wanted.source.name.clone();
        let must_reconnect = wanted.changes_connection();
        let mut password = wanted.source.password.clone();
        if let Some(secret) = &wanted.inline {
            password = Some(self.store_secret(&name, secret)?);
        }
        if must_reconnect || password != wanted.before.password {
            self.consensus
                .propose(Command::SetConnection {
                    name: name.clone(),
                    url: wanted.source.url.clone(),
                    password,
                })
                .await?;
        }
        let after = self.get(&name)?.password;
        if self.secrets.stored(&name, after.as_ref()).is_none() {
            let forgotten = self.secrets.forget(&name, wanted.before.password.as_ref());
            forgotten.map_err(|error| SourceError::Store {
                text: format!("cannot remove the previous password: {error}"),
            })?;
        }
        let is_ours = wanted.is_publication_ours;
        self.commit_capture(&wanted.before, &wanted.source, is_ours)
            .await?;
        if let Some(LogChange { backend: log, .. }) = wanted.log {
            let record = self.consensus.state().borrow().record(&name)?;
            let moved = SourceRecord { log, ..record };
            self.consensus.propose(Command::add(moved)).await?;
        }
        if let Some(mode) = wanted.wal {
            let name = name.clone();
            self.consensus
                .propose(Command::SetWalGuard { name, wal: mode })
                .await?;
        }
        self.retry_now(&name);
        if !wanted.before.paused {
            self.wait_for_first_status(&name).await;
            let (before, after) = (&wanted.before, &wanted.source);
            if before.tables != after.tables || before.exclude != after.exclude {
                self.wait_for_table_list(after).await;
            }
        }
        Ok(())
    }
}

/// Returns the system identifier that the cluster state records for the source's server.
fn known_system(state: &State, name: &str) -> Option<u64> {
    let history = state.history(name);
    history.map(|history| history.server.system_identifier)
}

/// Returns the publication OID that the cluster state records for the source.
fn known_publication(state: &State, name: &str) -> Option<u32> {
    state.sources.get(name)?.publication_oid
}
