//! Tests of a standalone Raft node: the disk cost of a proposal, and failures that stop the node.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pgcapture_actors::{
    consensus::{Consensus as _, ProposeError},
    cursors::{Cursor, CursorStore, SubscriptionId},
};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{
        Command, CommandResponse, Node, OwnershipClaim, OwnershipCommand, Proposal, Rejection,
        RequestId, VersionRange,
    },
    lsn::{Lsn, PgTime},
};
use tempfile::TempDir;

use super::{
    propose::{STATE_BYTES_MAX, check_state_size},
    start::SNAPSHOT_TIMEOUT,
    types::Types,
    *,
};
use crate::{
    store::Disk,
    testing::{bound, refusing, source},
};

/// Adds a node at an address that refuses connections, because the leader calls every node that it
/// knows.
pub(super) fn add_node(number: u64) -> Command {
    add_node_at(number, refusing())
}

/// Tests can pass an address that contains a space. It is invalid, so the leader never connects to
/// it.
fn add_node_at(number: u64, address: &str) -> Command {
    Command::AddNode(Node {
        name: format!("n{number}"),
        id: number,
        address: address.to_owned(),
        joined_at: PgTime(1),
    })
}

fn claim_subscription(consumer: usize) -> Command {
    claim_subscription_from(consumer, None)
}

/// Builds a claim that replaces the failed owner `dead`, or a plain claim if `None`.
fn claim_subscription_from(consumer: usize, dead: Option<&str>) -> Command {
    let claim = OwnershipClaim {
        id: subscription(consumer),
        instead_of: dead.map(str::to_owned),
    };
    Command::Ownership(OwnershipCommand::Claim {
        node: "n1".to_owned(),
        claims: vec![claim],
    })
}

/// Adds the source that the tests' subscriptions belong to.
fn add_shop() -> Command {
    Command::AddSource(Box::new(source("shop")))
}

async fn on_disk(disk: &Arc<Disk>) -> (TempDir, RaftConsensus) {
    let folder = tempfile::tempdir().unwrap();
    let raft = of_first_version(Store::open_failing(folder.path(), disk)).await;
    (folder, raft)
}

/// Starts a standalone node that supports only protocol version 1, so that it proposes no version
/// upgrade on its own.
pub(super) async fn of_first_version(store: Store) -> RaftConsensus {
    bootstrap(&store, "n1", "").unwrap();
    let versions = VersionRange::from_reported(1, 1);
    let (pace, peers) = (RaftTiming::default(), Peers::default());
    let raft = RaftConsensus::start_with_versions(store, pace, peers, versions).await;
    let raft = raft.unwrap();
    raft.recover().await.unwrap();
    raft
}

/// Runs a node in its own runtime, like a process. When `work` ends nothing remains, not even the
/// lock on the data directory.
pub(super) async fn run_in_own_runtime<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let finished = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build().unwrap();
        runtime.block_on(work)
    });
    finished.await.unwrap()
}

fn subscription(consumer: usize) -> SubscriptionId {
    SubscriptionId {
        stream: "shop".to_owned(),
        consumer: format!("c{consumer}"),
    }
}

fn cursor(runs: u64) -> Cursor {
    let run = |n| (Checkpoint::new(Lsn(n), 1), Checkpoint::new(Lsn(n), 2));
    Cursor {
        low_watermark: Checkpoint::new(Lsn(1), 1),
        acked_above: (1 << 40..(1 << 40) + runs).map(run).collect(),
    }
}

#[tokio::test]
async fn a_proposal_costs_one_durable_transaction() {
    let disk = Arc::default();
    let (_folder, raft) = on_disk(&disk).await;
    let before = disk.syncs.load(Ordering::SeqCst);
    let resizes = disk.resizes.load(Ordering::SeqCst);
    for number in 20..30 {
        // Do not add nodes here, because the resulting membership change would be an extra entry.
        let response = raft.propose(claim_subscription(number)).await.unwrap();
        assert_eq!(response, CommandResponse::Done);
    }
    let syncs = disk.syncs.load(Ordering::SeqCst) - before;
    let resizes = disk.resizes.load(Ordering::SeqCst) - resizes;
    // Expect one sync per entry, because applying does not sync. Growing the file may add one more.
    assert!(
        (10..=11).contains(&syncs),
        "{syncs} syncs, {resizes} resizes for 10 proposals"
    );
}

#[tokio::test]
async fn concurrent_proposals_share_a_sync() {
    let disk = Arc::default();
    let (_folder, raft) = on_disk(&disk).await;
    let before = disk.syncs.load(Ordering::SeqCst);
    let proposals = (0..64_u64).map(|n| raft.propose(add_node_at(2, &format!("a {n}"))));
    for response in futures_util::future::join_all(proposals).await {
        response.unwrap();
    }
    let syncs = disk.syncs.load(Ordering::SeqCst) - before;
    assert!(syncs <= 32, "{syncs} syncs for 64 proposals");
}

#[tokio::test]
async fn a_disk_failure_stops_the_node() {
    let disk = Arc::default();
    let (_folder, raft) = on_disk(&disk).await;
    disk.is_failing.store(true, Ordering::SeqCst);
    let rejected = raft.propose(add_node(2)).await;
    assert!(
        matches!(
            rejected,
            Err(ProposeError::Store { .. } | ProposeError::Unavailable { .. })
        ),
        "{rejected:?}"
    );
    let reason = raft.failed().await;
    assert!(reason.contains("on fire"), "{reason}");
}

#[tokio::test]
async fn acknowledged_proposals_survive_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let raft = RaftConsensus::standalone(folder.path(), "n1")
        .await
        .unwrap();
    raft.propose(add_shop()).await.unwrap();
    let saved = vec![(subscription(1), cursor(3))];
    raft.save(saved.clone()).await.unwrap();
    raft.propose(add_node(2)).await.unwrap();
    // Copy the open file, as a crash would leave it.
    let crashed = tempfile::tempdir().unwrap();
    std::fs::copy(
        folder.path().join("node.redb"),
        crashed.path().join("node.redb"),
    )
    .unwrap();
    let raft = RaftConsensus::standalone(crashed.path(), "n1")
        .await
        .unwrap();
    assert!(raft.state().borrow().nodes.contains_key("n2"));
    assert_eq!(raft.list().await.unwrap(), saved);
    CursorStore::remove(&raft, &subscription(1)).await.unwrap();
    assert_eq!(raft.load(&subscription(1)).await.unwrap(), None);
}

#[test]
fn additions_are_rejected_at_the_state_size_limit() {
    let room = |command, bytes| check_state_size(&Proposal::State(command), bytes);
    for adds in [add_shop(), claim_subscription(1)] {
        assert!(room(adds.clone(), STATE_BYTES_MAX - 1).is_ok());
        let rejected = room(adds, STATE_BYTES_MAX).unwrap_err();
        assert_eq!(rejected.error_code().code, "PGC-R18", "{rejected}");
    }
    let name = || "shop".to_owned();
    let pause = Command::SetPaused {
        name: name(),
        paused: true,
    };
    let replace = claim_subscription_from(1, Some("n2"));
    for goes_on in [pause, Command::RemoveSource { name: name() }, replace] {
        assert!(room(goes_on, usize::MAX).is_ok());
    }
}

#[tokio::test]
async fn the_state_size_is_tracked_at_runtime_and_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let of = folder.path().to_owned();
    let (before, after) = run_in_own_runtime(async move {
        let raft = RaftConsensus::standalone(&of, "n1").await.unwrap();
        let before = raft.inner.store.state_bytes();
        raft.propose(add_shop()).await.unwrap();
        let after = raft.inner.store.state_bytes();
        raft.stop().await;
        (before, after)
    })
    .await;
    assert!(before < after, "{before} {after}");
    let again = Store::open(folder.path()).unwrap();
    assert_eq!(again.state_bytes(), after);
}

#[tokio::test]
async fn an_oversized_entry_is_rejected_and_saved_positions_are_split() {
    let folder = tempfile::tempdir().unwrap();
    let raft = RaftConsensus::standalone(folder.path(), "n1")
        .await
        .unwrap();
    let rejected = raft
        .propose(add_node_at(2, &" ".repeat(ENTRY_BYTES_MAX)))
        .await;
    assert!(
        matches!(rejected, Err(ProposeError::TooLarge { .. })),
        "{rejected:?}"
    );
    raft.propose(add_shop()).await.unwrap();
    let many: Vec<_> = (0..300).map(|n| (subscription(n), cursor(900))).collect();
    raft.save(many).await.unwrap();
    assert_eq!(raft.list().await.unwrap().len(), 300);
}

#[tokio::test]
async fn the_log_is_compacted_into_a_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_owned();
    let before = run_in_own_runtime(async move {
        let raft = RaftConsensus::standalone(&path, "n1").await.unwrap();
        for round in 0..6_u64 {
            let address = |n: u64| format!("a {}", round * 1_000 + n);
            let proposals = (0..1_000).map(|n| raft.propose(add_node_at(2, &address(n))));
            let proposals: Vec<_> = proposals.collect();
            for response in futures_util::future::join_all(proposals).await {
                response.unwrap();
            }
        }
        let is_cut = |metrics: &openraft::RaftMetrics<Types>| {
            metrics.purged.is_some_and(|id| id.index() > 1_000)
        };
        let wait = raft.inner.raft.wait(Some(SNAPSHOT_TIMEOUT));
        wait.metrics(is_cut, "the log is cut").await.unwrap();
        raft.hash().await.unwrap()
    })
    .await;
    let path = folder.path().to_owned();
    let after = run_in_own_runtime(async move {
        let raft = RaftConsensus::standalone(&path, "n1").await.unwrap();
        raft.hash().await.unwrap()
    });
    assert_eq!(after.await.sum, before.sum);
}

/// A tiny tmpfs mounted over a directory. Requires root.
struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    fn over(folder: std::path::PathBuf) -> Self {
        std::fs::create_dir_all(&folder).unwrap();
        let disk = Self(folder);
        disk.mount("size=4k");
        disk
    }

    fn mount(&self, options: &str) {
        let mount = ["-t", "tmpfs", "-o", options, "tmpfs"];
        let mut command = std::process::Command::new("mount");
        let output = command.args(mount).arg(&self.0).output().unwrap();
        assert!(
            output.status.success(),
            "{output:?} (this test runs as root)"
        );
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut command = std::process::Command::new("umount");
        let output = command.arg("--lazy").arg(&self.0).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test]
async fn a_snapshot_waits_for_disk_space_without_stopping_the_node() {
    let folder = tempfile::tempdir().unwrap();
    let disk = SmallDisk::over(folder.path().join("snapshots"));
    let path = folder.path().to_owned();
    let raft = RaftConsensus::standalone(&path, "n1").await.unwrap();
    // Make the first snapshot larger than the disk.
    raft.propose(add_node_at(2, &" ".repeat(60_000)))
        .await
        .unwrap();
    let build = raft.inner.raft.trigger().snapshot().await;
    build.unwrap();
    let claims = tokio::time::timeout(Duration::from_secs(3), async {
        for number in 0..1_000_000_000 {
            raft.propose(claim_subscription(number % 9)).await.unwrap();
        }
    });
    assert!(claims.await.is_err(), "proposals must keep committing");
    let left = std::fs::read_dir(&disk.0).unwrap().count();
    assert!(
        left <= 1,
        "snapshots that failed on a full disk must be removed"
    );
    disk.mount("remount,size=16m");
    let is_made = |metrics: &openraft::RaftMetrics<Types>| metrics.snapshot.is_some();
    let wait = raft.inner.raft.wait(Some(SNAPSHOT_TIMEOUT));
    wait.metrics(is_made, "the snapshot is made").await.unwrap();
}

#[tokio::test]
async fn a_node_id_taken_in_the_meantime_is_not_reassigned() {
    let folder = tempfile::tempdir().unwrap();
    let raft = RaftConsensus::standalone(folder.path(), "n1")
        .await
        .unwrap();
    let (x, y) = (RequestId(7), RequestId(8));
    let let_in = async |name: &'static str, request| {
        raft.add_member(name, refusing(), request, VersionRange::OURS)
            .await
    };
    assert_eq!(let_in("x", x).await.unwrap(), JoinOutcome::Joined(2));
    // Simulate the proposal of a leader that has not seen the last admission yet.
    let stale = raft.add_member_with_id(2, "y", refusing(), y).await;
    assert!(
        matches!(
            stale,
            Err(ProposeError::Rejected(Rejection::NodeNumber {
                next: 3,
                ..
            }))
        ),
        "{stale:?}"
    );
    assert_eq!(let_in("y", y).await.unwrap(), JoinOutcome::Joined(3));
    assert_eq!(
        let_in("x", x).await.unwrap(),
        JoinOutcome::Joined(2),
        "a repeated join must return the same node ID"
    );
}

#[tokio::test]
async fn a_removed_node_is_notified_when_it_retries_its_join() {
    let folder = tempfile::tempdir().unwrap();
    let raft = RaftConsensus::standalone(folder.path(), "n1")
        .await
        .unwrap();
    let request = RequestId(7);
    let joined = raft
        .add_member("x", refusing(), request, VersionRange::OURS)
        .await
        .unwrap();
    assert_eq!(joined, JoinOutcome::Joined(2));
    let name = "x".to_owned();
    raft.propose(Command::RemoveNode { name }).await.unwrap();
    let again = raft
        .add_member("x", refusing(), request, VersionRange::OURS)
        .await
        .unwrap();
    assert_eq!(again, JoinOutcome::Removed);
}

#[tokio::test]
async fn a_committed_position_moves_backwards_only_by_explicit_command() {
    let folder = tempfile::tempdir().unwrap();
    let raft = RaftConsensus::standalone(folder.path(), "n1")
        .await
        .unwrap();
    raft.propose(add_shop()).await.unwrap();
    let id = subscription(1);
    let at = |lsn| Cursor {
        low_watermark: Checkpoint::new(Lsn(lsn), 1),
        acked_above: Vec::new(),
    };
    let save = async |lsn| raft.save(vec![(id.clone(), at(lsn))]).await.unwrap();
    assert_eq!(save(9).await, []);
    assert_eq!(save(4).await, std::slice::from_ref(&id));
    assert_eq!(raft.load(&id).await.unwrap(), Some(at(9)));
    assert!(raft.seek(&id, at(4)).await.unwrap());
    assert_eq!(raft.load(&id).await.unwrap(), Some(at(4)));
    assert_eq!(save(5).await, []);
    let unknown = SubscriptionId {
        stream: "nope".to_owned(),
        consumer: "a".to_owned(),
    };
    assert!(!raft.seek(&unknown, at(1)).await.unwrap());
}

#[tokio::test]
async fn a_renamed_node_saves_positions_under_its_new_name() {
    let folder = tempfile::tempdir().unwrap();
    let raft = RaftConsensus::standalone(folder.path(), "old")
        .await
        .unwrap();
    raft.propose(add_shop()).await.unwrap();
    let spec = NodeSpec {
        name: "new".to_owned(),
        address: refusing().to_owned(),
        peers: Vec::new(),
    };
    raft.introduce(&spec).await.unwrap();
    let cursors = vec![(subscription(1), cursor(3))];
    assert_eq!(raft.save(cursors).await.unwrap(), []);
}

#[tokio::test]
async fn a_node_renamed_while_standalone_starts_after_peers_are_added() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().to_owned();
    let (_socket, address) = bound();
    let spec = |name: &str| NodeSpec {
        name: name.to_owned(),
        address: address.clone(),
        peers: Vec::new(),
    };
    let (before, renamed) = (directory.clone(), spec("new"));
    run_in_own_runtime(async move {
        let raft = RaftConsensus::standalone(&before, "old").await.unwrap();
        raft.introduce(&renamed).await.unwrap();
        raft.propose(add_node(2)).await.unwrap();
    })
    .await;
    let store = Store::open(&directory).unwrap();
    let endpoint = PeerEndpoint::of(&spec("new"), &store).unwrap();
    let peers = Peers::default();
    // The error reports the node's current name, not its previous one.
    for name in ["other", "old"] {
        let rejected = join_or_bootstrap(&store, &spec(name), &peers, &endpoint)
            .await
            .map(drop);
        let text = rejected.unwrap_err().to_string();
        assert!(text.starts_with("PGC-R07"), "{text}");
        assert!(text.contains("\"new\" of a cluster"), "{text}");
    }
    join_or_bootstrap(&store, &spec("new"), &peers, &endpoint)
        .await
        .unwrap();
    assert_eq!(store.identity().unwrap().unwrap().name, "new");
}
