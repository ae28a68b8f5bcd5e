//! Lifecycle of the change logs of this node's sources.
//!
//! A change log is opened for its readers, closed once another node owns the source, and deleted
//! when the source is removed.

use std::sync::Arc;

use futures_util::StreamExt as _;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Route, State},
    log::backend::LogBackend,
    lsn::Lsn,
};
use tokio_util::sync::CancellationToken;

use super::{Sources, error::log_diagnostic};
use crate::jobs::{RETRY_AFTER, STARTS_MAX};

impl Sources {
    /// Opens the change log of every source that this node owns, so that consumers can read before
    /// any agent runs. A failure is stored as the source's diagnostic.
    pub async fn open_logs(&self) {
        let state = Arc::clone(&self.consensus.state().borrow());
        let own = state.sources.values();
        let own = own.filter(|source| self.owns(&state, source));
        let opened = own.map(|source| self.open_log(&source.name));
        let opened = futures_util::stream::iter(opened).buffer_unordered(STARTS_MAX);
        opened.for_each(|_| std::future::ready(())).await;
    }

    /// Returns the producer name that this cluster uses for a source. The cluster may evict
    /// producers with this name.
    pub(super) fn topic_owner(&self, name: &str) -> String {
        format!("pgcapture/{}/{name}", self.cluster)
    }

    pub(super) async fn open_log(&self, name: &str) -> bool {
        let backend = self.consensus.state().borrow().log_backend(name).clone();
        let opened = if backend == LogBackend::Embedded {
            let is_former = |epoch| self.is_former_log(name, epoch);
            self.logs.open_own(name, is_former).await
        } else {
            let owner = self.topic_owner(name);
            self.logs.open_topic(name, &backend, &owner).await
        };
        let Err(error) = opened else {
            return true;
        };
        self.set_diagnostic(name, log_diagnostic(&error));
        false
    }

    /// Until `stop`, deletes the change logs of sources that were removed through other nodes, and
    /// closes those of sources that moved to another node.
    pub(super) async fn sweep_until(&self, stop: &CancellationToken) {
        let mut state = self.consensus.state();
        // The state as of the last complete sweep. Most state changes do not affect sources and
        // need no sweep.
        let mut swept: Option<Arc<State>> = None;
        while !stop.is_cancelled() {
            let wanted = Arc::clone(&state.borrow_and_update());
            let is_same = |swept: &Arc<State>| {
                let logs = swept.sources.iter().map(|(name, it)| (name, &it.log));
                logs.eq(wanted.sources.iter().map(|(name, it)| (name, &it.log)))
            };
            let is_done = swept.as_ref().is_some_and(is_same) || self.sweep_logs().await;
            if !is_done {
                swept = None;
            } else if !swept.as_ref().is_some_and(is_same) {
                swept = Some(Arc::clone(&wanted));
            }
            // Close the change logs of sources that moved to another node. A reader keeps such a change log
            // open until it has found the source's new owner, so this may need a retry.
            let is_elsewhere = |name: &str| self.is_elsewhere(name);
            let is_done = self.logs.close_unused(is_elsewhere).await && is_done;
            tokio::select! {
                changed = state.changed() => if changed.is_err() { break },
                () = tokio::time::sleep(RETRY_AFTER), if !is_done => (),
                () = stop.cancelled() => (),
            }
        }
    }

    /// Deletes the change logs of removed sources. Returns true if nothing needs a retry.
    pub(super) async fn sweep_logs(&self) -> bool {
        let logs = Arc::clone(&self.logs);
        let names = tokio::task::spawn_blocking(move || logs.names()).await;
        let names = match names.map_err(std::io::Error::other).flatten() {
            Ok(names) => names,
            Err(error) => {
                tracing::warn!(%error, "cannot list this node's change logs");
                return false;
            }
        };
        let is_known = |name: &str| self.consensus.state().borrow().sources.contains_key(name);
        let mut is_done = self.logs.release_topics(is_known).await;
        for name in names {
            // Files from an earlier source of the same name are detected when the change log is
            // opened.
            if is_known(&name) {
                is_done &= self.sweep_moved_log(&name).await;
                continue;
            }
            let is_former = |epoch| self.is_former_log(&name, epoch);
            match self.logs.remove_former(&name, is_former).await {
                Ok(true) => {
                    tracing::info!(source = name, "deleted the change log of a removed source");
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(source = name, %error, "cannot delete the change log of a removed source");
                    is_done = false;
                }
            }
        }
        is_done
    }

    /// Deletes the local files of a change log that has moved to a topic. Returns true if nothing
    /// needs a retry.
    async fn sweep_moved_log(&self, name: &str) -> bool {
        let state = Arc::clone(&self.consensus.state().borrow());
        let (Ok(source), Some(_)) = (state.source(name), state.log_backend(name).topic()) else {
            return true;
        };
        // A reader may still need these files to fill a missing range.
        let end = Checkpoint::new(Lsn(u64::MAX), u32::MAX);
        let low_watermark = self
            .low_watermarks
            .low_watermark(&source.stream)
            .unwrap_or(end);
        if state
            .first_missing_range(name, None, low_watermark, end)
            .is_some()
        {
            return false;
        }
        let is_left = |epoch| self.consensus.state().borrow().is_obsolete_log(name, epoch);
        let removed = self.logs.remove_moved(name, is_left).await;
        removed.unwrap_or_else(|error| {
            tracing::warn!(source = name, %error, "cannot delete the old files of a moved change log");
            false
        })
    }

    /// Returns whether another node owns the source in the latest cluster state.
    pub(super) fn is_elsewhere(&self, name: &str) -> bool {
        let state = Arc::clone(&self.consensus.state().borrow());
        matches!(state.route(name, &self.node), Route::Remote { .. })
    }

    /// Returns whether a change log belongs to a removed source. Uses the latest cluster state,
    /// because the name may have been reused in the meantime.
    pub(super) fn is_former_log(&self, name: &str, epoch: Epoch) -> bool {
        self.consensus.state().borrow().is_former_log(name, epoch)
    }
}
