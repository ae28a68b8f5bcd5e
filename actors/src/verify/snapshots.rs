//! Takes snapshots of a logical replica and its source at the same position.
//!
//! The source's snapshot comes from a temporary slot, so it contains exactly the transactions
//! committed before the slot's position. A gate pauses the applier at that position until the
//! replica has a snapshot too. The applier then resumes, and the tables are read in the two
//! snapshots. Correctness does not rely on the gate: the position stored in the replica's snapshot
//! and the change log prove that the replica is at that position.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    apply::verify::{VerifyOptions, VerifyProgress},
    backoff::Backoff,
    checkpoint::Checkpoint,
    codes::{initial_copy::SNAPSHOT_WAITS, verify as codes},
    lsn::Lsn,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    log::{ChangeLog, gate::GateGuard, reach::complete_before},
    postgres::{
        Config,
        copy::{CopyError, Snapshot},
        verify::{Pair, Side},
    },
};

/// Initial interval for polling the replica's position.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Maximum poll interval, which bounds how long the replica is paused unnecessarily.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Information about a replica that only the node has.
pub trait ReplicaContext: Send + Sync {
    /// Converts an LSN of the source's server to a change log position.
    fn position(&self, lsn: Lsn) -> Lsn;

    /// Returns why the replica cannot advance without intervention, or `None` if it can.
    fn stall_reason(&self) -> Option<String>;

    /// Returns whether tables of the replica are being copied again.
    fn is_recopying(&self) -> bool;
}

/// The two databases of a comparison. Dropping this value resumes the replica.
pub struct Snapshots<'a> {
    pub source: Config,
    /// Connection settings for the replica.
    pub target: Config,
    /// The change log's ID in the replica: `pgcapture.sources.id`.
    pub id: String,
    /// The source's change log.
    pub log: Arc<dyn ChangeLog>,
    /// Controls the gate that pauses the replica's applier.
    pub gate: GateGuard,
    pub context: &'a dyn ReplicaContext,
    /// Publishes the comparison's progress.
    pub progress: watch::Sender<VerifyProgress>,
}

impl Snapshots<'_> {
    /// Like [`Self::take_and_hold`], but lets the replica continue.
    pub(super) async fn take(&self, options: &VerifyOptions) -> Result<Pair, CopyError> {
        let pair = self.take_and_hold(options).await?;
        self.gate.open();
        Ok(pair)
    }

    /// Takes a snapshot of each side at the same position, and leaves the gate closed at that
    /// position. Waits for tables that are being copied again.
    pub(super) async fn take_and_hold(&self, options: &VerifyOptions) -> Result<Pair, CopyError> {
        let (started, wait_max) = (Instant::now(), options.wait_max);
        loop {
            if let Some(pair) = self.try_take(options).await? {
                return Ok(pair);
            }
            // A recopy ends only when the applier reaches the position of its rows.
            self.gate.open();
            if started.elapsed() >= wait_max {
                let what = format!("a table is still being copied again after {wait_max:?}");
                return Err(CopyError::check(&codes::POSITION_NOT_REACHED, what));
            }
            self.report_progress("waiting for a table that is being copied again".to_owned());
            sleep(POLL_INTERVAL_MAX).await;
        }
    }

    /// Returns `None` if a table is being copied again.
    async fn try_take(&self, options: &VerifyOptions) -> Result<Option<Pair>, CopyError> {
        self.check_moving()?;
        if self.context.is_recopying() {
            return Ok(None);
        }
        let VerifyOptions {
            parallel, wait_max, ..
        } = *options;
        let mut replica = Side::replica(&self.target, parallel).await?;
        self.report_progress("waiting for a snapshot of the source".to_owned());
        // The snapshot's position is not known yet, so close the gate at the current end of the
        // change log, which precedes it.
        let end = self.log.tail().borrow().resume_lsn;
        self.gate.close_at(end);
        let snapshot = Snapshot::take(&self.source).await.map_err(|error| {
            match error.error_code() == &SNAPSHOT_WAITS {
                true => CopyError::check(&codes::NO_SNAPSHOT, error.to_string()),
                false => error,
            }
        })?;
        let at = self.context.position(snapshot.at());
        self.gate.close_at(at);
        let source = Side::source(&self.source, &snapshot, parallel).await?;
        self.report_progress(format!("waiting for the replica to reach {at}"));
        let arrived = timeout(wait_max, self.wait_for_replica(&mut replica, at)).await;
        let has_arrived = arrived.map_err(|_elapsed| {
            let what = format!("the replica has not reached {at} within {wait_max:?}");
            CopyError::check(&codes::POSITION_NOT_REACHED, what)
        })??;
        if !has_arrived || replica.has_stale_tables().await? {
            return Ok(None);
        }
        let pair = Pair::new(source, replica, at, options.compares_schema);
        pair.await.map(Some)
    }

    /// Takes snapshots of the replica until one contains exactly the transactions committed before
    /// `at`. Returns `false` if a recopy starts first.
    async fn wait_for_replica(&self, replica: &mut Side, at: Lsn) -> Result<bool, CopyError> {
        let mut backoff = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        loop {
            self.log.request_progress(at);
            let applied = replica.snapshot(&self.id).await?;
            let is_there = self.is_at(applied, at).await;
            if is_there.map_err(|what| CopyError::check(&codes::POSITION_NOT_REACHED, what))? {
                return Ok(true);
            }
            replica.commit().await?;
            self.check_moving()?;
            if self.context.is_recopying() {
                return Ok(false);
            }
            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    async fn is_at(&self, applied: Option<Checkpoint>, at: Lsn) -> Result<bool, String> {
        let applied = applied.ok_or("the replica has no position in pgcapture.sources")?;
        if applied.lsn >= at {
            return Err(format!("the replica is at {applied}, past {at}"));
        }
        let complete = complete_before(&*self.log, applied).await;
        Ok(complete.map_err(|error| error.to_string())? >= at)
    }

    fn check_moving(&self) -> Result<(), CopyError> {
        let why = self.context.stall_reason();
        why.map_or(Ok(()), |why| {
            Err(CopyError::check(&codes::POSITION_NOT_REACHED, why))
        })
    }

    pub(super) fn report_progress(&self, doing: String) {
        self.progress.send_modify(|progress| progress.step = doing);
    }
}
