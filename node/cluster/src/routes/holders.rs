//! Finds the nodes whose disks may hold a range that is missing from a source's change log.
//!
//! Asks every node in the cluster state, including this one, for its copy of the source's change
//! log, whether or not it runs the source. A node that does not respond may still have the range.
//! Only a negative response rules a node out.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use async_trait::async_trait;
use futures_util::future::join_all;
use pgcapture_actors::{
    clock,
    log::{
        ChangeLog, LogError,
        routed::{Holders, NodeLog},
    },
};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{Command, CutoverPoint, Gap, MissingRange, Node},
    codes::source as codes,
};
use pgcapture_proto::peer::v1::LogName;

use super::context::{RouteContext, connect};
use crate::peer_log::{Fetches, RemoteLog};

/// Looks up the copies of one source's change log.
#[derive(Debug)]
pub(crate) struct SourceHolders {
    pub(crate) context: Arc<RouteContext>,
    pub(crate) source: String,
    /// The fetches in use, by node id. Readers share them, but each reader has its own connection, because it
    /// must see the current end of a change log.
    pub(crate) fetches: Mutex<BTreeMap<u64, Weak<Fetches>>>,
}

impl SourceHolders {
    fn fetches_from(&self, node: u64) -> Arc<Fetches> {
        let mut all = self.fetches.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, fetches| fetches.strong_count() > 0);
        let fetches = all.get(&node).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(node, Arc::downgrade(&fetches));
        fetches
    }

    async fn log(&self, node: &Node) -> Result<Arc<dyn ChangeLog>, LogError> {
        let RouteContext { logs, state, .. } = &*self.context;
        if node.name == self.context.node {
            return logs.local_copy(&self.source, state).await;
        }
        let name = LogName {
            cluster: self.context.cluster.clone(),
            source: self.source.clone(),
            epoch: 0,
            held: true,
        };
        let fetches = self.fetches_from(node.id);
        let log: Arc<RemoteLog> = connect(
            &self.context.peers,
            &node.name,
            &node.address,
            name,
            fetches,
        )
        .await?;
        Ok(log)
    }
}

#[async_trait]
impl Holders for SourceHolders {
    fn first_missing_range(
        &self,
        node: Option<u64>,
        after: Checkpoint,
        last: Checkpoint,
    ) -> Option<MissingRange> {
        let state = self.context.state.borrow();
        state
            .first_missing_range(&self.source, node, after, last)
            .cloned()
    }

    fn cutover_point(&self) -> Option<CutoverPoint> {
        let state = self.context.state.borrow();
        state.sources.get(&self.source)?.cutover_point
    }

    async fn logs(&self) -> Vec<NodeLog> {
        let state = Arc::clone(&self.context.state.borrow());
        let requests = state.nodes.values().map(|node| async {
            let log = self.log(node).await;
            NodeLog { node: node.id, log }
        });
        join_all(requests).await
    }

    async fn report_lost(&self, after: Checkpoint, missing_range: &MissingRange) {
        let (source, end) = (self.source.as_str(), missing_range.end());
        let Some(reason) = &missing_range.reason else {
            return;
        };
        let Some(consensus) = &self.context.consensus else {
            return;
        };
        let is_declared = {
            let state = consensus.state();
            let state = state.borrow();
            let mut gaps = state.gaps(source).iter();
            gaps.any(|gap| gap.to == Some(end))
        };
        if is_declared {
            return;
        }
        let code = codes::POSITION_AHEAD.code;
        tracing::error!(source, code, %after, %end, reason, "changes are lost: no node in the cluster has them");
        let gap = Gap {
            from: after.lsn,
            to: Some(end),
            reason: reason.clone(),
            declared_at: clock::now(),
        };
        let name = self.source.clone();
        if let Err(error) = consensus.propose(Command::DeclareGap { name, gap }).await {
            tracing::warn!(source, %error, "cannot record a gap; consumers are still notified of it");
        }
    }
}
