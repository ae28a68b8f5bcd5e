//! The Raft state machine: applies committed entries to this node's store, for openraft.
//!
//! Entries arrive as a stream. Each chunk is applied in one transaction, together with the applied
//! log id and the membership at that point. Waiting clients get their responses after that
//! transaction.

use std::{io, sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    entry::RaftEntry as _,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use pgcapture_engine::codes;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    snapshot::{Snapshot, SnapshotFile, Snapshots, is_transient},
    types::{LogId, Reply, SnapshotMeta, StoredMembership, Types, read_applied_state, to_bytes},
};
use crate::store::{Batch, MetaKey, Store};

/// The maximum number of entries applied in one transaction.
const APPLY_CHUNK: usize = 256;

/// The retry interval for a snapshot operation that failed for lack of disk space or file
/// descriptors.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The Raft state machine. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct StateMachine {
    store: Store,
    snapshots: Snapshots,
}

impl StateMachine {
    pub(crate) const fn new(store: Store, snapshots: Snapshots) -> Self {
        Self { store, snapshots }
    }

    /// Runs a snapshot operation, retrying while disk space or file descriptors are exhausted.
    /// These errors are transient, but openraft treats every error as fatal to the node.
    async fn retry_transient<T: Send + 'static>(
        &self,
        work: impl Fn(&Store, &Snapshots) -> io::Result<T> + Send + Sync + 'static,
    ) -> io::Result<T> {
        let work = Arc::new(work);
        let mut is_reported = false;
        loop {
            let (machine, work) = (self.clone(), Arc::clone(&work));
            let done = spawn_blocking(move || work(&machine.store, &machine.snapshots)).await;
            let done = done.map_err(io::Error::other)?;
            match &done {
                Err(error) if is_transient(error) && !self.store.has_given_up() => {
                    if !is_reported {
                        let full = &codes::node::STORE_FAILED;
                        tracing::warn!(code = full.code, %error, "a snapshot of the cluster state is waiting \
                             for disk space");
                    }
                    is_reported = true;
                    sleep(RETRY_AFTER).await;
                }
                Ok(_) | Err(_) => return done,
            }
        }
    }

    async fn apply_chunk(&self, chunk: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let mut batch = Batch::default();
        let mut waiting: Vec<(bool, Option<ApplyResponder<Types>>)> = Vec::new();
        let mut last = None;
        for (entry, responder) in chunk {
            let log_id = entry.log_id();
            last = Some(log_id);
            let is_request = match entry.payload {
                EntryPayload::Normal(request) => {
                    batch.requests.push(request);
                    true
                }
                EntryPayload::Membership(membership) => {
                    let stored = StoredMembership::new(Some(log_id), membership);
                    batch.meta.push((MetaKey::Membership, to_bytes(&stored)?));
                    false
                }
                EntryPayload::Blank => false,
            };
            waiting.push((is_request, responder));
        }
        batch.meta.push((MetaKey::Applied, to_bytes(&last)?));
        let applied_index = last.map_or(0, |last| last.index());
        let store = self.store.clone();
        let applied = spawn_blocking(move || store.apply(batch)).await;
        let outcomes = applied
            .map_err(io::Error::other)?
            .map_err(io::Error::other)?;
        metrics::gauge!("pgcapture_raft_applied_index").set(applied_index as f64);
        let mut outcomes = outcomes.into_iter();
        for (is_request, responder) in waiting {
            let outcome = if is_request { outcomes.next() } else { None };
            if let Some(responder) = responder {
                responder.send(Reply(outcome));
            }
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        read_applied_state(|mark| self.store.meta(mark).map_err(io::Error::other))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(APPLY_CHUNK);
        while let Some(chunk) = chunks.next().await {
            self.apply_chunk(chunk.into_iter().collect::<io::Result<_>>()?)
                .await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        let meta = meta.clone();
        self.retry_transient(move |store, snapshots| snapshots.install(store, &meta, &snapshot))
            .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.retry_transient(|_, snapshots| snapshots.newest())
            .await
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.retry_transient(|store, snapshots| snapshots.build(store))
            .await
    }
}
