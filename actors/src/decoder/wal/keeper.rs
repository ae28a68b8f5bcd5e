//! The slot keeper: moves the slot while the WAL reader runs, and compares the reader's samples
//! with pgoutput's output.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    lsn::Lsn,
    slot::{
        advance::{AdvancePace, Move, SlotProgress},
        history::History,
        reader_choice::Handover,
    },
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use super::sampler::Sample;
use crate::{
    agent::{error::AgentError, host::AgentHost, status::AgentStatus},
    decoder::slot_reader::is_shutting_down,
    postgres::{
        Config,
        wal::{HeldSlot, WalError},
    },
};

/// How often to check that we still hold the slot, and whether to advance it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often to probe for a smart shutdown, which waits for our sessions without notifying them.
const SHUTDOWN_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why the WAL reader stops.
#[derive(Debug)]
pub(super) enum Stop {
    Drained,
    Chosen(Handover),
    /// pgoutput produces different output between these positions.
    Differs(Lsn, Lsn),
    Wal(WalError),
    /// An error that ends the pipeline.
    Failed(AgentError),
}

impl From<WalError> for Stop {
    fn from(error: WalError) -> Self {
        Self::Wal(error)
    }
}

impl From<AgentError> for Stop {
    fn from(error: AgentError) -> Self {
        Self::Failed(error)
    }
}

/// State that the reader passes to the keeper. Only the final update wakes the keeper.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeeperControl {
    /// The slot must retain the WAL from this server LSN on, even if later changes are durable.
    pub(super) limit: Lsn,
    pub(super) is_behind: bool,
    /// The final position to confirm, set when the reader stops.
    pub(super) last: Option<Lsn>,
}

pub(super) struct Keeper {
    pub(super) config: Config,
    pub(super) slot: HeldSlot,
    pub(super) host: Arc<dyn AgentHost>,
    pub(super) may_replace: bool,
    pub(super) publication: String,
    pub(super) history: History,
    pub(super) confirmable: watch::Receiver<Lsn>,
    pub(super) control: watch::Receiver<KeeperControl>,
    pub(super) samples: mpsc::Receiver<Sample>,
    pub(super) status: Arc<watch::Sender<AgentStatus>>,
}

impl Keeper {
    pub(super) async fn run(mut self) -> Result<(), Stop> {
        let (started, mut pace, mut sample) = (Instant::now(), AdvancePace::default(), None);
        let mut probed = started;
        while timeout(POLL_INTERVAL, self.control.changed())
            .await
            .is_err()
        {
            self.slot.check().await?;
            if probed.elapsed() >= SHUTDOWN_PROBE_INTERVAL {
                probed = Instant::now();
                if is_shutting_down(&self.config).await {
                    return Err(AgentError::ServerShuttingDown.into());
                }
            }
            // Read the limit before checking for a sample. The reader sends a sample before it
            // moves the limit past the sample's start.
            let control = *self.control.borrow();
            sample = sample.or_else(|| self.samples.try_recv().ok());
            let limit = sample
                .as_ref()
                .map_or(control.limit, |sample: &Sample| sample.from);
            let target = self.history.lsn(*self.confirmable.borrow()).min(limit);
            let wal_limit = self.status.borrow().wal_forecast.limit_bytes;
            let (restart, oldest_xid) = self.slot.restart_point().await?;
            let progress = SlotProgress {
                restart,
                oldest_xid: sample.is_none().then_some(oldest_xid),
                confirmed: self.slot.position(),
                target,
                wal_limit,
                is_behind: control.is_behind,
                // Do not replace the slot while a sample is pending: the comparison needs it at the sample's start.
                may_replace: self.may_replace
                    && sample.is_none()
                    && self.host.supports_slot_replacement(),
            };
            self.move_slot(&mut pace, &progress, started).await?;
            if let Some(sample) = sample.take_if(|sample| sample.from == self.slot.position()) {
                self.compare(&sample).await?;
            }
        }
        let KeeperControl { limit, last, .. } = *self.control.borrow();
        self.slot
            .advance(self.history.lsn(last.unwrap_or_default()).min(limit))
            .await?;
        Ok(self.slot.release().await.map_err(WalError::Pg)?)
    }

    /// Advances or replaces the slot if `pace` decides that this is due. Times passed to `pace` are measured from
    /// `started`.
    async fn move_slot(
        &mut self,
        pace: &mut AdvancePace,
        progress: &SlotProgress,
        started: Instant,
    ) -> Result<(), WalError> {
        let now = started.elapsed();
        match pace.next(progress, now) {
            None => {}
            Some(Move::Advance) => {
                if pace.pinned_for(progress).is_zero() {
                    self.slot.advance(progress.target).await?;
                } else {
                    self.slot.advance_once(progress.target).await?;
                }
                pace.advanced(progress, now, started.elapsed());
            }
            Some(Move::CreateSuccessor) => {
                pace.created(self.slot.create_successor().await?, started.elapsed());
            }
            Some(Move::Replace) => match self.slot.replace(&self.config).await? {
                true => pace.replaced(started.elapsed()),
                false => pace.advanced(progress, now, started.elapsed()),
            },
        }
        Ok(())
    }

    async fn compare(&mut self, sample: &Sample) -> Result<(), Stop> {
        let theirs = self.slot.peek(&self.publication, sample.to).await;
        if theirs.map_err(WalError::Pg)? != sample.digest {
            return Err(Stop::Differs(sample.from, sample.to));
        }
        let bytes = sample.digest.bytes() as u64;
        self.status
            .send_modify(|status| status.reader.verified_bytes += bytes);
        Ok(())
    }
}
