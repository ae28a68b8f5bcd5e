//! The first phase of a switchover, up to the commit that swaps the databases.
//!
//! It may be interrupted at any point. `opening` does all the necessary cleanup.

use std::time::Duration;

use pgcapture_actors::{
    clock,
    postgres::{
        apply::position::Position,
        copy::Refreshes,
        ddl::{hand_over_ddl_capture, maintain_ddl_capture},
        sequences::copy_sequences,
        upgrade::{Capture, Database, PgBouncer},
    },
};
use pgcapture_config::{check::CheckSeverity, units::human_duration};
use pgcapture_engine::{
    apply::{late_refreshes::ViewFiles, pool_route::Redirect, verify::VerifyOptions},
    checkpoint::Checkpoint,
    cluster::{OperatorMessage, RoleSwap, SwitchoverKind, SwitchoverStep},
    codes::{
        self,
        upgrade::{ABORTED, TOO_SLOW, WRONG_STATE},
    },
    lsn::Lsn,
    tables::coverage::TableSpec,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Pair, Run, Sides, StartOptions, failure,
    journal::SwitchoverOptions,
    rechecks::{check_no_bypass, check_same_capture},
    wrong_state,
};
use crate::{followers::FollowerState, sources::SourceError};

/// Time for the replica to get close to the source while the source still accepts writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum attempts to compare the schemas while a migration changes or locks them.
/// `COMPARISON_DELAY` is the pause after each.
const COMPARISONS_MAX: u32 = 5;
const COMPARISON_DELAY: Duration = Duration::from_millis(500);

/// The replica is close enough when a commit reaches it within the maximum downtime divided by this
/// value.
const LAG_TARGET_DIVISOR: u32 = 10;

const HALT_POLL_INTERVAL: Duration = Duration::from_millis(50);

fn migrating() -> SourceError {
    let text = "the schemas cannot be compared while a migration changes or locks them";
    failure(&ABORTED, text)
}

fn replica_stopped(name: &str, state: FollowerState) -> SourceError {
    let next = format!(
        "see the reason with `pgcapture replica show {name}`; if it can be corrected, then run `pgcapture replica resume {name}`"
    );
    wrong_state(format!("replica {name} is {}", state.as_str()), next)
}

impl Sides {
    /// Emits schema changes that fire no event trigger and have not been detected yet, such as
    /// `REASSIGN OWNED`.
    async fn report_silent_changes(&mut self) -> Result<(), SourceError> {
        let publication = &self.pair.source.publication;
        // If a lock keeps a table from being published, the checks of the switchover report the table.
        maintain_ddl_capture(self.from.connection(), publication, true).await?;
        Ok(())
    }
}

impl Run {
    /// Runs the switchover and swaps the databases. A rehearsal skips only the swap.
    pub(super) async fn attempt(&self, options: SwitchoverOptions) -> Result<(), SourceError> {
        let (journal, limit) = (&self.journal, options.downtime_max);
        let pair = self.upgrades.pair(&self.name)?;
        let checked = journal.step("check both databases", Box::pin(self.check(pair)));
        let (mut sides, capture) = checked.await?;
        let schemas = Box::pin(self.compare_live_schemas(&mut sides, options));
        journal.step("compare their schemas", schemas).await?;
        if options.verifies {
            let verify = Box::pin(self.verify(&mut sides));
            journal.step("compare their rows", verify).await?;
        }
        sides.views = sides.from.view_files().await?;
        // The replica must have every published table.
        let wait = Box::pin(self.catch_up(&mut sides, limit));
        journal.step("wait for the replica", wait).await?;
        let prepare = Box::pin(self.prepare(&mut sides, &capture, options));
        let mut exchange = journal.step("prepare them", prepare).await?;
        let console = match &self.switchover.pooler {
            Some(pooler) => Some((
                self.upgrades.console(&self.name, pooler).await?,
                self.upgrades.planned_redirect(&sides.pair, pooler).await?,
            )),
            None => None,
        };
        let catch_up = Box::pin(async {
            // Preparing has changed both catalogs. After this comparison, the check during the
            // fence usually needs only their fingerprints.
            self.compare_live_schemas(&mut sides, options).await?;
            self.catch_up(&mut sides, limit).await?;
            self.recheck_globals(&mut sides).await
        });
        journal.step("catch up", catch_up).await?;

        self.advance(SwitchoverStep::Fence(clock::now())).await?;
        let fenced = Box::pin(self.fence(&mut sides, &capture, options, console));
        let Ok(fenced) = timeout(limit, fenced).await else {
            let (step, limit) = (journal.current(), human_duration(limit));
            let text = format!("the switchover timed out after {limit} at step: {step}");
            return Err(failure(&TOO_SLOW, text));
        };
        (exchange.drained, exchange.slot_lsn) = fenced?;
        if self.switchover.kind == SwitchoverKind::Rehearsal {
            return Ok(());
        }
        let exchange = self.advance(SwitchoverStep::Exchange(Box::new(exchange)));
        journal.step("change places", exchange).await
    }

    /// Repeats the upgrade checks, because the database may have changed since the upgrade was
    /// planned.
    ///
    /// The set of captured tables is read first and compared again during the fence, which confirms
    /// that the checks still hold.
    async fn check(&self, pair: Pair) -> Result<(Sides, Capture), SourceError> {
        let status = self.upgrades.followers.status(&pair.replica);
        if matches!(status.state, FollowerState::Halted | FollowerState::Paused) {
            return Err(replica_stopped(&pair.replica.name, status.state));
        }
        if pair.source.paused {
            let next = format!("run `pgcapture source resume {}`", self.name);
            return Err(wrong_state(format!("source {} is paused", self.name), next));
        }
        let (source, other) = self.upgrades.configs(&pair)?;
        let mut from = Database::connect_exclusive(&source).await?;
        let to = Database::connect_exclusive(&other).await?;
        if from.is_fenced().await? {
            let text = "the source has default_transaction_read_only set by another client";
            let next = "if the database may accept writes, run ALTER DATABASE … RESET default_transaction_read_only;";
            return Err(wrong_state(text, next));
        }
        self.upgrades
            .await_new_tables(&pair.source, &mut from)
            .await?;
        let capture = from.capture(&pair.source.publication).await?;
        let options = StartOptions {
            is_partial: pair.upgrade.is_partial,
            ..StartOptions::default()
        };
        let plan = self.upgrades.check(&pair.source, &other, false, options);
        for check in plan.await?.checks {
            let error_code = codes::find(&check.code).unwrap_or(&WRONG_STATE);
            if check.is_error() {
                let (text, next) = (check.text, check.next);
                return Err(SourceError::Checks {
                    error_code,
                    text,
                    next,
                });
            }
            if check.severity == CheckSeverity::Warning {
                self.journal.warn(OperatorMessage {
                    next: check.next,
                    ..OperatorMessage::new(error_code, &check.text)
                });
            }
        }
        let sides = Sides {
            pair,
            from,
            to,
            compared: None,
            differed: Vec::new(),
            views: ViewFiles::new(),
        };
        Ok((sides, capture))
    }

    /// Compares the schemas while the source accepts writes. Retries if a migration runs
    /// concurrently.
    async fn compare_live_schemas(
        &self,
        sides: &mut Sides,
        options: SwitchoverOptions,
    ) -> Result<(), SourceError> {
        for _ in 0..COMPARISONS_MAX {
            sides.report_silent_changes().await?;
            let before = sides.source_fingerprint().await?;
            timeout(CATCH_UP_TIMEOUT, self.drain(sides))
                .await
                .unwrap_or_else(|_| {
                    Err(failure(
                        &TOO_SLOW,
                        "timed out waiting for the replica to catch up with the source",
                    ))
                })?;
            self.reorder_foreign_keys(sides).await?;
            if self.compare_schemas(sides, Some(before), options).await? {
                return Ok(());
            }
            sleep(COMPARISON_DELAY).await;
        }
        Err(migrating())
    }

    async fn verify(&self, sides: &mut Sides) -> Result<(), SourceError> {
        let Sides { pair, to, .. } = sides;
        // Block writes to the replica first, because a write after the comparison would go undetected.
        to.install_fence_triggers().await?;
        if !to.is_fenced().await? {
            to.fence().await?;
        }
        let followers = &self.upgrades.followers;
        let compared = followers.verify(&pair.replica.name, VerifyOptions::default());
        let compared = compared.await?;
        match compared.is_equal() {
            true => Ok(()),
            false => Err(failure(&codes::verify::DIFFERENT, compared.summary())),
        }
    }

    async fn refresh_views(
        &self,
        from: &mut Database,
        to: &mut Database,
        options: SwitchoverOptions,
    ) -> Result<(), SourceError> {
        let warn = |text: &str| {
            let code = &codes::upgrade::NOT_REPLICATED;
            self.journal.warn(OperatorMessage::new(code, text));
        };
        let views = Refreshes::read(from.connection()).await?;
        for failed in to.refresh(&views).await? {
            if !failed.has_rows && !options.accepts_differences {
                return Err(failure(&codes::upgrade::SCHEMA_DIFFERS, failed.text));
            }
            warn(&failed.text);
        }
        for warning in to.emptied_views(from, &views).await? {
            warn(&warning);
        }
        Ok(())
    }

    /// Does all the work that needs no fence. The positions in the returned `Exchange` are filled
    /// in during the fence.
    async fn prepare(
        &self,
        sides: &mut Sides,
        capture: &Capture,
        options: SwitchoverOptions,
    ) -> Result<RoleSwap, SourceError> {
        let Sides { pair, from, to, .. } = sides;
        let Pair {
            source, replica, ..
        } = &*pair;
        // Check again: creating the publication would fail if a table was dropped during the row comparison.
        check_same_capture(from, &source.publication, capture).await?;
        to.drop_slot(&source.slot).await?;
        let allows_spares = source.owns_publication && self.upgrades.sources.reads_spares();
        let publication = to
            .publish(&source.publication, capture, allows_spares)
            .await?;
        let spec = TableSpec::new(&source.tables, &source.exclude);
        let spec = source.owns_publication.then_some(&spec);
        hand_over_ddl_capture(
            from.connection(),
            to.connection(),
            &source.publication,
            spec,
        )
        .await?;
        self.refresh_views(from, to, options).await?;
        to.remember_identities(&from.former_identities().await?)
            .await?;
        to.analyze().await?;
        to.install_fence_triggers().await?;
        to.fence().await?;
        from.install_fence_triggers().await?;
        from.protect_unpublished(&source.publication).await?;
        // Abort now rather than during the downtime.
        check_same_capture(from, &source.publication, capture).await?;
        let (sources, replicas) = (
            self.upgrades.sources.secrets(),
            self.upgrades.followers.secrets(),
        );
        let (of_source, of_replica) = (source.password.as_ref(), replica.password.as_ref());
        let source_password =
            sources.adopt(&source.name, of_source, replicas, &replica.name, of_replica);
        let replica_password =
            replicas.adopt(&replica.name, of_replica, sources, &source.name, of_source);
        Ok(RoleSwap {
            drained: Checkpoint::default(),
            server: to.server().await?,
            slot_lsn: Lsn::ZERO,
            publication,
            source_password: source_password.map_err(SourceError::of_secret)?,
            replica_password: replica_password.map_err(SourceError::of_secret)?,
        })
    }

    /// Waits until the replica's lag is small, because any lag remaining at the fence adds to the
    /// downtime.
    async fn catch_up(&self, sides: &mut Sides, downtime_max: Duration) -> Result<(), SourceError> {
        let close = downtime_max / LAG_TARGET_DIVISOR;
        let rounds = async {
            loop {
                let started = Instant::now();
                self.drain(sides).await?;
                if started.elapsed() <= close {
                    return Ok(());
                }
            }
        };
        timeout(CATCH_UP_TIMEOUT, rounds).await.unwrap_or_else(|_| {
            let close = human_duration(close);
            let text = format!(
                "the replica still lags the source by more than {close}, a tenth of --max-downtime"
            );
            Err(failure(&TOO_SLOW, text))
        })
    }

    /// Waits until the replica has applied everything that the source has committed so far.
    async fn drain(&self, sides: &mut Sides) -> Result<Position, SourceError> {
        let mark = sides.from.mark().await?;
        let history = self.upgrades.state().history(&self.name).cloned();
        let mark = history.unwrap_or_default().position(mark);
        let log_id = sides.pair.replica.log_id();
        tokio::select! {
            applied = sides.to.wait_applied(&log_id, mark) => Ok(applied?),
            error = self.until_halted(&sides.pair) => Err(error),
        }
    }

    /// Waits until the replica has halted, and returns the error that ends the switchover.
    async fn until_halted(&self, pair: &Pair) -> SourceError {
        while self.upgrades.followers.status(&pair.replica).state != FollowerState::Halted {
            sleep(HALT_POLL_INTERVAL).await;
        }
        replica_stopped(&pair.replica.name, FollowerState::Halted)
    }

    /// Runs the steps of the downtime. Returns the old source's last checkpoint and the start LSN
    /// of the new source's slot.
    async fn fence(
        &self,
        sides: &mut Sides,
        capture: &Capture,
        options: SwitchoverOptions,
        mut console: Option<(PgBouncer, Redirect)>,
    ) -> Result<(Checkpoint, Lsn), SourceError> {
        let journal = &self.journal;
        if let Some((console, _)) = &mut console {
            journal.step("pause PgBouncer", console.pause()).await?;
        }
        let fence = async {
            sides.from.fence().await?;
            sides.from.add_missing_fence_triggers().await
        };
        journal.step("fence the source", fence).await?;
        let drain = async {
            sides.report_silent_changes().await?;
            self.drain(sides).await
        };
        let drained = journal.step("drain it", drain).await?;
        let schemas = Box::pin(async {
            match self.compare_schemas(sides, None, options).await? {
                true => Ok(()),
                false => Err(migrating()),
            }
        });
        journal.step("check the schemas again", schemas).await?;
        self.recheck_views(sides).await?;
        let Sides { pair, from, to, .. } = sides;
        check_no_bypass(from).await?;
        check_no_bypass(to).await?;
        let sequences = copy_sequences(from.connection(), to.connection());
        journal.step("set the sequences", sequences).await?;
        let reverse = async {
            if self.switchover.kind != SwitchoverKind::Rehearsal {
                Box::pin(from.classify_hooks(to)).await?;
            }
            from.follow_from(&pair.replica.log_id(), &drained).await?;
            to.create_slot(&pair.source.slot).await
        };
        let slot_lsn = journal.step("set up replication back", reverse).await?;
        // Check after the last wait, because the fence does not prevent the creation of large objects.
        check_same_capture(from, &pair.source.publication, capture).await?;
        // Do this last, because it cannot be undone.
        if self.switchover.kind != SwitchoverKind::Rehearsal
            && let Some((console, planned)) = &mut console
        {
            let redirect = Box::pin(self.redirect(console, planned, pair));
            journal.step("redirect PgBouncer", redirect).await?;
        }
        Ok((drained.checkpoint, slot_lsn))
    }
}
