//! Every key of the configuration: its meaning, its kind and its default.
//!
//! What the fields say here is also what the JSON Schema and the reference say.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use pgcapture_engine::{
    cluster::{DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, OnGap, ReplicaKind, SecretRef},
    log_place::LogPlace,
    reader_choice::ReaderWish,
};
use schemars::JsonSchema;
use serde::Serialize;

use super::{guard::WalGuardSection, printed::printed, pulsar::PulsarAccess, reader::Reader};
use crate::units::{Percent, Rate, Size, Span};

/// The port of clients when none is given.
pub const DEFAULT_PORT: u16 = 7700;

/// The port of metrics and health over HTTP when none is given.
pub const DEFAULT_METRICS_PORT: u16 = 7790;

/// Everything a node is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Config {
    /// This node.
    pub node: Node,
    /// TLS of the gRPC listener.
    pub tls: Tls,
    /// Who may use the API.
    pub auth: Auth,
    /// How fast nodes notice that one is gone.
    pub raft: Raft,
    /// Every queue and every bound.
    pub limits: Limits,
    /// The embedded log.
    pub log: Log,
    /// The brokers of logs in Apache Pulsar.
    pub pulsar: PulsarAccess,
    /// The agents that read slots.
    pub agent: Agent,
    /// More names for the uris of consumers, any text: `"database|subscription" = "STREAM/CONSUMER"`. On every node that
    /// consumers reach; default: none.
    pub uris: BTreeMap<String, String>,
    /// Sources as code: added at the start when they are not there yet.
    pub source: BTreeMap<String, SourceSection>,
    /// Replicas as code: added at the start when they are not there yet.
    pub replica: BTreeMap<String, ReplicaSection>,
}

/// This node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Node {
    /// Its name; default: the host name.
    pub name: String,
    /// Where logs, cursors and state lie; default: /var/lib/pgcapture.
    pub data_dir: PathBuf,
    /// Clients, health, reflection: one port.
    #[schemars(with = "String")]
    pub listen: SocketAddr,
    /// A second listener, in plain text, for clients of the Go program, which know neither TLS nor tokens: it serves
    /// consumers, schedulers and gateways, and neither commands nor other nodes. Whoever reaches it reads every
    /// captured row. Default: none.
    #[schemars(with = "Option<String>")]
    pub plain_listen: Option<SocketAddr>,
    /// Callers of that listener may also say what is captured (`Agent.Configure`), as `pgcapture configure` does.
    pub plain_configure: bool,
    /// Metrics and health over HTTP. Beyond loopback strangers learn only whether the node is ready; metrics are
    /// for those who come over TLS with a token or a certificate.
    #[schemars(with = "String")]
    pub metrics: SocketAddr,
    /// Metrics are for whoever reaches their address, also without TLS.
    pub metrics_open: bool,
    /// Where other nodes and clients reach this one, `host:port`; default: the address of listen.
    pub advertise: Option<String>,
    /// Nodes of the cluster, `host:port`; default: none, the node is alone. The first one begins the
    /// cluster once all have answered; a node with data does not ask.
    pub peers: Vec<String>,
    /// How long a stop may take before what is left is cut off.
    pub drain_timeout: Span,
    /// Passwords, keys and certificates that commands may name (`source add --password`): files and folders, `*` for
    /// a part of a name, and `env:NAME`; default: none. Never the node's own.
    pub secrets: Vec<String>,
}

/// How fast nodes notice that one is gone. Equal on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Raft {
    /// How often the leader shows that it lives.
    pub heartbeat: Span,
    /// A node that hears nothing for this long looks for a new leader.
    pub election: Span,
}

/// TLS of the gRPC listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Tls {
    /// Certificate chain, PEM.
    pub cert: Option<PathBuf>,
    /// Private key, PEM.
    pub key: Option<PathBuf>,
    /// Clients must show a certificate of this authority, PEM.
    pub client_ca: Option<PathBuf>,
}

/// Who may use the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Auth {
    /// Where the token is that every call must carry: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub token: Option<SecretRef>,
    /// A file that says who may do what, TOML; read again when it changes. With it only those are let in whom it
    /// names, and nodes by their certificates.
    pub roles: Option<PathBuf>,
}

/// Every queue and every bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Limits {
    /// Consumers connected at once.
    pub sessions: u32,
    /// Subscriptions, connected or not.
    pub subscriptions: u32,
    /// Bytes of rows that all sessions together hold unacknowledged.
    pub in_flight: Size,
    /// Messages that one session may hold unacknowledged.
    pub max_unacked: u32,
    /// After this long without an acknowledgement a message is delivered again; default: never
    /// while its session lives.
    pub ack_timeout: Option<Span>,
    /// A larger row halts its source with a clear error.
    pub max_row: Size,
}

/// The embedded log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Log {
    /// Size of one segment file; the first ones of a log are smaller, from 1 MiB on.
    pub segment: Size,
    /// Bytes accepted and not yet durable before the publisher waits.
    pub queue: Size,
    /// How long and how much is kept.
    pub retention: Retention,
}

/// How long and how much of a log is kept; whichever is reached first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Retention {
    /// Older segments are removed.
    pub time: Span,
    /// Segments are removed from the oldest beyond this size, per source.
    pub size: Size,
    /// With less than this free on the disk, what all consumers have acknowledged is removed earlier.
    pub free: Percent,
}

/// The agents that read slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Agent {
    /// Who decodes, where a source does not say: `slot` (PostgreSQL), `log` (this node, from the write-ahead log
    /// itself), or `auto`: the log while the slot would fall behind.
    #[serde(serialize_with = "reader_word")]
    #[schemars(with = "String")]
    pub reader: ReaderWish,
    /// Backlog of WAL from which `auto` takes the log reader.
    pub read_log_above: Size,
    /// Whether a standby of the source (`replica add`) sends that log, while it keeps up.
    pub read_log_from_standby: bool,
    /// So often a sample of the log reader is compared with what PostgreSQL decodes; default: never.
    pub verify_reader: Option<Span>,
    /// Backlog of WAL from which the slot is read by COPY; earlier, when it would be reached within 30 s.
    pub catch_up_above: Size,
    /// Backlog below which the slot is followed by walsender again.
    pub follow_below: Size,
    /// WAL distance of one COPY call; bounds the temporary space on the source.
    pub catch_up_chunk: Size,
    /// How much WAL a source may keep for its slot, where the source does not say otherwise.
    pub wal_guard: WalGuardSection,
}

/// A source as code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SourceSection {
    /// Where PostgreSQL is; without a password.
    pub url: String,
    /// Where the password is: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub password: Option<SecretRef>,
    /// Name of the stream; default: as the source.
    pub stream: String,
    /// Replication slot; default: `NAME_pgcapture`.
    pub slot: String,
    /// Publication; default: `pgcapture_NAME`.
    pub publication: String,
    /// Patterns of captured tables: `shop.orders`, `"my.app".*`; default: `public.*`, or what the publication
    /// holds where it is there already.
    pub tables: Vec<String>,
    /// Patterns of tables left out.
    pub exclude: Vec<String>,
    /// Where its log is: `embedded`, on the node that runs it, or `pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC`;
    /// default: `embedded`, or what `source add` said.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub log: Option<LogPlace>,
    /// What happens when changes are lost: `halt` until somebody accepts it, or `continue`; default: `halt`, or
    /// what `source set` said.
    #[serde(serialize_with = "word")]
    #[schemars(with = "Option<String>")]
    pub on_gap: Option<OnGap>,
    /// Who decodes it: `auto`, `log` or `slot`; default: as `[agent]` says, or what `source set` said.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub reader: Option<ReaderWish>,
    /// How much WAL it may keep for the slot; default: as `[agent]` says.
    pub wal_guard: WalGuardSection,
}

/// A replica as code: where existing rows of a source are read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ReplicaSection {
    /// The source whose rows it holds.
    pub source: String,
    /// Where PostgreSQL is; without a password.
    pub url: String,
    /// Where the password is: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub password: Option<SecretRef>,
    /// `standby` (a physical standby), `source` (the source itself) or `logical` (written by `pulsar2pg`).
    pub kind: String,
    /// Ranges that are read from it at a time.
    pub max_ranges: u32,
    /// No range is begun while it is further behind the source than this, or than `5s`.
    pub max_lag: Span,
    /// No more bytes of rows than this a second are read from it, all dumps together (`50MiB/s`); set
    /// again whenever a node starts. Left out: as `pgcapture replica add --rate` says.
    pub rate: Option<Rate>,
}

impl Config {
    /// Reads every key; what is written wrongly stays with the reader.
    pub(super) fn take(reader: &mut Reader) -> Self {
        let raft = Raft {
            heartbeat: reader.get("raft.heartbeat", Span(Duration::from_millis(100))),
            election: reader.get("raft.election", Span(Duration::from_millis(300))),
        };
        let tls = Tls {
            cert: reader.find("tls.cert"),
            key: reader.find("tls.key"),
            client_ca: reader.find("tls.client_ca"),
        };
        let limits = Limits {
            sessions: reader.get("limits.sessions", 20_000),
            subscriptions: reader.get("limits.subscriptions", 20_000),
            in_flight: reader.get("limits.in_flight", Size(256 << 20)),
            max_unacked: reader.get("limits.max_unacked", 5_000),
            ack_timeout: reader.find("limits.ack_timeout"),
            max_row: reader.get("limits.max_row", Size(64 << 20)),
        };
        let log = Log {
            segment: reader.get("log.segment", Size(64 << 20)),
            queue: reader.get("log.queue", Size(32 << 20)),
            retention: Retention {
                time: reader.get("log.retention.time", Span::from_secs(7 * 86_400)),
                size: reader.get("log.retention.size", Size(16 << 30)),
                free: reader.get("log.retention.free", Percent(5)),
            },
        };
        let agent = Agent {
            reader: reader.get("agent.reader", ReaderWish::Auto),
            read_log_above: reader.get("agent.read_log_above", Size(32 << 20)),
            read_log_from_standby: reader.get("agent.read_log_from_standby", false),
            verify_reader: reader.find("agent.verify_reader"),
            catch_up_above: reader.get("agent.catch_up_above", Size(256 << 20)),
            follow_below: reader.get("agent.follow_below", Size(32 << 20)),
            catch_up_chunk: reader.get("agent.catch_up_chunk", Size(128 << 20)),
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
            raft,
            limits,
            log,
            pulsar: PulsarAccess::take(reader),
            agent,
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

/// Returns the slot of a source that names none. PostgreSQL takes lower case, digits and `_`.
#[must_use]
pub fn default_slot(source: &str) -> String {
    format!("{}_pgcapture", plain(source))
}

/// Returns the publication of a source that names none.
#[must_use]
pub fn default_publication(source: &str) -> String {
    format!("pgcapture_{}", plain(source))
}

fn plain(name: &str) -> String {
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
    reader: &ReaderWish,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(reader)
}
