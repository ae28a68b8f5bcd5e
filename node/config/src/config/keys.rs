//! All configuration keys, with their types and defaults.
//!
//! The doc comments on the fields are also the text of the JSON Schema and the configuration
//! reference. If a comment contains `default:` in lowercase, the reference omits the computed
//! default.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use pgcapture_engine::{
    cluster::{
        DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, OnGap, PROPOSAL_TIMEOUT, ReplicaKind, SecretRef,
        liveness::{HEARTBEAT_TIMEOUT, LEASE},
    },
    log::backend::LogBackend,
    memory::MemoryLimit,
    slot::reader_choice::ReaderMode,
};
use schemars::JsonSchema;
use serde::Serialize;

use super::{guard::WalGuardSection, printed::printed, pulsar::PulsarAccess, reader::Reader};
use crate::{
    process::available_memory,
    units::{Percent, Rate, Size, Span},
};

/// Default port for clients.
pub const DEFAULT_PORT: u16 = 7700;

/// Default HTTP port for metrics and health checks.
pub const DEFAULT_METRICS_PORT: u16 = 7790;

/// The configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Config {
    /// Identity, storage and network addresses of this node.
    pub node: Node,
    /// TLS for the gRPC listener.
    pub tls: Tls,
    /// Authentication and authorization for the API.
    pub auth: Auth,
    /// The web console and the JSON API, which are served at `node.metrics`.
    pub console: Console,
    /// Raft timing, which determines how quickly a node failure is detected.
    pub raft: Raft,
    /// Limits on memory, sessions, queues and row size.
    pub limits: Limits,
    /// The embedded change log.
    pub log: Log,
    /// Access to the Apache Pulsar brokers that store change logs.
    pub pulsar: PulsarAccess,
    /// The agents that read replication slots.
    pub agent: Agent,
    /// Sinks, which write changes to Kafka, ClickHouse, webhooks, files and S3.
    pub sinks: Sinks,
    /// Aliases for consumer URIs; default: none. An alias can be any text:
    /// `"database|subscription" = "STREAM/CONSUMER"`. Set them on every node that consumers connect
    /// to.
    pub uris: BTreeMap<String, String>,
    /// Declared sources. Each is added at startup if it does not exist yet.
    pub source: BTreeMap<String, SourceSection>,
    /// Declared dump sources. Each is added at startup if it does not exist yet.
    pub replica: BTreeMap<String, ReplicaSection>,
}

/// Identity, storage and network addresses of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Node {
    /// Name of the node; default: the host name.
    pub name: String,
    /// Directory for change logs, committed positions and cluster state; default:
    /// /var/lib/pgcapture.
    pub data_dir: PathBuf,
    /// Address of the gRPC listener, which serves clients, health checks and reflection on one
    /// port.
    #[schemars(with = "String")]
    pub listen: SocketAddr,
    /// Address of a second, plaintext listener for clients of the Go implementation, which support
    /// neither TLS nor tokens; default: none. It serves consumers, schedulers and gateways, but not
    /// CLI commands or other nodes. Anyone who can reach it can read every captured row.
    #[schemars(with = "Option<String>")]
    pub plain_listen: Option<SocketAddr>,
    /// Also allow clients of `plain_listen` to change what is captured (`Agent.Configure`), as
    /// `pgcapture configure` does.
    pub plain_configure: bool,
    /// HTTP address for metrics, health checks and the console. On a non-loopback address, unauthenticated
    /// clients see only readiness; metrics require TLS and a token or a client certificate.
    #[schemars(with = "String")]
    pub metrics: SocketAddr,
    /// Serve metrics to any client that can reach the metrics address, even without TLS.
    pub metrics_open: bool,
    /// Address at which other nodes and clients reach this node, as `host:port`; default: the
    /// `listen` address.
    pub advertise: Option<String>,
    /// Addresses of the cluster's nodes, as `host:port`; default: none (a single node). The first
    /// node bootstraps the cluster once all nodes have responded. A node that already has data
    /// skips this step.
    pub peers: Vec<String>,
    /// Time allowed for graceful shutdown before the remaining work is aborted.
    pub drain_timeout: Span,
    /// Allowlist of the passwords, keys and certificates that commands may reference
    /// (`source add --password`); default: none. Entries are files, directories or `env:NAME`, and
    /// `*` matches part of a name. The node's own secrets are never allowed.
    pub secrets: Vec<String>,
}

/// Raft timing, which determines how quickly a node failure is detected. Use the same values on all
/// nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Raft {
    /// Interval between the leader's Raft heartbeats. At least `10ms`. Leases are renewed
    /// independently of it.
    pub heartbeat: Span,
    /// Election timeout: a node that receives no heartbeat for this long starts an election. At
    /// least three times `heartbeat`. If a stalled leader is not replaced within `lease`, sources
    /// stop until it is.
    pub election: Span,
    /// How long a node keeps running its sources without a response from the leader. At least `1s`.
    pub lease: Span,
    /// Time without a heartbeat after which the leader declares a node down and moves its sources.
    /// Must exceed every node's `lease` by at least `300ms`. At most `10m`.
    pub node_timeout: Span,
    /// Time after which a change to the cluster state fails if no quorum has committed it. From `1s`
    /// to `10s`.
    pub proposal_timeout: Span,
}

impl Raft {
    fn take(reader: &mut Reader) -> Self {
        Self {
            heartbeat: reader.get("raft.heartbeat", Span(Duration::from_millis(100))),
            election: reader.get("raft.election", Span(Duration::from_millis(300))),
            lease: reader.get("raft.lease", Span(LEASE)),
            node_timeout: reader.get("raft.node_timeout", Span(HEARTBEAT_TIMEOUT)),
            proposal_timeout: reader.get("raft.proposal_timeout", Span(PROPOSAL_TIMEOUT)),
        }
    }
}

/// TLS for the gRPC listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Tls {
    /// Certificate chain (PEM file).
    pub cert: Option<PathBuf>,
    /// Private key (PEM file).
    pub key: Option<PathBuf>,
    /// CA certificate (PEM file). Clients must present a certificate issued by this CA.
    pub client_ca: Option<PathBuf>,
}

/// Authentication and authorization for the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Auth {
    /// Reference to the token that every call must carry: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub token: Option<SecretRef>,
    /// TOML file that assigns roles to clients; reloaded when it changes. If set, only the clients
    /// listed in it are accepted, plus nodes that authenticate by certificate.
    pub roles: Option<PathBuf>,
}

/// Limits on sessions, queues and row size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Limits {
    /// Limit on the node's resident memory; default: 75 % of its cgroup's limit, or of the machine's
    /// memory. At the limit, consumers wait and stalled sessions are ended. At least `128MiB`.
    pub memory: Option<Size>,
    /// Maximum number of concurrently connected consumers.
    pub sessions: u32,
    /// Maximum number of subscriptions, whether connected or not.
    pub subscriptions: u32,
    /// Maximum total size of unacknowledged rows across all sessions. At most a quarter of
    /// `limits.memory` is used.
    pub in_flight: Size,
    /// Maximum number of unacknowledged messages per session.
    pub max_unacked: u32,
    /// Time after which an unacknowledged message is redelivered; default: never, as long as its
    /// session is connected.
    pub ack_timeout: Option<Span>,
    /// How long a new session waits for an unavailable change log, for example during a failover.
    /// The consumer then gets an error and reconnects. From `1s` to `10m`.
    pub open_timeout: Span,
    /// Maximum row size, including the old row of an update. A larger row halts its source with an error.
    /// The default is lower if `limits.memory` is below `1088MiB`. With a higher value, a large row can exceed
    /// the memory limit.
    pub max_row: Size,
}

impl Limits {
    fn take(reader: &mut Reader) -> Self {
        let memory = reader.find("limits.memory");
        let row_default = Size(memory_limit(memory).row_default() as u64);
        Self {
            memory,
            sessions: reader.get("limits.sessions", 20_000),
            subscriptions: reader.get("limits.subscriptions", 20_000),
            in_flight: reader.get("limits.in_flight", Size(256 << 20)),
            max_unacked: reader.get("limits.max_unacked", 5_000),
            ack_timeout: reader.find("limits.ack_timeout"),
            open_timeout: reader.get("limits.open_timeout", Span::from_secs(10)),
            max_row: reader.get("limits.max_row", row_default),
        }
    }

    /// Returns `limits.memory`, or its default for this process. Without `/proc` there is no default.
    #[must_use]
    pub fn memory_limit(&self) -> MemoryLimit {
        memory_limit(self.memory)
    }
}

fn memory_limit(configured: Option<Size>) -> MemoryLimit {
    let configured = configured.map(|size| MemoryLimit(size.as_len()));
    let default = || Some(MemoryLimit::default_for(Size(available_memory()?).as_len()));
    configured.or_else(default).unwrap_or(MemoryLimit::NONE)
}

/// The embedded change log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Log {
    /// Size of a segment file. The first segments of a change log are smaller, starting at 1 MiB.
    pub segment: Size,
    /// Maximum bytes accepted but not yet durable. At this limit the publisher waits. All sources
    /// together use less than a sixteenth of `limits.memory`.
    pub queue: Size,
    /// Compress new segments with LZ4. Sizes on disk, including the retention limit, count compressed bytes.
    pub compress: bool,
    /// Retention by age and size.
    pub retention: Retention,
}

/// Retention of a change log by age and size. The limit that is reached first applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Retention {
    /// Segments older than this are deleted.
    pub time: Span,
    /// Maximum size of each source's change log. Above it, the oldest segments are deleted.
    pub size: Size,
    /// Free disk space below which changes that all consumers have acknowledged are deleted early.
    pub free: Percent,
}

/// The agents that read replication slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Agent {
    /// Where changes are decoded, unless the source overrides it: `slot` (in PostgreSQL), `log` (on
    /// this node, by the WAL reader), or `auto` (by the WAL reader whenever the slot would fall
    /// behind).
    #[serde(serialize_with = "reader_word")]
    #[schemars(with = "String")]
    pub reader: ReaderMode,
    /// WAL backlog at which `auto` switches to the WAL reader.
    pub read_log_above: Size,
    /// Stream WAL to the WAL reader from a standby of the source (`replica add`), as long as the
    /// standby keeps up.
    pub read_log_from_standby: bool,
    /// Interval at which a sample of the WAL reader's output is compared with PostgreSQL's
    /// decoding; default: never.
    pub verify_reader: Option<Span>,
    /// WAL backlog at which the slot is read with COPY. The switch happens earlier if the backlog
    /// would reach this size within 30 s.
    pub catch_up_above: Size,
    /// WAL backlog below which the agent returns to streaming from a walsender.
    pub follow_below: Size,
    /// Amount of WAL read by one COPY call. Bounds the temporary space used on the source.
    pub catch_up_chunk: Size,
    /// Interval at which the slot, the publication and the retained WAL are checked. From `1s` to
    /// `3s`. A shorter interval also shortens the history for the forecast of retained WAL.
    pub probe_interval: Span,
    /// Limit on the WAL that a source retains for its slot, unless the source overrides it.
    pub wal_guard: WalGuardSection,
}

/// Sinks, which write changes to Kafka, ClickHouse, webhooks, files and S3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Sinks {
    /// Allowlist of the destinations that sinks may write to; default: none. Entries are URL
    /// prefixes, such as `kafka://broker:9092`, `https://app.example/hooks` or `file:///data/lake`,
    /// and the port may be `*`. The data directory is never allowed. Use the same list on all nodes.
    pub allow: Vec<String>,
}

/// The web console and the JSON API, which are served at `node.metrics`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Console {
    /// Serve the console and `/api/v1`.
    pub enabled: bool,
    /// Further host names under which browsers reach the console, without a port; default: none.
    /// `localhost`, IP addresses and the host in `node.advertise` are always accepted. With any name
    /// here, the console requires authentication.
    pub hosts: Vec<String>,
}

/// A source declared in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SourceSection {
    /// PostgreSQL connection URL, without a password.
    pub url: String,
    /// Reference to the password: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub password: Option<SecretRef>,
    /// Name of the stream; default: the source's name.
    pub stream: String,
    /// Name of the replication slot; default: `NAME_pgcapture`.
    pub slot: String,
    /// Name of the publication; default: `pgcapture_NAME`.
    pub publication: String,
    /// Patterns of the tables to capture, such as `shop.orders` or `"my.app".*`; default:
    /// `public.*`, or the publication's tables if the publication already exists.
    pub tables: Vec<String>,
    /// Patterns of the tables to exclude.
    pub exclude: Vec<String>,
    /// Where the change log is stored: `embedded` (on the node that runs the source) or
    /// `pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC`; default: `embedded`, or the value given to
    /// `source add`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub log: Option<LogBackend>,
    /// Action when changes are lost: `halt` until an operator accepts the gap, or `continue`;
    /// default: `halt`, or the value given to `source set`.
    #[serde(serialize_with = "word")]
    #[schemars(with = "Option<String>")]
    pub on_gap: Option<OnGap>,
    /// Where this source's changes are decoded: `auto`, `log` or `slot`; default: the value in
    /// `[agent]`, or the value given to `source set`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub reader: Option<ReaderMode>,
    /// Source options by name; default: none. An option that is not listed keeps the value given
    /// to `source set`.
    pub options: BTreeMap<String, String>,
    /// Limit on the WAL that this source retains for its slot; default: the value in `[agent]`.
    pub wal_guard: WalGuardSection,
}

/// A dump source declared in the configuration: a server from which dumps read a source's existing
/// rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ReplicaSection {
    /// Name of the source whose rows this server holds.
    pub source: String,
    /// PostgreSQL connection URL, without a password.
    pub url: String,
    /// Reference to the password: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub password: Option<SecretRef>,
    /// Kind of server: `standby` (a physical standby), `source` (the source itself) or `logical`
    /// (written by `pulsar2pg`).
    pub kind: String,
    /// Maximum number of ranges read from this server concurrently.
    pub max_ranges: u32,
    /// No new range is started while this server lags the source by more than this, or by more than
    /// `5s`.
    pub max_lag: Span,
    /// Maximum rate at which all dumps together read rows from this server, such as `50MiB/s`;
    /// default: the value given to `pgcapture replica add --rate`. Reapplied whenever a node
    /// starts.
    pub rate: Option<Rate>,
}

impl Config {
    /// Reads every key. Invalid values are recorded as problems in `reader`.
    pub(super) fn take(reader: &mut Reader) -> Self {
        let raft = Raft::take(reader);
        let tls = Tls {
            cert: reader.find("tls.cert"),
            key: reader.find("tls.key"),
            client_ca: reader.find("tls.client_ca"),
        };
        let limits = Limits::take(reader);
        let log = Log {
            segment: reader.get("log.segment", Size(64 << 20)),
            queue: reader.get("log.queue", Size(32 << 20)),
            compress: reader.get("log.compress", true),
            retention: Retention {
                time: reader.get("log.retention.time", Span::from_secs(7 * 86_400)),
                size: reader.get("log.retention.size", Size(16 << 30)),
                free: reader.get("log.retention.free", Percent(5)),
            },
        };
        let agent = Agent {
            reader: reader.get("agent.reader", ReaderMode::Auto),
            read_log_above: reader.get("agent.read_log_above", Size(32 << 20)),
            read_log_from_standby: reader.get("agent.read_log_from_standby", false),
            verify_reader: reader.find("agent.verify_reader"),
            catch_up_above: reader.get("agent.catch_up_above", Size(256 << 20)),
            follow_below: reader.get("agent.follow_below", Size(32 << 20)),
            catch_up_chunk: reader.get("agent.catch_up_chunk", Size(128 << 20)),
            probe_interval: reader.get("agent.probe_interval", Span::from_secs(3)),
            wal_guard: WalGuardSection::take(reader, "agent"),
        };
        let (sources, replicas) = (reader.sections("source"), reader.sections("replica"));
        Self {
            node: Node::take(reader),
            tls,
            auth: Auth {
                token: reader.find("auth.token"),
                roles: reader.find("auth.roles"),
            },
            console: Console::take(reader),
            raft,
            limits,
            log,
            pulsar: PulsarAccess::take(reader),
            agent,
            sinks: Sinks {
                allow: reader.get("sinks.allow", Vec::new()),
            },
            uris: reader.texts("uris"),
            source: sources
                .into_iter()
                .map(|name| {
                    let section = SourceSection::take(reader, &name);
                    (name, section)
                })
                .collect(),
            replica: replicas
                .into_iter()
                .map(|name| {
                    let section = ReplicaSection::take(reader, &name);
                    (name, section)
                })
                .collect(),
        }
    }
}

impl Console {
    fn take(reader: &mut Reader) -> Self {
        Self {
            enabled: reader.get("console.enabled", true),
            hosts: reader.get("console.hosts", Vec::new()),
        }
    }
}

impl Node {
    fn take(reader: &mut Reader) -> Self {
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            name: reader.get("node.name", host_name()),
            data_dir: reader.get("node.data_dir", PathBuf::from("/var/lib/pgcapture")),
            listen: reader.get("node.listen", loopback(DEFAULT_PORT)),
            plain_listen: reader.find("node.plain_listen"),
            plain_configure: reader.get("node.plain_configure", false),
            metrics: reader.get("node.metrics", loopback(DEFAULT_METRICS_PORT)),
            metrics_open: reader.get("node.metrics_open", false),
            advertise: reader.find("node.advertise"),
            peers: reader.get("node.peers", Vec::new()),
            drain_timeout: reader.get("node.drain_timeout", Span::from_secs(15)),
            secrets: reader.get("node.secrets", Vec::new()),
        }
    }
}

impl SourceSection {
    fn take(reader: &mut Reader, name: &str) -> Self {
        let key = |key: &str| format!("source.{name}.{key}");
        Self {
            url: reader.get(&key("url"), String::new()),
            password: reader.find(&key("password")),
            stream: reader.get(&key("stream"), name.to_owned()),
            slot: reader.get(&key("slot"), default_slot(name)),
            publication: reader.get(&key("publication"), default_publication(name)),
            tables: reader.get(&key("tables"), vec!["public.*".to_owned()]),
            exclude: reader.get(&key("exclude"), Vec::new()),
            log: reader.find(&key("log")),
            on_gap: reader.find(&key("on_gap")),
            reader: reader.find(&key("reader")),
            options: reader.scalars(&key("options")),
            wal_guard: WalGuardSection::take(reader, &format!("source.{name}")),
        }
    }
}

impl ReplicaSection {
    fn take(reader: &mut Reader, name: &str) -> Self {
        let key = |key: &str| format!("replica.{name}.{key}");
        Self {
            source: reader.get(&key("source"), String::new()),
            url: reader.get(&key("url"), String::new()),
            password: reader.find(&key("password")),
            kind: reader.get(&key("kind"), ReplicaKind::Standby.as_str().to_owned()),
            max_ranges: reader.get(&key("max_ranges"), DEFAULT_RANGES_MAX),
            max_lag: reader.get(&key("max_lag"), Span(DEFAULT_LAG_MAX)),
            rate: reader.find(&key("rate")),
        }
    }
}

/// Returns a source's default slot name. PostgreSQL allows only lowercase letters, digits and `_`.
#[must_use]
pub fn default_slot(source: &str) -> String {
    format!("{}_pgcapture", sanitize(source))
}

/// Returns a source's default publication name.
#[must_use]
pub fn default_publication(source: &str) -> String {
    format!("pgcapture_{}", sanitize(source))
}

fn sanitize(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    lower
        .chars()
        .map(|c| if is_plain(c) { c } else { '_' })
        .take(50)
        .collect()
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "node".to_owned(),
        name => name.to_owned(),
    }
}

#[expect(clippy::ref_option, reason = "the signature that serde asks for")]
fn word<S: serde::Serializer>(on_gap: &Option<OnGap>, serializer: S) -> Result<S::Ok, S::Error> {
    on_gap.map(OnGap::as_str).serialize(serializer)
}

fn reader_word<S: serde::Serializer>(
    reader: &ReaderMode,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(reader)
}
