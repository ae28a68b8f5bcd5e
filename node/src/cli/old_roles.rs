//! `pgcapture agent`, `controller` and `gateway`: a node that accepts the flags of the Go
//! implementation.
//!
//! Each command runs a complete node and interoperates with the other two roles from either
//! implementation. Their clients support neither TLS nor tokens, so they get a dedicated listener
//! that serves nothing else.

use std::{
    collections::BTreeMap,
    future::pending,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs as _},
    sync::Arc,
};

use async_trait::async_trait;
use clap::{ArgAction, Args};
use pgcapture_cli::{Failure, Global};
use pgcapture_cluster::resolver::subscription_of;
use pgcapture_config::config::{Config, FlagSetting, SourceSection};
use pgcapture_engine::{
    delivery::uris::{Followed, ResolverEntry},
    log::backend::LogBackend,
};
use pgcapture_server::{
    app::{Node, Options},
    resolver::{DumpSource, ExternalDumps, Route, SourceResolver, SubscriptionId},
};
use serde_json::Value;

use super::{
    own_node::{OwnNode, warn_ignored},
    start::{Parent, serve},
};

/// Arguments of `agent`.
#[derive(Args, Debug)]
pub struct AgentArgs {
    /// Plaintext listen address for clients: host:port, or :port for all interfaces.
    #[arg(long = "ListenAddr", value_name = "ADDRESS", default_value = ":10000", value_parser = address)]
    clients: SocketAddr,
    /// Accepted for compatibility and ignored; process priorities are not changed.
    #[arg(
        long = "Renice",
        value_name = "NUMBER",
        allow_hyphen_values = true,
        hide = true
    )]
    renice: Option<i64>,
    /// Serve metrics on --PrometheusAddr without authentication.
    #[arg(
        long = "ExportPrometheus",
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_value = "false",
        default_missing_value = "true",
        action = ArgAction::Set
    )]
    exports_metrics: bool,
    /// Listen address for metrics.
    #[arg(long = "PrometheusAddr", value_name = "ADDRESS", default_value = ":2112", value_parser = address)]
    prometheus: SocketAddr,
    #[command(flatten)]
    node: OwnNode,
}

/// Arguments of `controller`.
#[derive(Args, Debug)]
pub struct ControllerArgs {
    /// Plaintext listen address for clients: host:port, or :port for all interfaces.
    #[arg(long = "ListenAddr", value_name = "ADDRESS", default_value = ":10000", value_parser = address)]
    clients: SocketAddr,
    #[command(flatten)]
    node: OwnNode,
}

/// Arguments of `gateway`.
#[derive(Args, Debug)]
pub struct GatewayArgs {
    /// Plaintext listen address for clients: host:port, or :port for all interfaces.
    #[arg(long = "ListenAddr", value_name = "ADDRESS", default_value = ":10001", value_parser = address)]
    clients: SocketAddr,
    /// Address (host:port) of the controller that assigns dumps for URIs that have an AgentURL.
    #[arg(
        long = "ControllerAddr",
        value_name = "ADDRESS",
        default_value = "127.0.0.1:10000"
    )]
    controller: String,
    /// JSON mapping from each URI to its topic, subscription and agent.
    ///
    /// Format: {"URI": {"PulsarURL": …, "PulsarTopic": …, "PulsarSubscription": …, "AgentURL": …}}.
    /// The topics are only read, never written. Dumps are read from the agent.
    #[arg(long = "ResolverConfig", value_name = "JSON", value_parser = resolver_config)]
    uris: ResolverConfig,
    #[command(flatten)]
    node: OwnNode,
}

/// The content of `--ResolverConfig`.
#[derive(Clone, Debug)]
struct ResolverConfig {
    followed: Followed,
    /// `AgentURL` by URI, for the URIs that set it.
    agents: BTreeMap<String, String>,
}

/// Resolves the controller and agents for each subscription's dumps. Changes need no resolver
/// because their URIs are aliases.
#[derive(Debug)]
struct AgentResolver(BTreeMap<SubscriptionId, Vec<ExternalDumps>>);

impl AgentResolver {
    fn new(controller: &str, config: &ResolverConfig) -> Self {
        let mut sources = BTreeMap::<_, Vec<_>>::new();
        for (uri, subscription) in &config.followed.uris {
            let source = config.agents.get(uri).map(|agent| ExternalDumps {
                controller: controller.to_owned(),
                uri: uri.clone(),
                agent: agent.clone(),
            });
            let of_subscription = sources.entry(subscription_of(subscription)).or_default();
            of_subscription.extend(source);
        }
        Self(sources)
    }
}

#[async_trait]
impl SourceResolver for AgentResolver {
    async fn changes(&self, _uri: &str) -> anyhow::Result<Option<Route>> {
        Ok(None)
    }

    async fn dumps(&self, subscription: &SubscriptionId) -> anyhow::Result<DumpSource> {
        let sources = self.0.get(subscription).cloned();
        Ok(sources.map_or(DumpSource::Registered, DumpSource::External))
    }
}

pub(super) async fn agent(global: &Global, args: AgentArgs) -> Result<(), Failure> {
    global.start_telemetry("info");
    if args.renice.is_some() {
        warn_ignored("--Renice", "process priorities are not changed");
    }
    let mut more = vec![setting("plain_configure", "true".to_owned())];
    if args.exports_metrics {
        more.push(setting("metrics", args.prometheus.to_string()));
        more.push(setting("metrics_open", "true".to_owned()));
    }
    let config = config(&args.node, "agent", args.clients, more)?;
    run(global, &config, Options::default()).await
}

pub(super) async fn controller(global: &Global, args: ControllerArgs) -> Result<(), Failure> {
    global.start_telemetry("info");
    let config = config(&args.node, "controller", args.clients, Vec::new())?;
    let options = Options {
        relays_dumps: true,
        ..Options::default()
    };
    run(global, &config, options).await
}

pub(super) async fn gateway(global: &Global, args: GatewayArgs) -> Result<(), Failure> {
    global.start_telemetry("info");
    let options = Options {
        resolver: Some(Arc::new(AgentResolver::new(&args.controller, &args.uris))),
        ..Options::default()
    };
    let mut config = config(&args.node, "gateway", args.clients, Vec::new())?;
    config.uris.extend(args.uris.followed.uris);
    for (stream, topic) in args.uris.followed.streams {
        let section = SourceSection {
            log: Some(LogBackend::Followed(topic)),
            ..SourceSection::default()
        };
        config.source.entry(stream).or_insert(section);
    }
    run(global, &config, options).await
}

async fn run(global: &Global, config: &Config, options: Options) -> Result<(), Failure> {
    serve(
        global,
        config,
        options,
        Parent::detached(),
        async |_: &Node| pending().await,
    )
    .await
}

/// The node's name includes the port, because several nodes of one role may run on the same
/// machine.
fn config(
    node: &OwnNode,
    role: &str,
    listen: SocketAddr,
    mut more: Vec<FlagSetting>,
) -> Result<Config, Failure> {
    more.push(setting("plain_listen", listen.to_string()));
    node.config(&format!("{role}-{}", listen.port()), more)
}

fn setting(key: &str, value: String) -> FlagSetting {
    ("a flag".to_owned(), format!("node.{key}"), value)
}

/// Parses a listen address as Go does: an empty host means all interfaces.
fn address(text: &str) -> Result<SocketAddr, String> {
    let Some(port) = text.strip_prefix(':') else {
        let found = text.to_socket_addrs().map_err(|error| error.to_string())?;
        let mut found: Vec<_> = found.collect();
        // If the name has both address families, prefer IPv4, which every client can reach.
        found.sort_by_key(SocketAddr::is_ipv6);
        return found
            .first()
            .copied()
            .ok_or_else(|| "the host name resolves to no address".to_owned());
    };
    let port: u16 = port
        .parse()
        .map_err(|_| "write host:port or :port".to_owned())?;
    // An IPv6 socket accepts both families, if the system supports IPv6.
    let has_v6 = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    Ok(match has_v6 {
        true => (Ipv6Addr::UNSPECIFIED, port).into(),
        false => (Ipv4Addr::UNSPECIFIED, port).into(),
    })
}

/// Parses `--ResolverConfig`. As in Go, field names are case-insensitive and unknown fields are
/// ignored.
fn resolver_config(text: &str) -> Result<ResolverConfig, String> {
    let entries: BTreeMap<String, BTreeMap<String, Value>> =
        serde_json::from_str(text).map_err(|error| error.to_string())?;
    let mut agents = BTreeMap::new();
    let read = |(uri, fields): (String, BTreeMap<String, Value>)| {
        let field = |name: &str| {
            let mut fields = fields.iter();
            let found = fields.find(|(known, _)| known.eq_ignore_ascii_case(name));
            let text = found.and_then(|(_, value)| value.as_str());
            text.unwrap_or_default().to_owned()
        };
        let agent = field("AgentURL");
        agents.extend((!agent.is_empty()).then(|| (uri.clone(), agent)));
        let entry = ResolverEntry {
            service: field("PulsarURL"),
            topic: field("PulsarTopic"),
            subscription: field("PulsarSubscription"),
        };
        (uri, entry)
    };
    let followed = Followed::new(entries.into_iter().map(read).collect());
    let followed = followed.map_err(|error| error.to_string())?;
    Ok(ResolverConfig { followed, agents })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_go_reads_them() {
        let all = address(":10000").unwrap();
        assert!(all.ip().is_unspecified() && all.port() == 10_000, "{all}");
        assert_eq!(address("127.0.0.1:1").unwrap().to_string(), "127.0.0.1:1");
        assert_eq!(address("localhost:2").unwrap().to_string(), "127.0.0.1:2");
        for text in ["", "10000", ":port", ":70000"] {
            assert!(address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_resolver_configuration_of_a_go_gateway_is_read() {
        let text = r#"{
            "db|search": {"PulsarURL": "pulsar://b:6650", "PulsarTopic": "persistent://public/cdc/shop",
                "PulsarSubscription": "search", "PulsarReplicateState": false, "AgentURL": "agent:10000"},
            "db|mail": {"pulsarurl": "pulsar://b:6650", "pulsartopic": "public/cdc/shop", "New": [1]}
        }"#;
        let read = resolver_config(text).unwrap();
        assert_eq!(Vec::from_iter(read.agents.values()), ["agent:10000"]);
        let read = read.followed;
        assert_eq!(read.streams.len(), 1, "{read:?}");
        assert!(read.uris["db|search"].ends_with("/search"));
        assert!(read.uris["db|mail"].ends_with("/db|mail"));
        assert!(resolver_config("{").is_err());
        assert!(resolver_config(r#"{"a": {}}"#).is_err());
    }
}
