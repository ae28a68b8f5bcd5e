//! The node processes of a `dev` cluster, and the control requests that act on them.

use std::{collections::BTreeSet, io, path::Path, time::Duration};

use futures_util::future::join_all;
use pgcapture_cli::{Failure, show::output};
use pgcapture_engine::codes;
use pgcapture_harness::{Network, Node, NodeSetup};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{
    control::{NodeState, NodeView, Request, Response, Server, serve},
    sinks::Sinks,
};

/// Each node is a process that uses about 40 MiB.
pub(super) const NODES_MAX: u8 = 9;

/// A node's metrics port is its client port plus this offset.
const METRICS_OFFSET: u16 = 90;

/// Time allowed for draining. After it the nodes are killed, since their data is discarded anyway.
const STOP_MAX: Duration = Duration::from_secs(20);

/// Interval for checking, between requests, whether a node has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lines of a node's output to show when it exits.
const TAIL_LINES: usize = 12;

/// A running cluster. Its nodes are killed on drop.
#[derive(Debug)]
pub(super) struct Cluster {
    network: Network,
    setup: NodeSetup,
    /// The first node's port; 0 selects free ports.
    port: u16,
    /// Numbers of the paused nodes.
    paused: BTreeSet<u8>,
}

impl Cluster {
    /// Starts nodes 1 to `count` with their data in `folder`, and waits until all are ready.
    pub(super) async fn start(
        folder: &Path,
        count: u8,
        port: u16,
        verbosity: u8,
        sinks: &Sinks,
    ) -> Result<Self, Failure> {
        let program = std::env::current_exe()?;
        let level = match verbosity {
            0 => "info",
            1 => "debug",
            _ => "trace",
        };
        let level = format!("warn,openraft=error,pgcapture={level}");
        let setup = sinks.configure(Node::setup(program).within(folder));
        let setup = setup.environment("PGCAPTURE_LOG", &level);
        let setups = (1..=count).map(|number| setup_for(&setup, port, number));
        let setups: Vec<NodeSetup> = setups.collect::<Result<_, _>>()?;
        Ok(Self {
            network: Network::start(&setups).await.map_err(node_failure)?,
            setup,
            port,
            paused: BTreeSet::new(),
        })
    }

    /// Handles control requests and reports nodes that exit unexpectedly. Never returns.
    pub(super) async fn serve(&mut self, control: &Server) {
        loop {
            tokio::select! {
                stream = control.next() => {
                    let served = serve(stream, async |request| {
                        self.report_exits().await;
                        let output = self.handle(request).await?;
                        let nodes = self.view();
                        Ok(Response::Done { said: output, nodes })
                    });
                    if let Err(error) = served.await {
                        tracing::debug!(%error, "a control client disconnected");
                    }
                }
                () = sleep(POLL_INTERVAL) => self.report_exits().await,
            }
        }
    }

    /// Shuts down all nodes gracefully, and kills any that exceed the timeout.
    pub(super) async fn stop(mut self) {
        let nodes = (1..).zip(&mut self.network.nodes);
        let running = nodes.filter(|(_, node)| node.process().is_some());
        let stops = running.map(|(number, node)| async move {
            // A paused process must be resumed before it can handle the stop signal.
            drop(node.signal(Signal::CONT));
            if timeout(STOP_MAX, node.stop()).await.is_err() {
                let output = format!("n{number} did not stop in time and was killed\n");
                output::stderr(&output);
            }
        });
        join_all(stops).await;
    }

    /// Executes a request and returns a description of the result.
    async fn handle(&mut self, request: Request) -> Result<String, Failure> {
        use NodeState::{Dead, Paused, Running};
        Ok(match request {
            Request::Status => String::new(),
            Request::Kill(number) => {
                let node = self.node_in(number, &[Running, Paused])?;
                node.kill().await.map_err(node_failure)?;
                self.on_exit(number).await?;
                format!("killed n{number}")
            }
            Request::Stop(number) => {
                // The request is only to stop the node, so ignore its exit status.
                drop(self.node_in(number, &[Running])?.stop().await);
                self.on_exit(number).await?;
                format!("stopped n{number}")
            }
            Request::Pause(number) => {
                let node = self.node_in(number, &[Running])?;
                node.signal(Signal::STOP).map_err(node_failure)?;
                self.paused.insert(number);
                format!("paused n{number}")
            }
            Request::Resume(number) => {
                let node = self.node_in(number, &[Paused])?;
                node.signal(Signal::CONT).map_err(node_failure)?;
                self.paused.remove(&number);
                format!("resumed n{number}")
            }
            Request::Start(number) => {
                self.node_in(number, &[Dead])?;
                let started = self.network.start_again(usize::from(number) - 1).await;
                started.map_err(node_failure)?;
                format!("n{number} is ready again")
            }
            Request::Add => self.add().await?,
            Request::Partition(groups) => self.partition(groups).await?,
            Request::Heal => {
                self.network.groups.clear();
                self.network.update_links().await.map_err(node_failure)?;
                "all nodes can reach each other again".to_owned()
            }
        })
    }

    /// Reports nodes that have exited unexpectedly.
    async fn report_exits(&mut self) {
        for (number, node) in (1..).zip(&mut self.network.nodes) {
            if let Ok(Some(status)) = node.status() {
                output::stderr(&format!(
                    "! n{number} exited unexpectedly ({status})\n{}  next: pgcapture dev start {number}\n",
                    tail(&node.log())
                ));
                self.paused.remove(&number);
            }
        }
        if let Err(error) = self.network.update_links().await {
            tracing::error!(%error, "cannot update the network links between the dev nodes");
        }
    }

    async fn on_exit(&mut self, number: u8) -> Result<(), Failure> {
        self.paused.remove(&number);
        self.network.update_links().await.map_err(node_failure)
    }

    /// Returns the status of all nodes.
    pub(super) fn view(&self) -> Vec<NodeView> {
        let numbered = || (1_u8..).zip(0..self.network.nodes.len());
        let view = |((number, at), node): ((u8, usize), &Node)| {
            let cut = numbered().filter(|(_, other)| self.network.is_cut(at, *other));
            NodeView {
                node: number,
                name: format!("n{number}"),
                state: self.state(number, node),
                endpoint: node.address(),
                metrics_url: format!("http://{}/metrics", node.metrics()),
                pid: node.process(),
                cut_off_from: cut.map(|(other, _)| other).collect(),
            }
        };
        numbered().zip(&self.network.nodes).map(view).collect()
    }

    fn state(&self, number: u8, node: &Node) -> NodeState {
        match node.process() {
            None => NodeState::Dead,
            Some(_) if self.paused.contains(&number) => NodeState::Paused,
            Some(_) => NodeState::Running,
        }
    }

    /// Starts a node with the next number and joins it to the cluster.
    async fn add(&mut self) -> Result<String, Failure> {
        let number = u8::try_from(self.network.nodes.len()).unwrap_or(NODES_MAX) + 1;
        if number > NODES_MAX {
            return Err(usage_error(format!(
                "dev supports at most {NODES_MAX} nodes"
            )));
        }
        if !self.network.groups.is_empty() {
            let text = "a new node cannot join during a partition, because it is in no group and can reach \
                        no other node".to_owned();
            return Err(usage_error(text).next("pgcapture dev heal"));
        }
        let setup = setup_for(&self.setup, self.port, number)?;
        self.network.add(&setup).await.map_err(node_failure)?;
        let address = self.network.nodes.last().map(Node::address);
        let address = address.unwrap_or_default();
        Ok(format!("n{number} has joined at {address}"))
    }

    /// Cuts all links between the groups. Nodes that are in no group form one additional group.
    async fn partition(&mut self, mut groups: Vec<BTreeSet<u8>>) -> Result<String, Failure> {
        let mut rest: BTreeSet<u8> = self.numbers().collect();
        for number in groups.iter().flatten() {
            self.check_exists(*number)?;
            if !rest.remove(number) {
                return Err(usage_error(format!(
                    "node {number} is listed in two groups"
                )));
            }
        }
        groups.push(rest);
        groups.retain(|group| !group.is_empty());
        if groups.len() < 2 {
            return Err(usage_error(
                "a partition needs at least two groups".to_owned(),
            ));
        }
        let indexes = |group: &BTreeSet<u8>| group.iter().map(|it| usize::from(*it) - 1).collect();
        self.network.groups = groups.iter().map(indexes).collect();
        self.network.update_links().await.map_err(node_failure)?;
        let names = groups.iter().map(|group| {
            let names: Vec<String> = group.iter().map(|number| format!("n{number}")).collect();
            names.join(",")
        });
        let names: Vec<String> = names.collect();
        Ok(format!(
            "these groups cannot reach each other: {}",
            names.join(" | ")
        ))
    }

    fn numbers(&self) -> impl Iterator<Item = u8> {
        (1..).zip(&self.network.nodes).map(|(number, _)| number)
    }

    fn check_exists(&self, number: u8) -> Result<(), Failure> {
        if self.numbers().any(|known| known == number) {
            return Ok(());
        }
        let known: Vec<String> = self.numbers().map(|known| known.to_string()).collect();
        let text = format!(
            "there is no node {number}; the nodes are {}",
            known.join(", ")
        );
        Err(Failure::new(4, &codes::node::DEV_NODE, text))
    }

    /// Returns the node if it is in one of the `wanted` states.
    fn node_in(&mut self, number: u8, wanted: &[NodeState]) -> Result<&mut Node, Failure> {
        self.check_exists(number)?;
        let node = self.network.nodes.get(usize::from(number) - 1);
        let state = node.map_or(NodeState::Dead, |node| self.state(number, node));
        let found = self.network.nodes.get_mut(usize::from(number) - 1);
        if let Some(node) = found.filter(|_| wanted.contains(&state)) {
            return Ok(node);
        }
        let next = match state {
            NodeState::Dead => format!("pgcapture dev start {number}"),
            NodeState::Paused => format!("pgcapture dev resume {number}"),
            NodeState::Running => "no action needed".to_owned(),
        };
        let text = format!("n{number} is {}", state.as_str());
        Err(Failure::new(7, &codes::node::DEV_NODE, text).next(next))
    }
}

/// Returns `setup` with the ports of node `number`.
fn setup_for(setup: &NodeSetup, first: u16, number: u8) -> Result<NodeSetup, Failure> {
    let (listen, metrics) = ports(first, number)?;
    Ok(setup.clone().ports(listen, metrics))
}

/// Returns the last lines of a node's output.
fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let first = lines.len().saturating_sub(TAIL_LINES);
    let lines = lines.iter().skip(first);
    lines.map(|line| format!("  | {line}\n")).collect()
}

fn usage_error(text: String) -> Failure {
    Failure::usage(text).next("pgcapture dev partition 1 2,3")
}

/// Converts an error from starting or stopping a node, including a port that is already in use.
fn node_failure(error: anyhow::Error) -> Failure {
    let text = format!("{error:#}");
    let mut causes = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>());
    if causes.any(|cause| cause.kind() == io::ErrorKind::AddrInUse) {
        return Failure::new(1, &codes::node::ADDRESS_IN_USE, text)
            .next("choose another --port, or --port 0");
    }
    Failure::new(1, &codes::node::DEV_NODE, text)
        .next("check the node's output above; -v shows more")
}

/// Returns the client and metrics ports of node `number`, counted from 1. Port 0 selects free
/// ports.
pub(super) fn ports(first: u16, number: u8) -> Result<(u16, u16), Failure> {
    if first == 0 {
        return Ok((0, 0));
    }
    let listen = first.checked_add(u16::from(number) - 1);
    let metrics = listen.and_then(|port| port.checked_add(METRICS_OFFSET));
    let too_high = || Failure::usage(format!("--port {first} is too high"));
    listen.zip(metrics).ok_or_else(too_high)
}

#[cfg(test)]
mod tests;
