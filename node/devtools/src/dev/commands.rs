//! Commands that control a running `dev`, such as `dev kill 2` and `dev status`, and discovery of
//! its running nodes.

use std::{collections::BTreeSet, net::SocketAddr, path::Path, str::FromStr, time::Duration};

use clap::{Args, Subcommand};
use pgcapture_cli::{
    Failure, Global, connect,
    show::output::{self, Column, View},
};
use pgcapture_proto::admin::v1::{GetNodeRequest, ListSourcesRequest};
use serde::Serialize;

use super::control::{self, NodeView, Request};

/// Timeout for listing the running nodes. `dev` has the list in memory, so do not wait if it is
/// busy with a node.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Commands that control a running `dev`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Print addresses and state; use `-o env` for shell variables.
    Status(Target),
    /// Kill a node, as `kill -9` does.
    Kill(NodeArgs),
    /// Shut a node down gracefully, as an init system does.
    Stop(NodeArgs),
    /// Pause a node, so that its process exists but does not respond.
    Pause(NodeArgs),
    /// Resume a paused node.
    Resume(NodeArgs),
    /// Restart a stopped or killed node with its existing data.
    Start(NodeArgs),
    /// Start another node and join it to the cluster.
    Add(Target),
    /// Partition the network between groups of nodes, such as `partition 1 2,3`.
    Partition(PartitionArgs),
    /// Remove the network partition.
    Heal(Target),
}

/// Selects the running `dev`.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Target {
    /// Port of the first node of the running `dev` (default: the port of --endpoint).
    #[arg(long)]
    port: Option<u16>,
}

impl Target {
    /// Returns `--port`, or else the port of `--endpoint`.
    fn port(self, global: &Global) -> Result<u16, Failure> {
        let given = self.port.filter(|port| *port != 0);
        let port = given.or_else(|| first_port(&global.endpoint));
        port.ok_or_else(|| {
            Failure::usage("specify the port of the running dev's first node with --port")
        })
    }
}

/// Returns the port of the first address in `--endpoint`.
fn first_port(endpoint: &str) -> Option<u16> {
    let first = endpoint.split(',').next()?.trim().trim_end_matches('/');
    first.rsplit_once(':')?.1.parse().ok()
}

/// Selects a node of the running `dev`.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct NodeArgs {
    /// Node number or name, such as 2 or n2.
    node: NodeNumber,
    #[command(flatten)]
    target: Target,
}

/// Groups of nodes.
#[derive(Args, Clone, Debug)]
pub(crate) struct PartitionArgs {
    /// A group of nodes that can still reach each other, such as 2,3.
    ///
    /// Unlisted nodes form one additional group. Within a quoted argument, | also separates groups.
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<Groups>,
    #[command(flatten)]
    target: Target,
}

/// A node number, written as `2` or `n2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodeNumber(u8);

impl FromStr for NodeNumber {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = text.strip_prefix('n').unwrap_or(text);
        let number = number.parse().ok().filter(|number| *number > 0);
        number
            .map(Self)
            .ok_or_else(|| format!("\"{text}\" is not a node; write 2 or n2"))
    }
}

/// One argument: a group, or several groups separated by `|`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Groups(Vec<BTreeSet<u8>>);

impl FromStr for Groups {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let group = |text: &str| {
            let nodes = text.split(',').map(str::trim);
            nodes
                .map(|node| node.parse::<NodeNumber>().map(|number| number.0))
                .collect()
        };
        text.split('|')
            .map(group)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

pub(super) async fn run(global: &Global, command: DevCommand) -> Result<(), Failure> {
    let (target, request) = match command {
        DevCommand::Status(target) => return status(global, target).await,
        DevCommand::Kill(args) => (args.target, Request::Kill(args.node.0)),
        DevCommand::Stop(args) => (args.target, Request::Stop(args.node.0)),
        DevCommand::Pause(args) => (args.target, Request::Pause(args.node.0)),
        DevCommand::Resume(args) => (args.target, Request::Resume(args.node.0)),
        DevCommand::Start(args) => (args.target, Request::Start(args.node.0)),
        DevCommand::Add(target) => (target, Request::Add),
        DevCommand::Partition(args) => {
            let groups = args.groups.into_iter().flat_map(|groups| groups.0);
            (args.target, Request::Partition(groups.collect()))
        }
        DevCommand::Heal(target) => (target, Request::Heal),
    };
    let path = control::path(target.port(global)?);
    let (output, nodes) = control::call(&path, &request, global.timeout.0).await?;
    if global.output.is_human_readable() {
        if !global.quiet {
            output::stderr(&format!("{output}\n"));
        }
        return Ok(());
    }
    Ok(output::list(global, &nodes)?)
}

/// The output of `dev status`.
#[derive(Debug, Serialize)]
struct DevView {
    endpoint: String,
    metrics_url: String,
    postgres_url: String,
    stream: String,
    slot: String,
    state: String,
    ready: bool,
    version: String,
    /// Empty unless `dev` runs a cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<NodeView>,
}

impl View for DevView {
    const COLUMNS: &'static [Column] = &[
        ("ENDPOINT", false),
        ("METRICS", false),
        ("POSTGRES", false),
        ("STREAM", false),
        ("SLOT", false),
        ("STATE", false),
        ("READY", false),
        ("VERSION", true),
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.endpoint.clone(),
            self.metrics_url.clone(),
            self.postgres_url.clone(),
            self.stream.clone(),
            self.slot.clone(),
            self.state.clone(),
            self.ready.to_string(),
            self.version.clone(),
        ]
    }
}

async fn status(global: &Global, target: Target) -> Result<(), Failure> {
    let mut global = global.clone();
    let port = target.port(&global)?;
    let socket = control::path(port);
    let nodes = if socket.exists() {
        let response = control::call(&socket, &Request::Status, global.timeout.0).await?;
        response.1
    } else {
        Vec::new()
    };
    if !nodes.is_empty() && global.output.is_human_readable() {
        return Ok(output::list(&global, &nodes)?);
    }
    // Any running node can respond for the cluster.
    if let Some(node) = nodes.iter().find(|node| node.is_running()) {
        global.endpoint.clone_from(&node.endpoint);
    } else if target.port.is_some() {
        global.endpoint = format!("127.0.0.1:{port}");
    }
    let global = &global;
    let mut client = connect::admin(global).await?;
    let node = client.get_node(GetNodeRequest {}).await?.into_inner();
    let sources = client.list_sources(ListSourcesRequest {}).await?;
    let source = sources.into_inner().sources.into_iter().next();
    let source = source.unwrap_or_default();
    let definition = source.definition.unwrap_or_default();
    let view = DevView {
        endpoint: node.listen,
        metrics_url: format!("http://{}/metrics", node.metrics),
        postgres_url: definition.url,
        stream: definition.stream,
        slot: definition.slot,
        state: source.status.unwrap_or_default().state,
        ready: node.ready,
        version: node.version,
        nodes,
    };
    Ok(output::one(global, &view)?)
}

/// Expands the address of a `dev` cluster's first node into an endpoint that lists all of its
/// running nodes.
///
/// The list comes from the control socket. Returns `None` if there is no socket or it does not
/// respond, and the address is then used as given.
pub async fn every_node(endpoint: &str) -> Option<String> {
    let path = control::path(local_port(endpoint)?);
    every_node_at(&path).await
}

async fn every_node_at(socket: &Path) -> Option<String> {
    if !socket.exists() {
        return None;
    }
    let response = control::call(socket, &Request::Status, RESPONSE_TIMEOUT).await;
    let (_, nodes) = response.ok()?;
    running(&nodes)
}

/// Returns the port if `endpoint` is a single loopback address.
fn local_port(endpoint: &str) -> Option<u16> {
    let address = endpoint.strip_prefix("http://").unwrap_or(endpoint);
    let address: SocketAddr = address.trim_end_matches('/').parse().ok()?;
    address.ip().is_loopback().then_some(address.port())
}

fn running(nodes: &[NodeView]) -> Option<String> {
    let running = nodes.iter().filter(|node| node.is_running());
    let endpoints: Vec<&str> = running.map(|node| node.endpoint.as_str()).collect();
    (!endpoints.is_empty()).then(|| endpoints.join(","))
}

#[cfg(test)]
mod tests {
    use super::{super::control::NodeState, *};

    fn node(number: u8, state: NodeState) -> NodeView {
        NodeView {
            node: number,
            name: format!("n{number}"),
            state,
            endpoint: format!("127.0.0.1:770{number}"),
            metrics_url: String::new(),
            pid: None,
            cut_off_from: Vec::new(),
        }
    }

    #[test]
    fn only_running_nodes_are_used_as_endpoints() {
        let nodes = [
            node(1, NodeState::Dead),
            node(2, NodeState::Running),
            node(3, NodeState::Paused),
            node(4, NodeState::Running),
        ];
        let endpoints = running(&nodes);
        assert_eq!(endpoints.as_deref(), Some("127.0.0.1:7702,127.0.0.1:7704"));
        assert_eq!(running(&nodes[..1]), None);
    }

    #[test]
    fn only_a_single_loopback_address_identifies_a_dev_instance() {
        assert_eq!(local_port("127.0.0.1:7700"), Some(7700));
        assert_eq!(local_port("http://127.0.0.1:7700/"), Some(7700));
        for other in [
            "10.0.0.1:7700",
            "127.0.0.1:1,127.0.0.1:2",
            "n1:7700",
            "https://127.0.0.1:1",
        ] {
            assert_eq!(local_port(other), None, "{other}");
        }
    }

    #[tokio::test]
    async fn a_missing_or_stale_socket_yields_no_endpoints() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("dev.sock");
        assert_eq!(every_node_at(&socket).await, None);
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        assert_eq!(every_node_at(&socket).await, None);
    }

    #[test]
    fn the_first_of_several_endpoints_names_the_cluster() {
        for (endpoint, port) in [
            ("127.0.0.1:7700", Some(7_700)),
            ("127.0.0.1:7800, 127.0.0.1:7801,127.0.0.1:7802", Some(7_800)),
            ("https://localhost:7700/", Some(7_700)),
            ("localhost", None),
        ] {
            assert_eq!(first_port(endpoint), port, "{endpoint}");
        }
    }

    #[test]
    fn nodes_are_named_by_number_or_name() {
        assert_eq!("2".parse(), Ok(NodeNumber(2)));
        assert_eq!("n2".parse(), Ok(NodeNumber(2)));
        for bad in ["", "0", "n", "two", "300", "-1"] {
            assert!(bad.parse::<NodeNumber>().is_err(), "{bad}");
        }
    }

    #[test]
    fn partition_groups_are_separated_by_a_pipe() {
        let set = |nodes: &[u8]| nodes.iter().copied().collect::<BTreeSet<u8>>();
        assert_eq!("1|2,3".parse(), Ok(Groups(vec![set(&[1]), set(&[2, 3])])));
        assert_eq!("n1, n2".parse(), Ok(Groups(vec![set(&[1, 2])])));
        for bad in ["", "1|", ",", "1;2"] {
            assert!(bad.parse::<Groups>().is_err(), "{bad}");
        }
    }
}
