//! Finds the nodes whose disks may hold a range that is missing from a source's change log.
//!
//! Asks every node in the cluster state, including this one, for its copy of the source's change
//! log, whether or not it runs the source. A node that does not respond may still have the range.
//! Only a negative response rules a node out.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;
use pgcapture_actors::{
    clock,
    log::{
        ChangeLog, LogError,
        routed::{Held, Holders},
    },
};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{Command, Gap, Hole, Node},
    codes::source as codes,
};
use pgcapture_proto::peer::v1::LogName;

use super::known::{Known, connect};
use crate::peer_log::RemoteLog;

/// Looks up the copies of one source's change log.
#[derive(Debug)]
pub(crate) struct SourceHolders {
    pub(crate) known: Arc<Known>,
    pub(crate) source: String,
}

impl SourceHolders {
    async fn log(&self, node: &Node) -> Result<Arc<dyn ChangeLog>, LogError> {
        let Known { logs, state, .. } = &*self.known;
        if node.name == self.known.node {
            return logs.held(&self.source, state).await;
        }
        let name = LogName {
            cluster: self.known.cluster.clone(),
            source: self.source.clone(),
            epoch: 0,
            held: true,
        };
        let place = (node.name.as_str(), node.address.as_str());
        let log: Arc<RemoteLog> = connect(&self.known.peers, place, name).await?;
        Ok(log)
    }
}

#[async_trait]
impl Holders for SourceHolders {
    fn first_hole(&self, node: Option<u64>, after: Checkpoint, last: Checkpoint) -> Option<Hole> {
        let state = self.known.state.borrow();
        state.first_hole(&self.source, node, after, last).cloned()
    }

    async fn logs(&self) -> Vec<Held> {
        let state = Arc::clone(&self.known.state.borrow());
        let asked = state.nodes.values().map(|node| async {
            let log = self.log(node).await;
            Held { node: node.id, log }
        });
        join_all(asked).await
    }

    async fn lost(&self, after: Checkpoint, hole: &Hole) {
        let (source, end) = (self.source.as_str(), hole.end());
        let Some(reason) = &hole.reason else {
            return;
        };
        let Some(consensus) = &self.known.consensus else {
            return;
        };
        let is_declared = {
            let state = consensus.state();
            let state = state.borrow();
            let mut gaps = state.gaps.get(source).into_iter().flatten();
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
