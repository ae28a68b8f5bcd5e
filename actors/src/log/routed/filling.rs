//! Fills the missing ranges of a change log from the other nodes that have them.
//!
//! The change log of a source's owner may contain a gap entry in place of changes that only an
//! earlier owner has (see [`pgcapture_engine::cluster::MissingRange`]). A reader that reaches such an entry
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
//! - While it reads a missing range, the reader holds none of the owner's entries. It may then wait
//!   for memory without a deadlock.

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{CutoverPoint, MissingRange},
    delivery::ledger::before,
    log::batch::{Batch, MalformedBatch},
};
use tokio::time::{Instant, Sleep, sleep};

use super::reader::RoutedReader;
use crate::{
    log::{ChangeLog, LogError, LogReader, Start},
    memory::MemoryBudget,
};

/// How long a reader waits for an unreachable node before reporting it. A restart takes less time.
pub const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Poll interval while waiting for an unreachable node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The nodes that may have the missing ranges of a source's change log.
#[async_trait]
pub trait Holders: std::fmt::Debug + Send + Sync {
    /// Returns the first missing range after `after` and up to `last`. Searches the change log of
    /// `node`, or of all nodes if it is `None`.
    fn first_missing_range(
        &self,
        node: Option<u64>,
        after: Checkpoint,
        last: Checkpoint,
    ) -> Option<MissingRange>;

    /// Returns the point of the source's latest switchover.
    fn cutover_point(&self) -> Option<CutoverPoint>;

    /// Returns the change logs of all cluster nodes, in their current state.
    async fn logs(&self) -> Vec<NodeLog>;

    /// Reports that no node has the changes between `after` and the end of `missing_range`.
    async fn report_lost(&self, after: Checkpoint, missing_range: &MissingRange);
}

/// The change log of one node.
#[derive(Debug)]
pub struct NodeLog {
    /// The node's id.
    pub node: u64,
    /// The node's change log. [`LogError::Removed`] means that it has none. After any other error
    /// it may have one.
    pub log: Result<Arc<dyn ChangeLog>, LogError>,
}

/// A reader that fills missing ranges from other nodes.
pub(super) struct FillingReader {
    owner: RoutedReader,
    holders: Arc<dyn Holders>,
    /// The last entry that was returned or deliberately skipped, or the entry after which reading
    /// started.
    position: Option<Checkpoint>,
    /// The owner's entries from the missing range onwards, held until the reader reaches it.
    waiting: Option<Batch>,
    fill: Option<RangeFill>,
    /// The gap entry that will be returned, because no node has the changes that it replaces.
    lost: Option<Checkpoint>,
}

/// The state of reading one missing range from other nodes.
struct RangeFill {
    range: MissingRange,
    since: Instant,
    step: Step,
}

enum Step {
    Searching(BoxFuture<'static, Result<SearchResult, LogError>>),
    Reading(RangePart),
    Pausing(Pin<Box<Sleep>>),
}

/// The result of searching all nodes.
enum SearchResult {
    Part(RangePart, Batch),
    /// No entries are missing between the position and the end of the range.
    Complete,
    NotFound,
}

/// The part of a missing range that one node's change log has.
struct RangePart {
    log: Arc<dyn ChangeLog>,
    reader: Box<dyn LogReader>,
    /// The first entry of that change log that is not wanted.
    end: Checkpoint,
    /// Whether that change log has a missing range of its own here.
    has_missing_range: bool,
    is_past: bool,
}

impl RangePart {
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

    /// Returns whether this part extends to the end of `missing_range` with nothing missing. Call only after
    /// `next` has returned `None`.
    fn is_complete(&self, holders: &dyn Holders, missing_range: &MissingRange) -> bool {
        let resume_lsn = self.log.tail().borrow().resume_lsn;
        // A node that has stopped right after a switchover has not yet moved its change log to the next database.
        let point = holders
            .cutover_point()
            .filter(|it| it.is_next_for(resume_lsn));
        let reaches = point.map_or(resume_lsn, |it| it.to) >= missing_range.end();
        !self.has_missing_range && (self.is_past || reaches)
    }
}

/// Searches for the entries that follow `after` within a missing range, and reports them as lost if no node has them.
async fn search(
    holders: Arc<dyn Holders>,
    mut after: Checkpoint,
    missing_range: MissingRange,
    memory: Option<MemoryBudget>,
) -> Result<SearchResult, LogError> {
    let (holders, memory) = (&*holders, memory.as_ref());
    loop {
        let found = search_nodes(holders, after, &missing_range, memory).await?;
        if !matches!(found, SearchResult::NotFound) {
            return Ok(found);
        }
        // An earlier owner may have the entries behind a missing range of its own, in which no entry is left.
        let inner = holders.first_missing_range(None, after, missing_range.until);
        let Some(inner) = inner.filter(|it| it.until < missing_range.until) else {
            break;
        };
        match search_nodes(holders, after, &inner, memory).await? {
            SearchResult::Complete => after = inner.until,
            SearchResult::Part(..) | SearchResult::NotFound => break,
        }
    }
    holders.report_lost(after, &missing_range).await;
    Ok(SearchResult::NotFound)
}

/// Searches all nodes for the entries that directly follow `after` within a missing range.
async fn search_nodes(
    holders: &dyn Holders,
    after: Checkpoint,
    missing_range: &MissingRange,
    memory: Option<&MemoryBudget>,
) -> Result<SearchResult, LogError> {
    let mut unavailable = None;
    for NodeLog { node, log } in holders.logs().await {
        let found = match log {
            Ok(log) => open(holders, node, log, after, missing_range, memory).await,
            Err(error) => Err(error),
        };
        match found {
            Ok(SearchResult::NotFound) | Err(LogError::Removed { .. }) => {}
            Ok(found) => return Ok(found),
            Err(error) => unavailable = Some(error),
        }
    }
    unavailable.map_or(Ok(SearchResult::NotFound), Err)
}

async fn open(
    holders: &dyn Holders,
    node: u64,
    log: Arc<dyn ChangeLog>,
    after: Checkpoint,
    missing_range: &MissingRange,
    memory: Option<&MemoryBudget>,
) -> Result<SearchResult, LogError> {
    let own = holders.first_missing_range(Some(node), after, missing_range.until);
    let reader = match memory {
        Some(memory) => {
            log.open_throttled_reader(Start::After(after), memory)
                .await?
        }
        None => log.open_reader(Start::After(after)).await?,
    };
    let mut stretch = RangePart {
        log,
        reader,
        has_missing_range: own.is_some(),
        end: own.map_or(Checkpoint::new(missing_range.end(), 0), |own| own.until),
        is_past: false,
    };
    Ok(match stretch.next().await? {
        Some(batch) => SearchResult::Part(stretch, batch),
        None if stretch.is_complete(holders, missing_range) => SearchResult::Complete,
        None => SearchResult::NotFound,
    })
}

impl FillingReader {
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
            fill: None,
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
        while let Some(missing_range) = self.holders.first_missing_range(None, after, last) {
            let parts = batch.clone().split(missing_range.until);
            let (whole, rest) = parts.map_err(|error| damaged(&error))?;
            // Skip the range unless this change log has an entry at its end. It may be missing only from another node's
            // change log.
            if rest
                .span
                .is_none_or(|(first, _)| first != missing_range.until)
            {
                after = missing_range.until;
                continue;
            }
            self.waiting = Some(rest);
            if whole.span.is_some() {
                return Ok(Some(self.returned(whole)));
            }
            // A reader that starts immediately before the gap entry misses nothing.
            if after >= before(missing_range.until) {
                self.pass(&missing_range)?;
                return Ok(None);
            }
            self.waiting = None;
            self.owner.restart_after(after);
            self.fill = Some(self.start_fill(missing_range));
            return Ok(None);
        }
        Ok(Some(self.returned(batch)))
    }

    fn start_fill(&self, range: MissingRange) -> RangeFill {
        let step = self.start_search(&range);
        let since = Instant::now();
        RangeFill { range, since, step }
    }

    fn start_search(&self, missing_range: &MissingRange) -> Step {
        let after = self.position.unwrap_or_default();
        Step::Searching(Box::pin(search(
            Arc::clone(&self.holders),
            after,
            missing_range.clone(),
            self.owner.memory().cloned(),
        )))
    }

    /// Continues after a missing range that has been filled completely.
    fn pass(&mut self, missing_range: &MissingRange) -> Result<(), LogError> {
        self.position = Some(missing_range.until);
        if let Some(rest) = self.waiting.take() {
            let rest = rest
                .after(missing_range.until)
                .map_err(|error| damaged(&error))?;
            self.waiting = rest.span.is_some().then_some(rest);
        }
        Ok(())
    }

    /// Returns the next batch of the missing range being read from other nodes. Returns `None` if
    /// no such read is in progress any more.
    async fn next_from_fill(&mut self) -> Result<Option<Batch>, LogError> {
        while let Some(detour) = &mut self.fill {
            let missing_range = detour.range.clone();
            let next = match &mut detour.step {
                Step::Pausing(pause) => {
                    pause.await;
                    None
                }
                Step::Reading(stretch) => match stretch.next().await {
                    Ok(Some(batch)) => return Ok(Some(self.returned(batch))),
                    Ok(None) if stretch.is_complete(&*self.holders, &missing_range) => {
                        Some(SearchResult::Complete)
                    }
                    // Search again: another node may have more, or this node may once it is
                    // reachable again.
                    Ok(None) | Err(_) => None,
                },
                Step::Searching(found) => match found.await {
                    Ok(found) => Some(found),
                    Err(error) => {
                        let since = detour.since;
                        if since.elapsed() < UNREACHABLE_TIMEOUT {
                            detour.step = Step::Pausing(Box::pin(sleep(POLL_INTERVAL)));
                            continue;
                        }
                        self.fill = Some(self.start_fill(missing_range.clone()));
                        return Err(missing(&missing_range, error));
                    }
                },
            };
            match next {
                None => {
                    let step = self.start_search(&missing_range);
                    if let Some(detour) = &mut self.fill {
                        detour.step = step;
                    }
                }
                Some(SearchResult::Part(stretch, batch)) => {
                    detour.since = Instant::now();
                    detour.step = Step::Reading(stretch);
                    return Ok(Some(self.returned(batch)));
                }
                Some(SearchResult::Complete) => {
                    self.fill = None;
                    self.pass(&missing_range)?;
                    self.owner.restart_after(missing_range.until);
                }
                Some(SearchResult::NotFound) if missing_range.reason.is_some() => {
                    self.fill = None;
                    self.lost = Some(missing_range.until);
                    self.owner.restart_after(self.position.unwrap_or_default());
                }
                Some(SearchResult::NotFound) => {
                    self.fill = Some(self.start_fill(missing_range.clone()));
                    return Err(LogError::Removed {
                        asked: self.position.unwrap_or_default().to_string(),
                        earliest: Checkpoint::new(missing_range.end(), 0),
                    });
                }
            }
        }
        Ok(None)
    }
}

/// Adds to the error which changes the reader is waiting for, and what the operator can do.
fn missing(missing_range: &MissingRange, error: LogError) -> LogError {
    let LogError::Unreachable { node, reason } = error else {
        return error;
    };
    let end = missing_range.end();
    let reason = format!(
        "{reason}; changes before {end} that this consumer has not received may exist only on that node's \
         disk: start the node, or accept their loss with: pgcapture cluster remove {node}"
    );
    LogError::Unreachable { node, reason }
}

fn damaged(error: &MalformedBatch) -> LogError {
    LogError::Closed {
        reason: error.to_string(),
    }
}

#[async_trait]
impl LogReader for FillingReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.next_from_fill().await? {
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
            if let Some(batch) = self.next_from_fill().await? {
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
