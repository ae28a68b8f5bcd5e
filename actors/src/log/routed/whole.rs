//! Fills the missing ranges of a change log from the other nodes that have them.
//!
//! The change log of a source's owner may contain a gap entry in place of changes that only an
//! earlier owner has (see [`pgcapture_engine::cluster::Hole`]). A reader that reaches such an entry
//! queries every node, reads the missing range from there, and resumes after the gap entry.
//!
//! If a node that may have more is unreachable, the reader waits, and then reports which node it is
//! waiting for. If no node has the changes, the reader returns the gap entry.
//!
//! This module is responsible for the order of entries. [`Holders`] supplies the locations of the
//! change logs.
//!
//! # Invariants
//!
//! - A dropped call loses nothing, because the pending search and the entries already read are
//!   stored in the reader.

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::Hole,
    delivery::ledger::before,
    log::batch::{Batch, MalformedBatch},
};
use tokio::time::{Instant, Sleep, sleep};

use super::reader::RoutedReader;
use crate::log::{ChangeLog, LogError, LogReader, Start};

/// How long a reader waits for an unreachable node before reporting it. A restart takes less time.
const AWAY_MAX: Duration = Duration::from_secs(10);

/// Poll interval while waiting for an unreachable node.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The nodes that may have the missing ranges of a source's change log.
#[async_trait]
pub trait Holders: std::fmt::Debug + Send + Sync {
    /// Returns the first missing range after `after` and up to `last`. Searches the change log of
    /// `node`, or of all nodes if it is `None`.
    fn first_hole(&self, node: Option<u64>, after: Checkpoint, last: Checkpoint) -> Option<Hole>;

    /// Returns the change logs of all cluster nodes, in their current state.
    async fn logs(&self) -> Vec<Held>;

    /// Reports that no node has the changes between `after` and the end of `hole`.
    async fn lost(&self, after: Checkpoint, hole: &Hole);
}

/// The change log of one node.
#[derive(Debug)]
pub struct Held {
    /// The node's id.
    pub node: u64,
    /// The node's change log. [`LogError::Removed`] means that it has none. After any other error
    /// it may have one.
    pub log: Result<Arc<dyn ChangeLog>, LogError>,
}

/// A reader that fills missing ranges from other nodes.
pub(super) struct WholeReader {
    owner: RoutedReader,
    holders: Arc<dyn Holders>,
    /// The last entry that was returned or deliberately skipped, or the entry after which reading
    /// started.
    position: Option<Checkpoint>,
    /// The owner's entries from the missing range onwards, held until that range has been read.
    waiting: Option<Batch>,
    detour: Option<Detour>,
    /// The gap entry that will be returned, because no node has the changes that it replaces.
    lost: Option<Checkpoint>,
}

/// The state of reading one missing range from other nodes.
struct Detour {
    hole: Hole,
    since: Instant,
    step: Step,
}

enum Step {
    Looking(BoxFuture<'static, Result<Found, LogError>>),
    Reading(Stretch),
    Pausing(Pin<Box<Sleep>>),
}

/// The result of searching all nodes.
enum Found {
    Stretch(Stretch, Batch),
    /// No entries are missing between the position and the end of the range.
    Whole,
    Nowhere,
}

/// The part of a missing range that one node's change log has.
struct Stretch {
    log: Arc<dyn ChangeLog>,
    reader: Box<dyn LogReader>,
    /// The first entry of that change log that is not wanted.
    end: Checkpoint,
    /// Whether that change log has a missing range of its own here.
    has_hole: bool,
    is_past: bool,
}

impl Stretch {
    /// Returns the next entries, or `None` if there are no more.
    async fn next(&mut self) -> Result<Option<Batch>, LogError> {
        while !self.is_past {
            let Some(batch) = self.reader.try_next().await? else {
                break;
            };
            let (wanted, rest) = batch.split(self.end).map_err(|error| damaged(&error))?;
            self.is_past = rest.span.is_some();
            if wanted.span.is_some() {
                return Ok(Some(wanted));
            }
        }
        Ok(None)
    }

    /// Returns whether this part extends to the end of `hole` with nothing missing. Call only after
    /// `next` has returned `None`.
    fn is_whole(&self, hole: &Hole) -> bool {
        let reaches = self.log.tail().borrow().resume_lsn >= hole.end();
        !self.has_hole && (self.is_past || reaches)
    }
}

/// Searches all nodes for the entries that follow `after` within a missing range.
async fn look(holders: Arc<dyn Holders>, after: Checkpoint, hole: Hole) -> Result<Found, LogError> {
    let mut away = None;
    for Held { node, log } in holders.logs().await {
        let own = holders.first_hole(Some(node), after, hole.until);
        let found = match log {
            Ok(log) => open(log, own, after, &hole).await,
            Err(error) => Err(error),
        };
        match found {
            Ok(Found::Nowhere) | Err(LogError::Removed { .. }) => {}
            Ok(found) => return Ok(found),
            Err(error) => away = Some(error),
        }
    }
    if let Some(error) = away {
        return Err(error);
    }
    holders.lost(after, &hole).await;
    Ok(Found::Nowhere)
}

async fn open(
    log: Arc<dyn ChangeLog>,
    own: Option<Hole>,
    after: Checkpoint,
    hole: &Hole,
) -> Result<Found, LogError> {
    let reader = log.open_reader(Start::After(after)).await?;
    let mut stretch = Stretch {
        log,
        reader,
        has_hole: own.is_some(),
        end: own.map_or(Checkpoint::new(hole.end(), 0), |own| own.until),
        is_past: false,
    };
    Ok(match stretch.next().await? {
        Some(batch) => Found::Stretch(stretch, batch),
        None if stretch.is_whole(hole) => Found::Whole,
        None => Found::Nowhere,
    })
}

impl WholeReader {
    pub(super) fn new(
        owner: RoutedReader,
        holders: Arc<dyn Holders>,
        position: Option<Checkpoint>,
    ) -> Self {
        Self {
            owner,
            holders,
            position,
            waiting: None,
            detour: None,
            lost: None,
        }
    }

    fn returned(&mut self, batch: Batch) -> Batch {
        self.position = batch.span.map_or(self.position, |(_, last)| Some(last));
        batch
    }

    /// Accepts the owner's next batch up to the first missing range. Returns `None` if the batch
    /// starts with one.
    fn take(&mut self, batch: Batch) -> Result<Option<Batch>, LogError> {
        let Some((first, last)) = batch.span else {
            return Ok(None);
        };
        let mut after = self
            .position
            .unwrap_or(first)
            .max(self.lost.unwrap_or_default());
        while let Some(hole) = self.holders.first_hole(None, after, last) {
            let parts = batch.clone().split(hole.until);
            let (whole, rest) = parts.map_err(|error| damaged(&error))?;
            // The range may be missing only from another node's change log. This change log then
            // has an entry at exactly that position only by coincidence.
            if rest.span.is_none_or(|(first, _)| first != hole.until) {
                after = hole.until;
                continue;
            }
            self.waiting = Some(rest);
            if whole.span.is_some() {
                return Ok(Some(self.returned(whole)));
            }
            // A reader that starts immediately before the gap entry misses nothing.
            if after >= before(hole.until) {
                self.pass(&hole)?;
                return Ok(None);
            }
            self.detour = Some(self.set_out(hole));
            return Ok(None);
        }
        Ok(Some(self.returned(batch)))
    }

    fn set_out(&self, hole: Hole) -> Detour {
        let step = self.look_for(&hole);
        let since = Instant::now();
        Detour { hole, since, step }
    }

    fn look_for(&self, hole: &Hole) -> Step {
        let after = self.position.unwrap_or_default();
        Step::Looking(Box::pin(look(
            Arc::clone(&self.holders),
            after,
            hole.clone(),
        )))
    }

    /// Continues after a missing range that has been filled completely.
    fn pass(&mut self, hole: &Hole) -> Result<(), LogError> {
        self.position = Some(hole.until);
        if let Some(rest) = self.waiting.take() {
            let rest = rest.after(hole.until).map_err(|error| damaged(&error))?;
            self.waiting = rest.span.is_some().then_some(rest);
        }
        Ok(())
    }

    /// Returns the next batch of the missing range being read from other nodes. Returns `None` if
    /// no such read is in progress any more.
    async fn go_round(&mut self) -> Result<Option<Batch>, LogError> {
        while let Some(detour) = &mut self.detour {
            let hole = detour.hole.clone();
            let next = match &mut detour.step {
                Step::Pausing(pause) => {
                    pause.await;
                    None
                }
                Step::Reading(stretch) => match stretch.next().await {
                    Ok(Some(batch)) => return Ok(Some(self.returned(batch))),
                    Ok(None) if stretch.is_whole(&hole) => Some(Found::Whole),
                    // Search again: another node may have more, or this node may once it is
                    // reachable again.
                    Ok(None) | Err(_) => None,
                },
                Step::Looking(found) => match found.await {
                    Ok(found) => Some(found),
                    Err(error) => {
                        let since = detour.since;
                        if since.elapsed() < AWAY_MAX {
                            detour.step = Step::Pausing(Box::pin(sleep(LOOK_EVERY)));
                            continue;
                        }
                        self.detour = Some(self.set_out(hole.clone()));
                        return Err(missing(&hole, error));
                    }
                },
            };
            match next {
                None => {
                    let step = self.look_for(&hole);
                    if let Some(detour) = &mut self.detour {
                        detour.step = step;
                    }
                }
                Some(Found::Stretch(stretch, batch)) => {
                    detour.since = Instant::now();
                    detour.step = Step::Reading(stretch);
                    return Ok(Some(self.returned(batch)));
                }
                Some(Found::Whole) => {
                    self.detour = None;
                    self.pass(&hole)?;
                }
                Some(Found::Nowhere) if hole.reason.is_some() => {
                    self.detour = None;
                    self.lost = Some(hole.until);
                }
                Some(Found::Nowhere) => {
                    self.detour = Some(self.set_out(hole.clone()));
                    return Err(LogError::Removed {
                        asked: self.position.unwrap_or_default().to_string(),
                        earliest: Checkpoint::new(hole.end(), 0),
                    });
                }
            }
        }
        Ok(None)
    }
}

/// Adds to the error which changes the reader is waiting for, and what the operator can do.
fn missing(hole: &Hole, error: LogError) -> LogError {
    let LogError::Away { node, reason } = error else {
        return error;
    };
    let end = hole.end();
    let reason = format!(
        "{reason}; changes before {end} that this consumer has not received may exist only on that node's \
         disk: start the node, or accept their loss with: pgcapture cluster remove {node}"
    );
    LogError::Away { node, reason }
}

fn damaged(error: &MalformedBatch) -> LogError {
    LogError::Closed {
        reason: error.to_string(),
    }
}

#[async_trait]
impl LogReader for WholeReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.go_round().await? {
                return Ok(batch);
            }
            let batch = match self.waiting.take() {
                Some(batch) => batch,
                None => self.owner.next().await?,
            };
            if let Some(batch) = self.take(batch)? {
                return Ok(batch);
            }
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.go_round().await? {
                return Ok(Some(batch));
            }
            let batch = match self.waiting.take() {
                Some(batch) => Some(batch),
                None => self.owner.try_next().await?,
            };
            let Some(batch) = batch else {
                return Ok(None);
            };
            if let Some(batch) = self.take(batch)? {
                return Ok(Some(batch));
            }
        }
    }
}
