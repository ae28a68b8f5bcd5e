//! `upgrade plan` and `upgrade start`.

use std::time::Duration;

use pgcapture_actors::postgres::{
    Config,
    copy::LACKS_MEMBERSHIP,
    upgrade::{Database, Globals},
};
use pgcapture_config::check::Check;
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{Follower, FollowerAction, Source, UpgradeCommand},
    codes::{
        initial_copy::{
            DATABASE_PRIVILEGES, OID_COLUMNS, OTHER_LOCALE, PROMOTED_ROLE, REFERS_TO_UNCAPTURED,
            ROLE_MISSING,
        },
        upgrade::LEFT_BEHIND,
    },
};
use tokio::time::{Instant, sleep};

use super::{
    Upgrades,
    checks::{NEW_TABLES_WAIT_MAX, StartOptions, keyless_tables},
    failure,
    opening::try_cleanup,
    trial::check_restore,
};
use crate::{
    followers::{AddedFollower, FollowerSpec, FollowerState},
    sources::{SourceError, SourcePlan, split_password},
};

/// The source name is truncated to this length, to leave room for the suffix of the replica name.
const NAME_CHARS_MAX: usize = 55;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the options can fix a failed check of the replica, which is checked again when it is added.
fn is_fixed(check: &Check, options: StartOptions) -> bool {
    options.globals.roles
        && (check.code == ROLE_MISSING.code || check.text.contains(LACKS_MEMBERSHIP))
        || options.sets_identities && !options.is_partial && check.code == REFERS_TO_UNCAPTURED.code
}

impl Upgrades {
    /// Checks both databases, then makes the new one a logical replica unless a check failed or
    /// `dry_run` is set. If the upgrade is already running, applies the options again. Copying
    /// roles then also resumes a halted replica.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be queried or the cluster state cannot be updated. Failed checks
    /// are returned in the plan, not as errors.
    pub async fn start(
        &self,
        name: &str,
        url: &str,
        password: &str,
        options: StartOptions,
        dry_run: bool,
    ) -> Result<SourcePlan, SourceError> {
        let source = self.sources.get(name)?;
        let start = |replica| UpgradeCommand::Start {
            replica,
            is_partial: options.is_partial,
        };
        if self.state().upgrade(name).is_ok() {
            let replica = self.find(name, url)?.replica;
            let other = self.followers.connection_of(&replica)?;
            let plan = Box::pin(self.check(&source, &other, false, options)).await?;
            if !dry_run && !plan.has_errors() {
                Box::pin(self.apply_options(&source, &other, options)).await?;
                self.commit(name, start(replica.name.clone())).await?;
                self.await_end_of_table_warning(&replica).await;
                // The replica may have halted at a role that it now has.
                if options.globals.roles
                    && self.followers.status(&replica).state == FollowerState::Halted
                {
                    self.followers
                        .act(&replica.name, FollowerAction::Resume)
                        .await?;
                }
            }
            return Ok(plan);
        }
        let replica = format!("{name:.NAME_CHARS_MAX$}-upgrade");
        let mut spec = FollowerSpec::new(&replica, name, url, password, &[], "")?;
        spec.is_whole = true;
        if password.is_empty() && split_password(url)?.1.is_some() {
            self.sources.reject_inline_password()?;
        }
        // Run this first, because it rejects a secret that is not in the node's allowlist.
        let mut copy = self.followers.add(spec.clone(), true).await?;
        // Drop these findings: the upgrade reports them itself, and may copy the database's owner and grants.
        let repeated = [
            DATABASE_PRIVILEGES,
            OID_COLUMNS,
            OTHER_LOCALE,
            PROMOTED_ROLE,
        ]
        .map(|it| it.code);
        copy.checks
            .retain(|check| !repeated.contains(&&*check.code));
        let other = spec.connection()?;
        let is_new = copy.follower.is_none();
        let mut plan = Box::pin(self.check(&source, &other, is_new, options)).await?;
        copy.checks.retain(|check| !is_fixed(check, options));
        plan.checks.extend(copy.checks);
        if dry_run && is_new && !plan.has_errors() && !options.trial_timeout.is_zero() {
            let config = self.sources.connection_of(&source)?;
            let checked = check_restore(&mut plan, &config, &source.publication, &other, options);
            Box::pin(checked).await?;
        }
        if dry_run || plan.has_errors() {
            return Ok(plan);
        }
        let added = Box::pin(self.add_replica(&source, &other, spec, options)).await;
        if !added.as_ref().is_ok_and(|added| added.follower.is_some()) {
            Box::pin(self.undo_start(&source, &other)).await;
        }
        let added = added?;
        match added.follower {
            Some(_) => self.commit(name, start(replica)).await?,
            None => {
                plan.checks = added.checks;
                if options.globals != Globals::default() {
                    plan.note("the copied roles and settings remain on the new server".to_owned());
                }
            }
        }
        Ok(plan)
    }

    /// The replica notices newly captured tables by polling. Until then, its status advises the command that has just run.
    /// After a timeout, the caller's response still has the warning.
    async fn await_end_of_table_warning(&self, replica: &Follower) {
        let deadline = Instant::now() + NEW_TABLES_WAIT_MAX;
        let diagnostic = || self.followers.status(replica).diagnostic;
        while diagnostic().is_some_and(|it| it.code == LEFT_BEHIND.code)
            && Instant::now() < deadline
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn add_replica(
        &self,
        source: &Source,
        other: &Config,
        spec: FollowerSpec,
        options: StartOptions,
    ) -> Result<AddedFollower, SourceError> {
        self.apply_options(source, other, options).await?;
        Database::connect_exclusive(other).await?.fence().await?;
        self.followers.add(spec, false).await
    }

    /// Undoes a failed start. No upgrade was recorded, so `finish` cannot lift the fence or restore
    /// the replica identities.
    async fn undo_start(&self, source: &Source, other: &Config) {
        let unfence = async {
            let mut database = Database::connect_exclusive(other).await?;
            if database.is_fenced().await? {
                database.unfence().await?;
            }
            Ok(())
        };
        let mut left =
            Vec::from_iter(try_cleanup("the fence of the new database", Box::pin(unfence)).await);
        left.extend(self.clean_source(source, None).await);
        for remark in left {
            tracing::warn!(source = source.name, code = remark.code, "{}", remark.text);
        }
    }

    /// Copies roles and settings, and makes the source capture its tables that have no key.
    async fn apply_options(
        &self,
        source: &Source,
        other: &Config,
        options: StartOptions,
    ) -> Result<(), SourceError> {
        let mut from = Database::connect(&self.sources.connection_of(source)?).await?;
        let mut to = Database::connect(other).await?;
        let script = to.globals_script(&mut from, options.globals).await?;
        to.begin_globals(&script).await?;
        to.end_transaction(true).await?;
        if !options.sets_identities {
            return Ok(());
        }
        let keyless = keyless_tables(&mut from, source).await?;
        if keyless.is_empty() {
            return Ok(());
        }
        from.set_temporary_identities(&keyless).await?;
        let started = Instant::now();
        loop {
            let mut waiting = from.uncaptured_tables(&source.publication).await?;
            waiting.retain(|table| keyless.contains(table));
            if waiting.is_empty() {
                return Ok(());
            }
            if started.elapsed() > NEW_TABLES_WAIT_MAX {
                let text = format!("the source has not started capturing {}", listed(&waiting));
                return Err(failure(&LEFT_BEHIND, text));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
