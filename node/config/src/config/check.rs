//! Cross-field validation: finds values that are valid alone but conflict with each other.

use std::{ops::RangeInclusive, time::Duration};

use pgcapture_actors::postgres::{self, ConfigError};
use pgcapture_engine::{
    cluster::{
        DEFAULT_RANGES_MAX, PROPOSAL_TIMEOUT_MAX, RANGES_MAX_LIMIT, READER_OPTION, ReplicaKind,
        check_name, liveness::QUORUM_AGE_MAX,
    },
    codes::{self, ErrorCode},
    delivery::uris::check_uri,
    log::backend::LogBackend,
    memory::MemoryLimit,
    sink::allow::Allowed,
};

use super::{
    keys::{Config, DEFAULT_METRICS_PORT},
    reader::Reader,
    report::Problem,
};
use crate::{
    source_options::check_option,
    units::{Size, Span},
};

/// Minimum segment size. In a smaller file, the header and index take more space than the rows.
const SEGMENT_MIN: Size = Size(64 * 1024);

/// Minimum heartbeat interval. More frequent heartbeats cost more than they gain.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);

/// Minimum election timeout, in heartbeats, so that a few lost heartbeats do not trigger an
/// election.
const HEARTBEATS_MIN: u32 = 3;

/// Lower bound for timeouts and probe intervals. A lease of this length survives two lost
/// heartbeats.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// Upper bound for the timeouts that delay a failover or an error.
const TIMEOUT_MAX: Duration = Duration::from_mins(10);

/// Upper bound for `agent.probe_interval`. The capture of new tables waits for the next probe. Commits can
/// also wait for it, when pgcapture must take over as the synchronous standby.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Upper bound for `limits.max_row`. A gRPC message is limited to 2 GiB and a PostgreSQL row to 1
/// GiB.
const ROW_MAX: Size = Size(1 << 30);

/// Validates `config` and adds any problems to `reader`.
pub(super) fn relations(config: &Config, reader: &mut Reader) {
    let mut checker = Checker { reader };
    checker.agent(config);
    checker.log(config);
    checker.pulsar(config);
    checker.pulsar_oauth2(config);
    checker.limits(config);
    checker.node(config);
    checker.secrets(config);
    checker.sinks(config);
    checker.console(config);
    checker.raft(config);
    checker.timeouts(config);
    checker.uris(config);
    checker.sources(config);
    checker.replicas(config);
}

struct Checker<'a> {
    reader: &'a mut Reader,
}

impl Checker<'_> {
    fn require(&mut self, holds: bool, path: &str, label: String, help: String) {
        self.report(holds, &codes::config::CONFLICTING_VALUES, path, label, help);
    }

    fn report(
        &mut self,
        holds: bool,
        code: &'static ErrorCode,
        path: &str,
        label: String,
        help: String,
    ) {
        if !holds {
            let title = format!("{path}: {}", code.title);
            let problem = Problem::new(code, title).label(label).help(help);
            let origin = self.reader.origin(path);
            self.reader.problems.push(problem.at(origin));
        }
    }

    fn agent(&mut self, config: &Config) {
        let agent = &config.agent;
        let (above, below) = (agent.catch_up_above, agent.follow_below);
        self.require(
            below < above,
            "agent.follow_below",
            format!("must be below agent.catch_up_above ({above})"),
            format!(
                "use \"{}\": without a margin, the agent would keep switching between modes",
                Size(above.0 / 8)
            ),
        );
        self.require(
            agent.catch_up_chunk.0 > 0,
            "agent.catch_up_chunk",
            "must be greater than zero".to_owned(),
            "use \"128MiB\"".to_owned(),
        );
    }

    fn log(&mut self, config: &Config) {
        let (log, row) = (&config.log, config.limits.max_row);
        self.require(
            log.segment >= SEGMENT_MIN,
            "log.segment",
            format!("must be at least {SEGMENT_MIN}"),
            "use \"64MiB\"".to_owned(),
        );
        self.require(
            log.retention.size.0 >= log.segment.0.saturating_mul(2),
            "log.retention.size",
            format!("must hold two segments ({} each)", log.segment),
            format!(
                "use at least \"{}\", or a smaller log.segment",
                Size(log.segment.0.saturating_mul(2))
            ),
        );
        self.require(
            log.retention.size >= row,
            "log.retention.size",
            format!("must hold the largest row (limits.max_row = {row})"),
            format!("use at least \"{row}\""),
        );
        self.require(
            log.queue.0 > 0,
            "log.queue",
            "must be greater than zero".to_owned(),
            "use \"8MiB\"".to_owned(),
        );
    }

    fn pulsar(&mut self, config: &Config) {
        let pulsar = &config.pulsar;
        let is_basic = pulsar.user.is_some() || pulsar.password.is_some();
        self.require(
            pulsar.token.is_none() || !is_basic,
            "pulsar.token",
            "use either a token or a user and password, not both".to_owned(),
            "remove pulsar.token, or pulsar.user and pulsar.password".to_owned(),
        );
        let pairs = [
            (
                "user",
                pulsar.user.is_some(),
                pulsar.password.is_some(),
                "password",
            ),
            (
                "tls_cert",
                pulsar.tls_cert.is_some(),
                pulsar.tls_key.is_some(),
                "tls_key",
            ),
        ];
        for (one, has_one, has_other, other) in pairs {
            let present = if has_one { one } else { other };
            self.require(
                has_one == has_other,
                &format!("pulsar.{present}"),
                format!("pulsar.{one} and pulsar.{other} must be set together"),
                "set both, or neither".to_owned(),
            );
        }
        let is_oauth2 = pulsar.oauth2_client_secret.is_some();
        let login = if is_basic {
            "pulsar.password"
        } else if is_oauth2 {
            "pulsar.oauth2_client_secret"
        } else {
            "pulsar.token"
        };
        self.require(
            !pulsar.brokers.is_empty() || !(is_basic || is_oauth2 || pulsar.token.is_some()),
            login,
            "the brokers that may receive this credential are not listed".to_owned(),
            "set pulsar.brokers = [\"HOST\"], with the hosts as they appear in the sources' log URLs; \
             otherwise anyone who adds a source could send the credential to any host"
                .to_owned(),
        );
        self.require(
            pulsar.admin.as_deref().is_none_or(is_http_url),
            "pulsar.admin",
            "is not a valid REST API address".to_owned(),
            "write \"http://HOST:8080\" or \"https://HOST:8443\", without credentials".to_owned(),
        );
    }

    fn pulsar_oauth2(&mut self, config: &Config) {
        let pulsar = &config.pulsar;
        let required = [
            ("pulsar.oauth2_issuer", pulsar.oauth2_issuer.is_some()),
            ("pulsar.oauth2_client_id", pulsar.oauth2_client_id.is_some()),
            (
                "pulsar.oauth2_client_secret",
                pulsar.oauth2_client_secret.is_some(),
            ),
        ];
        let optional = [
            ("pulsar.oauth2_audience", pulsar.oauth2_audience.is_some()),
            ("pulsar.oauth2_scope", pulsar.oauth2_scope.is_some()),
        ];
        let mut keys = required.iter().chain(&optional);
        let Some((key, _)) = keys.find(|(_, is_set)| *is_set) else {
            return;
        };
        self.require(
            required.iter().all(|(_, is_set)| *is_set),
            key,
            "the OAuth2 login is incomplete".to_owned(),
            "set pulsar.oauth2_issuer, pulsar.oauth2_client_id and pulsar.oauth2_client_secret"
                .to_owned(),
        );
        self.require(
            pulsar.token.is_none() && pulsar.user.is_none(),
            key,
            "OAuth2 cannot be combined with another login".to_owned(),
            "remove pulsar.token, pulsar.user and pulsar.password, or the oauth2_ keys".to_owned(),
        );
        self.require(
            pulsar.oauth2_issuer.as_deref().is_none_or(is_http_url),
            "pulsar.oauth2_issuer",
            "is not the URL of an issuer".to_owned(),
            "write \"https://HOST/PATH\", without credentials".to_owned(),
        );
    }

    fn limits(&mut self, config: &Config) {
        let limits = &config.limits;
        for (path, value) in [
            ("limits.sessions", limits.sessions),
            ("limits.subscriptions", limits.subscriptions),
            ("limits.max_unacked", limits.max_unacked),
        ] {
            self.require(
                value > 0,
                path,
                "must be at least 1".to_owned(),
                "otherwise no consumer could receive changes".to_owned(),
            );
        }
        let memory_min = Size(MemoryLimit::MIN.0 as u64);
        self.require(
            limits.memory.is_none_or(|memory| memory >= memory_min),
            "limits.memory",
            format!("must be at least {memory_min}"),
            "use \"256MiB\", or remove the key to derive the limit from the cgroup".to_owned(),
        );
        self.require(
            limits.max_row <= ROW_MAX,
            "limits.max_row",
            format!("must be at most {ROW_MAX}, PostgreSQL's own limit"),
            format!("use \"{ROW_MAX}\""),
        );
        self.require(
            limits
                .ack_timeout
                .is_none_or(|timeout| !timeout.0.is_zero()),
            "limits.ack_timeout",
            "must be greater than zero".to_owned(),
            "use \"60s\"".to_owned(),
        );
    }

    fn node(&mut self, config: &Config) {
        let (listen, metrics) = (config.node.listen, config.node.metrics);
        let overlap = listen == metrics && listen.port() != 0;
        self.require(
            !overlap,
            "node.metrics",
            "is the same address as node.listen".to_owned(),
            format!("use \"127.0.0.1:{}\"", DEFAULT_METRICS_PORT),
        );
        let is_pair = config.tls.cert.is_some() == config.tls.key.is_some();
        let present = if config.tls.cert.is_some() {
            "tls.cert"
        } else {
            "tls.key"
        };
        self.require(
            is_pair,
            present,
            "the certificate and the key must be set together".to_owned(),
            "set both tls.cert and tls.key".to_owned(),
        );
        self.require(
            config.tls.client_ca.is_none() || config.tls.cert.is_some(),
            "tls.client_ca",
            "needs tls.cert and tls.key".to_owned(),
            "set both, or remove tls.client_ca".to_owned(),
        );
        let is_cluster = !config.node.peers.is_empty();
        self.require(
            config.tls.client_ca.is_some() || config.tls.cert.is_none() || !is_cluster,
            "tls.cert",
            "the nodes of a cluster need tls.client_ca to authenticate each other".to_owned(),
            "set tls.client_ca to the CA that issued the certificates of all nodes".to_owned(),
        );
    }

    fn secrets(&mut self, config: &Config) {
        for entry in &config.node.secrets {
            let file = entry.strip_prefix("file:").unwrap_or(entry);
            let is_variable = entry.strip_prefix("env:").is_some_and(|it| !it.is_empty());
            self.require(
                is_variable || file.starts_with('/'),
                "node.secrets",
                format!("\"{entry}\" is neither an absolute path nor env:NAME"),
                "write \"/etc/pgcapture/secrets\", or \"env:PGCAPTURE_*\"".to_owned(),
            );
        }
    }

    fn sinks(&mut self, config: &Config) {
        for (entry, number) in config.sinks.allow.iter().zip(1..) {
            if let Err(reason) = Allowed::parse(entry) {
                // The entry is not quoted, because it may contain a password.
                let label = format!("entry {number} is invalid: {reason}");
                let help = "write a URL prefix, such as \"kafka://broker:9092\", \
                            \"http://127.0.0.1:*\" or \"file:///data/lake\"";
                let code = &codes::config::BAD_VALUE;
                self.report(false, code, "sinks.allow", label, help.to_owned());
            }
        }
    }

    fn console(&mut self, config: &Config) {
        let is_name_char = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
        for (host, number) in config.console.hosts.iter().zip(1..) {
            if !(1..=253).contains(&host.len()) || !host.chars().all(is_name_char) {
                let label = format!("entry {number} is not a host name");
                let help = "write only the name, such as \"cdc.example.com\", without a scheme, port or wildcard";
                let code = &codes::config::BAD_VALUE;
                self.report(false, code, "console.hosts", label, help.to_owned());
            }
        }
    }

    fn raft(&mut self, config: &Config) {
        let (heartbeat, election) = (config.raft.heartbeat, config.raft.election);
        self.require(
            heartbeat.0 >= HEARTBEAT_MIN,
            "raft.heartbeat",
            format!("must be at least {}", Span(HEARTBEAT_MIN)),
            "use \"100ms\"".to_owned(),
        );
        self.require(
            election.0 >= heartbeat.0 * HEARTBEATS_MIN,
            "raft.election",
            format!("must be at least {HEARTBEATS_MIN} times raft.heartbeat ({heartbeat})"),
            format!(
                "use \"{}\": otherwise one lost heartbeat would replace a healthy leader",
                Span(heartbeat.0 * HEARTBEATS_MIN)
            ),
        );
        for address in config.node.peers.iter().chain(&config.node.advertise) {
            let path = if config.node.peers.contains(address) {
                "node.peers"
            } else {
                "node.advertise"
            };
            let port = address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok());
            self.require(
                port.is_some_and(|port| port > 0),
                path,
                format!("\"{address}\" is not a valid node address"),
                "write host:port, as in \"n1.example:7700\"".to_owned(),
            );
        }
        let own = config
            .node
            .advertise
            .clone()
            .unwrap_or_else(|| config.node.listen.to_string());
        self.require(
            config.node.peers.is_empty() || config.node.peers.contains(&own),
            "node.peers",
            format!("does not include this node, which the other nodes reach at {own}"),
            "list all nodes, including this one, in the same order on every node, or set node.advertise"
                .to_owned(),
        );
    }

    fn timeouts(&mut self, config: &Config) {
        let Config {
            raft,
            limits,
            agent,
            ..
        } = config;
        self.within(
            "raft.lease",
            raft.lease,
            WAIT_MIN..=TIMEOUT_MAX.saturating_sub(QUORUM_AGE_MAX),
        );
        self.within(
            "raft.node_timeout",
            raft.node_timeout,
            WAIT_MIN..=TIMEOUT_MAX,
        );
        self.within(
            "raft.proposal_timeout",
            raft.proposal_timeout,
            WAIT_MIN..=PROPOSAL_TIMEOUT_MAX,
        );
        self.within(
            "limits.open_timeout",
            limits.open_timeout,
            WAIT_MIN..=TIMEOUT_MAX,
        );
        self.within(
            "agent.probe_interval",
            agent.probe_interval,
            WAIT_MIN..=PROBE_INTERVAL_MAX,
        );
        let needed = raft.lease.0.saturating_add(QUORUM_AGE_MAX);
        self.require(
            raft.node_timeout.0 >= needed,
            "raft.node_timeout",
            format!(
                "must exceed raft.lease ({}) by at least {}",
                raft.lease,
                Span(QUORUM_AGE_MAX)
            ),
            format!(
                "use \"{}\": otherwise a source could be moved while its old owner still runs it",
                Span(needed)
            ),
        );
    }

    fn within(&mut self, path: &str, value: Span, allowed: RangeInclusive<Duration>) {
        let (min, max) = allowed.into_inner();
        let nearest = value.0.clamp(min, max);
        self.require(
            value.0 == nearest,
            path,
            format!("must be between {} and {}", Span(min), Span(max)),
            format!("use \"{}\", or remove the key", Span(nearest)),
        );
    }

    fn uris(&mut self, config: &Config) {
        for (name, uri) in &config.uris {
            if let Err(why) = check_uri(name, uri) {
                let help = "write \"STREAM\" or \"STREAM/CONSUMER\"".to_owned();
                let code = &codes::config::BAD_VALUE;
                self.report(false, code, &format!("uris.{name}"), why, help);
            }
        }
    }

    fn sources(&mut self, config: &Config) {
        for (name, source) in &config.source {
            let code = &codes::config::BAD_VALUE;
            let is_followed = source.log.as_ref().is_some_and(LogBackend::is_followed);
            if !(is_followed && source.url.is_empty()) {
                self.url("source", name, &source.url);
            }
            for (what, key, value) in [
                ("source", "url", name),
                ("stream", "stream", &source.stream),
            ] {
                if let Err(error) = check_name(what, value) {
                    let help = "choose another name".to_owned();
                    self.report(
                        false,
                        code,
                        &format!("source.{name}.{key}"),
                        error.to_string(),
                        help,
                    );
                }
            }
            let readers = source.reader.zip(source.options.get(READER_OPTION));
            self.report(
                readers.is_none_or(|(key, option)| key.to_string() == *option),
                code,
                &format!("source.{name}.options.{READER_OPTION}"),
                "the reader is set twice, with different values".to_owned(),
                format!("remove source.{name}.reader"),
            );
            for (option, value) in &source.options {
                if let Err(error) = check_option(option, value) {
                    let help = "see \"Source options\" in the configuration reference".to_owned();
                    let path = format!("source.{name}.options.{option}");
                    self.report(false, code, &path, error.to_string(), help);
                }
            }
        }
    }
    fn replicas(&mut self, config: &Config) {
        for (name, replica) in &config.replica {
            let code = &codes::config::BAD_VALUE;
            let key = |key: &str| format!("replica.{name}.{key}");
            self.url("replica", name, &replica.url);
            if let Err(error) = check_name("replica", name) {
                let help = "choose another name".to_owned();
                self.report(false, code, &key("url"), error.to_string(), help);
            }
            self.report(
                !replica.source.is_empty(),
                code,
                &key("source"),
                "every replica must specify its source".to_owned(),
                "source = \"NAME\", as in [source.NAME]".to_owned(),
            );
            self.report(
                parse_kind(&replica.kind).is_some(),
                code,
                &key("kind"),
                format!(
                    "\"{}\" is not one of standby, source or logical",
                    replica.kind
                ),
                "use \"standby\" for a physical standby".to_owned(),
            );
            self.report(
                (1..=RANGES_MAX_LIMIT).contains(&replica.max_ranges),
                code,
                &key("max_ranges"),
                format!("must be 1 to {RANGES_MAX_LIMIT}"),
                format!("use {DEFAULT_RANGES_MAX}"),
            );
        }
    }

    /// Checks that a URL is set and contains no password.
    fn url(&mut self, section: &str, name: &str, url: &str) {
        let path = format!("{section}.{name}.url");
        self.report(
            !url.is_empty(),
            &codes::config::BAD_VALUE,
            &path,
            format!("every {section} needs a url"),
            "url = \"postgres://user@host/db\"".to_owned(),
        );
        // A malformed URL is reported when it is used, so that one bad source does not stop the
        // node from starting. Only an embedded password is rejected here.
        let has_password = match postgres::Config::split_password(url) {
            Ok((_, password)) => password.is_some(),
            Err(ConfigError::BareAt | ConfigError::Encoding("password")) => true,
            Err(_) => false,
        };
        let help =
            format!("remove it and set {section}.{name}.password = \"env:NAME\" or \"file:/path\"");
        self.report(
            !has_password,
            &codes::config::SECRET,
            &path,
            "the url contains a password".to_owned(),
            help,
        );
    }
}

pub fn parse_kind(text: &str) -> Option<ReplicaKind> {
    let kinds = [
        ReplicaKind::Standby,
        ReplicaKind::Source,
        ReplicaKind::Logical,
    ];
    kinds.into_iter().find(|kind| kind.as_str() == text)
}

/// Accepts `http://` and `https://` URLs without credentials.
fn is_http_url(url: &str) -> bool {
    let rest = url.strip_prefix("http://").or(url.strip_prefix("https://"));
    rest.is_some_and(|rest| !rest.is_empty() && !rest.contains('@'))
}
