//! Tests that leadership confirmation rounds are shared, and the fixture for the other liveness
//! tests.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_trait::async_trait;
use pgcapture_actors::consensus::{Consensus, Leadership, ProposeError};
use pgcapture_engine::{
    cluster::{Command, CommandResponse, Node, State},
    lsn::PgTime,
};
use tokio::sync::Semaphore;

use super::*;

/// A mock Raft group with the given node addresses. This node is the leader, and may have been
/// deposed without knowing it.
#[derive(Debug)]
pub(crate) struct Group {
    state: watch::Sender<Arc<State>>,
    leadership: watch::Sender<Leadership>,
    pub(crate) is_deposed: AtomicBool,
    /// The number of confirmation rounds so far.
    pub(crate) rounds: AtomicUsize,
    /// Each round needs one permit, so that a test can delay rounds.
    pub(crate) may_respond: Semaphore,
}

impl Group {
    pub(crate) fn of(nodes: &[(&str, &str)]) -> Self {
        let mut state = State::default();
        for (name, address) in nodes {
            let node = Node {
                name: (*name).to_owned(),
                id: 1,
                address: (*address).to_owned(),
                joined_at: PgTime(0),
            };
            state.nodes.insert(node.name.clone(), node);
        }
        Self {
            state: watch::Sender::new(Arc::new(state)),
            leadership: watch::Sender::new(Leadership::single_node("n1")),
            is_deposed: AtomicBool::new(false),
            rounds: AtomicUsize::new(0),
            may_respond: Semaphore::new(Semaphore::MAX_PERMITS),
        }
    }
}

#[async_trait]
impl Consensus for Group {
    async fn propose(&self, _: Command) -> Result<CommandResponse, ProposeError> {
        Err(no_quorum())
    }

    fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        self.rounds.fetch_add(1, Ordering::SeqCst);
        let permit = self.may_respond.acquire().await;
        permit.unwrap().forget();
        if self.is_deposed.load(Ordering::SeqCst) {
            return Err(no_quorum());
        }
        Ok(())
    }
}

fn no_quorum() -> ProposeError {
    ProposeError::Unavailable {
        reason: "another node leads".to_owned(),
    }
}

#[tokio::test]
async fn concurrent_callers_share_a_round_but_never_reuse_an_older_one() {
    let group = Arc::new(Group::of(&[]));
    let confirmations = Confirmations::new(Arc::<Group>::clone(&group));
    let at = Instant::now();
    let requests = (0..8).map(|_| confirmations.since(at));
    for response in futures_util::future::join_all(requests).await {
        response.unwrap();
    }
    assert_eq!(group.rounds.load(Ordering::SeqCst), 1);
    confirmations.since(at).await.unwrap();
    assert_eq!(
        group.rounds.load(Ordering::SeqCst),
        1,
        "the earlier confirmation must be reused"
    );
    confirmations.since(Instant::now()).await.unwrap();
    assert_eq!(group.rounds.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn a_failed_round_fails_all_waiters_and_the_next_call_retries() {
    let mut group = Group::of(&[]);
    group.may_respond = Semaphore::new(0);
    let group = Arc::new(group);
    group.is_deposed.store(true, Ordering::SeqCst);
    let confirmations = Confirmations::new(Arc::<Group>::clone(&group));
    let at = Instant::now();
    let requests = (0..8).map(|_| confirmations.since(at));
    let allow_response = async { group.may_respond.add_permits(1) };
    let (responses, ()) = tokio::join!(futures_util::future::join_all(requests), allow_response);
    for response in responses {
        response.unwrap_err();
    }
    assert_eq!(group.rounds.load(Ordering::SeqCst), 1);
    group.is_deposed.store(false, Ordering::SeqCst);
    group.may_respond.add_permits(1);
    confirmations.since(at).await.unwrap();
}
