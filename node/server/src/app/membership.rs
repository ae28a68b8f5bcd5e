//! Starts the background tasks that a node runs for its cluster.

use std::sync::Arc;

use pgcapture_actors::{
    consensus::Consensus,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_cluster::{
    heartbeat_runtime::HeartbeatRuntime,
    liveness::{LeaseStatus, Reporter, readers},
    peers::Peers,
    raft::compare_peers,
};
use pgcapture_config::config::Config;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use crate::{events, placement};

/// Starts the background cluster tasks.
///
/// They send heartbeats, probe which sources and replicas are reachable, compare the peer list with
/// the other nodes' lists, and record events. On the leader, they also assign sources and dump
/// ranges to nodes.
pub(super) fn start_cluster_tasks(
    config: &Config,
    context: &Context,
    heartbeat_peers: &Peers,
    thread: &HeartbeatRuntime,
) -> (LeaseStatus, Vec<Task<()>>) {
    let (liveness, stop) = (&context.liveness, &context.stops.background);
    let reporter = Reporter::new(
        context.spec.name.clone(),
        Arc::clone(&context.consensus),
        heartbeat_peers.clone(),
        liveness.clone(),
        context.confirmations.clone(),
        context.sources.as_ref(),
    );
    let (lease_status, reports) =
        thread.enter(|| reporter.start(config.raft.lease.0, stop.clone()));
    let (sources, until) = (Arc::clone(&context.sources), stop.clone());
    let mut tasks = Vec::from(reports);
    let (spec, peers) = (context.spec.clone(), context.peers.clone());
    let comparing = async move { drop(compare_peers(&spec, &peers).await) };
    tasks.push(run_until(stop, "peers", comparing));
    tasks.push(spawn(TaskKind::Liveness, "reach", async move {
        sources.probe_sources(until).await;
    }));
    let (sources, full) = (Arc::clone(&context.sources), context.raft.full());
    let reporting = async move { sources.report_disk_full(full).await };
    tasks.push(run_until(stop, "full disk", reporting));
    let (sources, readable) = (Arc::clone(&context.sources), context.dumps.readable());
    let reporting = async move { sources.report_readable_replicas(readable).await };
    tasks.push(run_until(stop, "dump source reachability", reporting));
    let (consensus, others) = (Arc::clone(&context.consensus), context.others.clone());
    let reporting = readers::notify_controller(consensus, liveness.clone(), others);
    tasks.push(run_until(stop, "readers", reporting));
    let placing = placement::start(
        Arc::clone(&context.consensus),
        liveness.clone(),
        context.events.clone(),
        stop.clone(),
    );
    tasks.push(placing);
    tasks.push(events::start(
        context.spec.name.clone(),
        Arc::clone(&context.consensus),
        Arc::clone(&context.sources),
        context.events.clone(),
        stop.clone(),
    ));
    (lease_status, tasks)
}

/// Spawns `work` and cancels it on `stop`.
fn run_until(
    stop: &CancellationToken,
    name: &str,
    work: impl Future<Output = ()> + Send + 'static,
) -> Task<()> {
    let stop = stop.clone();
    spawn(TaskKind::Liveness, name, async move {
        stop.run_until_cancelled(work).await;
    })
}

/// Tracks the leader's address until `stop`. The value is `None` while there is no leader.
pub(super) fn watch_leader(
    consensus: &dyn Consensus,
    stop: CancellationToken,
) -> (watch::Receiver<Option<String>>, Task<()>) {
    let (address_tx, address) = watch::channel(None);
    let (mut leadership, mut state) = (consensus.leadership(), consensus.state());
    let task = spawn(TaskKind::Liveness, "leader", async move {
        loop {
            let leader = leadership.borrow_and_update().leader.clone();
            let now = leader.and_then(|leader| {
                let state = state.borrow_and_update();
                state.nodes.get(&leader).map(|node| node.address.clone())
            });
            address_tx.send_if_modified(|before| {
                let is_other = *before != now;
                *before = now;
                is_other
            });
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                changed = state.changed() => if changed.is_err() { return },
                () = stop.cancelled() => return,
            }
        }
    });
    (address, task)
}
