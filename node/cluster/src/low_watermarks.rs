//! Low watermarks: the position up to which every consumer of a stream has processed its changes.
//!
//! The low watermark is the minimum of the subscriptions' committed positions in the cluster state
//! and of the positions that this node knows for readers on other nodes. In a cluster the
//! replication slot is the durable source of truth, so it may be advanced only up to the low
//! watermark.

use std::{fmt::Debug, sync::Arc};

use pgcapture_actors::{
    consensus::Consensus,
    log::embedded::Consumers,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{Cursor, Source},
    lsn::Lsn,
};
use tokio::sync::watch;

use crate::peer_log::readers::RemoteReaders;

/// Read access to the committed positions of all subscriptions.
pub trait LowWatermarks: Debug + Send + Sync {
    /// Returns the lowest committed position of a stream, or `None` if the stream has no
    /// subscription.
    fn low_watermark(&self, stream: &str) -> Option<Checkpoint>;

    /// Returns the committed position of each subscription of a stream, with the consumer's name.
    fn cursors(&self, stream: &str) -> Vec<(String, Arc<Cursor>)>;

    /// Watches a counter that is incremented whenever a committed position changes.
    fn moves(&self) -> watch::Receiver<u64>;
}

/// Reports consumer progress to change logs, which need it when their disk is low on space.
#[derive(Debug)]
pub struct ConsumerProgress {
    pub consensus: Arc<dyn Consensus>,
    pub low_watermarks: Arc<dyn LowWatermarks>,
    /// Readers on other nodes.
    pub readers: RemoteReaders,
}

impl Consumers for ConsumerProgress {
    fn consumed_through(&self, source: &str) -> Option<Checkpoint> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let stream = &state.sources.get(source)?.stream;
        let taken = *self.readers.low_watermark(source).borrow();
        let least = [self.low_watermarks.low_watermark(stream), taken]
            .into_iter()
            .flatten()
            .min();
        // With no subscription and no remote reader, no consumer needs any change.
        Some(least.unwrap_or(Checkpoint::new(Lsn(u64::MAX), u32::MAX)))
    }

    fn cursors(&self, source: &str) -> Option<Vec<(String, Arc<Cursor>)>> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let source = state.sources.get(source)?;
        Some(self.low_watermarks.cursors(&source.stream))
    }
}

/// Tracks the low watermark of one stream until it is dropped.
#[derive(Debug)]
pub struct LowWatermark {
    /// The current low watermark, or `None` if the stream has no subscription and no remote reader.
    pub current: watch::Receiver<Option<Checkpoint>>,
    _task: Task<()>,
}

impl LowWatermark {
    /// Starts tracking the committed positions of a source's stream and its readers on other nodes.
    pub fn follow(
        low_watermarks: Arc<dyn LowWatermarks>,
        readers: RemoteReaders,
        source: &Source,
    ) -> Self {
        let (mut moves, mut taken) = (low_watermarks.moves(), readers.low_watermark(&source.name));
        let stream = source.stream.clone();
        let low_watermark = move |taken: Option<Checkpoint>| {
            let both = [low_watermarks.low_watermark(&stream), taken];
            both.into_iter().flatten().min()
        };
        let (least_tx, current) = watch::channel(low_watermark(*taken.borrow_and_update()));
        let task = spawn(TaskKind::Sources, &source.name, async move {
            loop {
                tokio::select! {
                    changed = moves.changed() => if changed.is_err() { return },
                    changed = taken.changed() => if changed.is_err() { return },
                }
                let now = low_watermark(*taken.borrow_and_update());
                least_tx.send_if_modified(|before| std::mem::replace(before, now) != now);
            }
        });
        Self {
            current,
            _task: task,
        }
    }
}
