//! Publishes the current leader by node name.

use openraft::{ServerState, async_runtime::watch::WatchReceiver as _};
use pgcapture_actors::consensus::Leadership;
use tokio::sync::watch;

use super::machine::Raft;
use crate::store::Store;

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderTerm {
    pub(super) leader: u64,
    pub(super) term: u64,
}

/// The task that publishes every leadership change.
pub(super) async fn publish_leadership(
    raft: Raft,
    store: Store,
    leadership: watch::Sender<Leadership>,
) {
    let mut metrics = raft.server_metrics();
    let state = store.state();
    loop {
        let now = {
            let metrics = metrics.borrow_and_update();
            let members = metrics.membership_config.membership();
            let leader = metrics.current_leader;
            let state = state.borrow();
            let replicated = state.nodes.values().find(|node| Some(node.id) == leader);
            let name = replicated.map(|node| &node.name);
            let known = leader
                .and_then(|id| members.get_node(&id))
                .map(|peer| &peer.name);
            Leadership {
                term: metrics.vote.leader_id.term,
                leader: name.or(known).cloned(),
                is_me: metrics.state == ServerState::Leader,
            }
        };
        leadership.send_if_modified(|known| {
            let is_new = *known != now;
            *known = now;
            is_new
        });
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
