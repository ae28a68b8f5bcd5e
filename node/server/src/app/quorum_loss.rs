//! Detects quorum loss during shutdown.
//!
//! Shutdown hands over work and saves state, which requires Raft commits. Without a quorum, each of
//! those steps would wait for its full timeout. This module waits only until quorum loss is
//! certain. A node that was already leaderless for a while before shutdown does not wait at all.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    consensus::{Consensus, Leadership},
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_cluster::liveness::probe::until_peers_down;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// A cluster with a quorum elects and confirms a leader within this time, even on a busy machine or
/// during a leadership transfer.
const LEADERLESS_MAX: Duration = Duration::from_secs(4);

/// How often a leader that is shutting down confirms its leadership.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);

/// Tracks whether the cluster has been without a leader for some time. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Leaderless {
    is_leaderless: watch::Receiver<bool>,
    _task: Arc<Task<()>>,
}

impl Leaderless {
    pub(super) fn watch(consensus: &dyn Consensus) -> Self {
        let (leaderless, is_leaderless) = watch::channel(false);
        let watching = watch_leaders(consensus.leadership(), leaderless);
        Self {
            is_leaderless,
            _task: Arc::new(spawn(TaskKind::Liveness, "leaderless", watching)),
        }
    }

    /// Returns once the quorum is lost: all other nodes are down, there is no leader, or this node
    /// cannot confirm its leadership.
    ///
    /// Never returns on the only voter, which commits without other nodes.
    pub(super) async fn quorum_lost(&self, consensus: &dyn Consensus, node: &str, is_alone: bool) {
        if is_alone {
            return std::future::pending().await;
        }
        let mut is_so = self.is_leaderless.clone();
        tokio::select! {
            _ = is_so.wait_for(|is_so| *is_so) => (),
            () = until_peers_down(consensus, node) => (),
            () = unconfirmed(consensus) => (),
        }
    }
}

async fn watch_leaders(
    mut leadership: watch::Receiver<Leadership>,
    leaderless: watch::Sender<bool>,
) {
    loop {
        let lost = leadership.wait_for(|now| now.leader.is_none()).await;
        if lost.map(drop).is_err() {
            return;
        }
        let is_found = |now: &Leadership| now.leader.is_some();
        if timeout(LEADERLESS_MAX, leadership.wait_for(is_found))
            .await
            .is_ok_and(|found| found.is_ok())
        {
            continue;
        }
        leaderless.send_replace(true);
        if leadership.wait_for(is_found).await.map(drop).is_err() {
            return;
        }
        leaderless.send_replace(false);
    }
}

/// Returns once this node has been the leader for `LEADERLESS_MAX` without confirmation from a
/// quorum.
async fn unconfirmed(consensus: &dyn Consensus) {
    let leadership = consensus.leadership();
    let mut since = None;
    loop {
        let leads = || leadership.borrow().is_me;
        let is_refuted = leads() && consensus.confirm_leadership().await.is_err() && leads();
        if !is_refuted {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() >= LEADERLESS_MAX {
            return;
        }
        sleep(CONFIRM_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_actors::consensus::ProposeError;

    use super::*;
    use crate::testing::{FakeConsensus, add_node, bound, refusing};

    fn led_by(leader: Option<&str>) -> Leadership {
        Leadership {
            term: 1,
            leader: leader.map(str::to_owned),
            is_me: leader == Some("n1"),
        }
    }

    /// Builds a cluster of `n1` and, if `other` is set, `n2` at that address.
    fn group(other: Option<&str>, leader: Option<&str>, is_confirmed: bool) -> FakeConsensus {
        let group = FakeConsensus::default();
        group.apply([add_node(1, refusing())]);
        group.apply(other.map(|address| add_node(2, address)));
        group.leadership.send_replace(led_by(leader));
        if !is_confirmed {
            *group.rejection.lock().unwrap() = Some(|| ProposeError::Unavailable {
                reason: "nobody answers".to_owned(),
            });
        }
        group
    }

    /// Returns whether quorum loss is detected. Paused time advances only when all tasks are idle.
    async fn ends(group: &FakeConsensus) -> bool {
        let leaderless = Leaderless::watch(group);
        let is_alone = group.state.borrow().nodes.len() == 1;
        let waiting = leaderless.quorum_lost(group, "n1", is_alone);
        timeout(Duration::from_secs(60), waiting).await.is_ok()
    }

    #[tokio::test]
    async fn quorum_loss_is_detected_when_peers_refuse_connections() {
        assert!(ends(&group(Some(refusing()), Some("n2"), true)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_loss_is_detected_without_a_leader_or_with_an_isolated_leader() {
        let (socket, address) = bound();
        let _never_accepts = socket.listen(1).unwrap();
        let silent = Some(address.as_str());
        assert!(ends(&group(silent, None, true)).await, "there is no leader");
        assert!(
            ends(&group(silent, Some("n1"), false)).await,
            "this node is the leader but has no quorum"
        );
        assert!(
            !ends(&group(silent, Some("n1"), true)).await,
            "this node is the leader"
        );
        assert!(
            !ends(&group(silent, Some("n2"), true)).await,
            "another node is the leader"
        );
        assert!(!ends(&group(None, None, false)).await, "alone");
    }

    #[tokio::test(start_paused = true)]
    async fn a_brief_election_is_not_quorum_loss() {
        let (socket, address) = bound();
        let _never_accepts = socket.listen(1).unwrap();
        let group = group(Some(&address), None, true);
        let leaderless = Leaderless::watch(&group);
        let waiting = leaderless.quorum_lost(&group, "n1", false);
        let elected = async {
            sleep(LEADERLESS_MAX / 2).await;
            group.leadership.send_replace(led_by(Some("n2")));
            sleep(LEADERLESS_MAX * 2).await;
        };
        tokio::select! {
            () = waiting => panic!("there is a leader"),
            () = elected => (),
        }
    }
}
