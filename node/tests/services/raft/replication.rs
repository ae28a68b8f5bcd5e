//! Committed commands reach every node, survive failures and are applied exactly once.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    consensus::{Consensus as _, ProposeError},
    cursors::{Cursor, CursorStore as _, SubscriptionId},
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Command, CommandResponse, OwnershipClaim, OwnershipCommand, Rejection, State},
    lsn::Lsn,
};

use super::harness::{
    Node, TestHost, add_source, addresses, assign, leader, start_all, three_nodes,
};
use crate::wait::{watch_for, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_applies_its_proposal_before_the_call_returns() {
    let (_hosts, nodes) = three_nodes().await;
    let leading = leader(&nodes).await;
    for (index, node) in nodes.iter().enumerate() {
        let name = format!("s{index}");
        assert_eq!(
            node.propose(add_source(&name)).await.unwrap(),
            CommandResponse::Done
        );
        assert!(node.raft.state().borrow().sources.contains_key(&name));
    }
    // A rejection is returned unchanged, whether or not the node is the leader.
    for node in &nodes {
        let rejected = node.propose(assign("nope", 0)).await;
        assert!(
            matches!(
                rejected,
                Err(ProposeError::Rejected(Rejection::UnknownSource { .. }))
            ),
            "{rejected:?}"
        );
    }
    // Wait for the protocol version to be raised, which would otherwise be committed between the
    // hash calls.
    for node in &nodes {
        node.wait("all nodes to support the newest version", |status| {
            status.protocol == pgcapture_engine::formats::PROTOCOL
        })
        .await;
    }
    let last = nodes[leading].raft.status().last_log;
    let mut hashes = Vec::new();
    for node in &nodes {
        node.wait("everything is applied", |status| status.applied >= last)
            .await;
        hashes.push(node.raft.hash().await.unwrap());
    }
    assert_eq!(hashes[0], hashes[1]);
    assert_eq!(hashes[1], hashes[2]);
}

fn epoch_in(state: &State) -> Option<Epoch> {
    state.sources.get("shop").map(|source| source.epoch)
}

/// Proposes sixty consecutive epochs. A proposal applied twice would be rejected the second time,
/// which reveals duplicates.
async fn assign_sixty_times(node: &Node, first: u64) -> Task<u64> {
    let raft = node.raft.clone();
    node.run(move |_| {
        Box::pin(async move {
            spawn(TaskKind::Tool, "proposals", async move {
                let mut epoch = first;
                for _ in 0..60 {
                    let response = raft.propose(assign("shop", epoch)).await;
                    epoch += 1;
                    assert_eq!(response.unwrap(), CommandResponse::Assigned(Epoch(epoch)));
                }
                epoch
            })
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_without_lost_or_duplicated_commands() {
    let (hosts, mut nodes) = three_nodes().await;
    nodes[0].commit(add_source("shop")).await.unwrap();
    let mut epoch = 0;
    for _ in 0..3 {
        let leading = leader(&nodes).await;
        // Use this node's own term: if another node already leads when it is killed, there is no
        // further election.
        let term = nodes[leading].raft.leadership().borrow().term;
        let via = (leading + 1) % nodes.len();
        let proposals = assign_sixty_times(&nodes[via], epoch);
        let mut proposals = proposals.await;
        let is_far = |state: &Arc<State>| epoch_in(state) > Some(Epoch(epoch + 5));
        watch_for(nodes[via].raft.state(), is_far).await;
        let leadership = nodes[via].raft.leadership();
        let killed = nodes.remove(leading);
        let name = killed.name().to_owned();
        killed.kill().await;
        let is_new = |now: &pgcapture_actors::consensus::Leadership| {
            now.term > term && now.leader.is_some() && now.leader.as_deref() != Some(&name)
        };
        watch_for(leadership, is_new).await;
        epoch = with_timeout("all proposals end", proposals.join())
            .await
            .unwrap();
        // The node restarts with its Raft log and catches up.
        let host = hosts.iter().find(|host| host.name == name).unwrap();
        let node = host.start(&addresses(&hosts)).ready().await;
        watch_for(node.raft.state(), |it| epoch_in(it) == Some(Epoch(epoch))).await;
        nodes.push(node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_state_survives_a_crash_of_all_nodes() {
    let (hosts, nodes) = three_nodes().await;
    nodes[1].commit(add_source("shop")).await.unwrap();
    nodes[2].propose(assign("shop", 0)).await.unwrap();
    let id = SubscriptionId {
        stream: "shop".to_owned(),
        consumer: "a".to_owned(),
    };
    let cursor = Cursor {
        low_watermark: Checkpoint::new(Lsn(77), 3),
        acked_above: Vec::new(),
    };
    let claim = OwnershipCommand::Claim {
        node: nodes[2].name().to_owned(),
        claims: vec![OwnershipClaim {
            id: id.clone(),
            instead_of: None,
        }],
    };
    nodes[2].propose(Command::Ownership(claim)).await.unwrap();
    let save = async |node: &Node, cursor: Cursor| {
        let saved = vec![(id.clone(), cursor)];
        node.run(|raft| Box::pin(async move { raft.save(saved).await }))
            .await
            .unwrap()
    };
    assert_eq!(save(&nodes[2], cursor.clone()).await, []);
    let rejected = save(&nodes[1], Cursor::default()).await;
    assert_eq!(rejected, std::slice::from_ref(&id));
    let term = nodes[0].raft.status().term;
    for node in nodes {
        node.kill().await;
    }
    let nodes = start_all(&hosts).await;
    leader(&nodes).await;
    for node in &nodes {
        let id = id.clone();
        let found = node
            .run(|raft| Box::pin(async move { raft.load(&id).await }))
            .await;
        assert_eq!(found.unwrap(), Some(cursor.clone()));
        let state = node.raft.state();
        assert_eq!(state.borrow().sources["shop"].epoch, Epoch(1));
        assert!(node.raft.status().term > term);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_a_proposal_fails_with_an_error_code() {
    let (_hosts, mut nodes) = three_nodes().await;
    let last = nodes.pop().unwrap();
    for node in nodes {
        node.kill().await;
    }
    let error = with_timeout("it gives up", last.propose(add_source("shop")))
        .await
        .unwrap_err();
    assert!(
        matches!(error, ProposeError::Unavailable { .. }),
        "{error:?}"
    );
    assert!(error.to_string().starts_with("PGC-R01"), "{error}");
    assert!(last.raft.state().borrow().sources.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_position_errors_report_quorum_loss_not_a_disk_failure() {
    let mut hosts = ["n1", "n2", "n3"].map(TestHost::new);
    hosts[2].pace.proposal_timeout = Duration::from_secs(2);
    let mut nodes = start_all(&hosts).await;
    let last = nodes.pop().unwrap();
    for node in nodes {
        node.kill().await;
    }
    let id = SubscriptionId {
        stream: "shop".to_owned(),
        consumer: "a".to_owned(),
    };
    let saved = vec![(id.clone(), Cursor::default())];
    let both =
        last.run(|raft| Box::pin(async move { tokio::join!(raft.load(&id), raft.save(saved)) }));
    let (loaded, saved) = with_timeout("they give up", both).await;
    for error in [loaded.unwrap_err(), saved.unwrap_err()] {
        assert_eq!(error.error_code.code, "PGC-R01", "{error}");
        assert!(!error.to_string().contains("PGC-"), "{error}");
    }
}
