//! The backend that stores a source's change log: files on the agent's node, or an Apache Pulsar
//! topic.
//!
//! Another cluster or the Go implementation may write the topic. Such a source consists only of its
//! change log and has no database, slot or agent.
//!
//! These types hold addresses and names, never credentials. Each node reads credentials from its
//! own configuration.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Pulsar's default tenant and namespace for a short topic name.
const DEFAULT_NAMESPACE: [&str; 2] = ["public", "default"];

/// Topic names are limited because brokers store them in ZooKeeper and include them in responses.
const TOPIC_BYTES_MAX: usize = 512;

/// Broker lists are limited because the cluster state stores one for every source.
const BROKERS_BYTES_MAX: usize = 1024;

/// The backend that stores a source's change log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogBackend {
    /// Files on the node that runs the source's agent.
    #[default]
    Embedded,
    /// A topic that every node can read.
    Pulsar(PulsarTopic),
    /// A topic written by an external producer.
    Followed(PulsarTopic),
}

/// Address prefix for a topic written by an external producer.
const FOLLOW: &str = "follow:";

/// The scheme of a service URL.
///
/// Stored with bincode. The first two variants have the encoding of `false` and `true`, which released versions store
/// in this position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scheme {
    /// The binary protocol.
    Pulsar,
    /// The binary protocol over TLS.
    PulsarSsl,
    /// Topic lookup over HTTP, then the binary protocol.
    Http,
    /// Topic lookup over HTTPS, then the binary protocol over TLS.
    Https,
}

impl Scheme {
    const ALL: [Self; 4] = [Self::Pulsar, Self::PulsarSsl, Self::Http, Self::Https];

    /// Returns the text before `://`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pulsar => "pulsar",
            Self::PulsarSsl => "pulsar+ssl",
            Self::Http => "http",
            Self::Https => "https",
        }
    }

    /// Returns whether every connection uses TLS.
    #[must_use]
    pub const fn is_tls(self) -> bool {
        matches!(self, Self::PulsarSsl | Self::Https)
    }

    /// Returns whether the URL names the REST API.
    #[must_use]
    pub const fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }

    /// The same defaults as in Pulsar's own clients.
    const fn default_port(self) -> u16 {
        match self {
            Self::Pulsar => 6650,
            Self::PulsarSsl => 6651,
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

/// A topic of Apache Pulsar and how to reach it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PulsarTopic {
    /// The protocol of the addresses in `brokers`.
    pub scheme: Scheme,
    /// `host:port` of each bootstrap broker.
    pub brokers: Vec<String>,
    /// Tenant, such as `public`.
    pub tenant: String,
    /// Namespace, such as `default`.
    pub namespace: String,
    /// The topic name without tenant and namespace.
    pub name: String,
}

/// A change log address that failed to parse.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{text}\" is not a valid change log address: {reason}; use embedded, {EXAMPLE} or {FOLLOW}{EXAMPLE}"
)]
pub struct InvalidLogBackend {
    /// The input text.
    pub text: String,
    pub reason: &'static str,
}

/// Example address for error messages.
const EXAMPLE: &str = "pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC";

impl LogBackend {
    /// Returns the IDs under which `pulsar2pg` may have recorded this change log in a logical
    /// replica. The ID depends on how the topic name was spelled for `pulsar2pg`.
    #[must_use]
    pub fn applied_ids(&self) -> Vec<String> {
        let Some(full) = self.topic().map(PulsarTopic::full_name) else {
            return Vec::new();
        };
        let prefixes = ["persistent://public/default/", "persistent://", ""];
        let spellings = prefixes.iter().filter_map(|it| full.strip_prefix(it));
        spellings.map(object_name).collect()
    }

    /// Returns the Pulsar topic, or `None` for the embedded backend.
    #[must_use]
    pub const fn topic(&self) -> Option<&PulsarTopic> {
        match self {
            Self::Embedded => None,
            Self::Pulsar(topic) | Self::Followed(topic) => Some(topic),
        }
    }

    /// Returns whether `other` is the same topic with different broker addresses.
    #[must_use]
    pub fn has_moved_to(&self, other: &Self) -> bool {
        let (Some(topic), Some(moved)) = (self.topic(), other.topic()) else {
            return false;
        };
        let is_same = topic.full_name() == moved.full_name();
        is_same && topic != moved && self.is_followed() == other.is_followed()
    }

    /// Returns whether an external producer writes the change log.
    #[must_use]
    pub const fn is_followed(&self) -> bool {
        matches!(self, Self::Followed(_))
    }
}

impl fmt::Display for LogBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Embedded => f.write_str("embedded"),
            Self::Pulsar(topic) => topic.fmt(f),
            Self::Followed(topic) => write!(f, "{FOLLOW}{topic}"),
        }
    }
}

impl FromStr for LogBackend {
    type Err = InvalidLogBackend;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "embedded" {
            return Ok(Self::Embedded);
        }
        match text.strip_prefix(FOLLOW) {
            Some(topic) => topic.parse().map(Self::Followed),
            None => text.parse().map(Self::Pulsar),
        }
    }
}

impl PulsarTopic {
    /// Parses a service URL, `pulsar://HOST:PORT`, and a topic name. As in Pulsar's own tools, the
    /// name is `persistent://TENANT/NAMESPACE/TOPIC` or just `TOPIC`.
    pub fn new(service: &str, topic: &str) -> Result<Self, InvalidLogBackend> {
        let invalid = |text: &str, reason| InvalidLogBackend {
            text: text.to_owned(),
            reason,
        };
        let (scheme, hosts) = service.split_once("://").unwrap_or_default();
        let Some(scheme) = Scheme::ALL.into_iter().find(|it| it.as_str() == scheme) else {
            let reason = "it does not begin with pulsar://, pulsar+ssl://, http:// or https://";
            return Err(invalid(&redacted(service), reason));
        };
        if hosts.contains('@') {
            let reason = "credentials belong in the node's configuration file";
            return Err(invalid(&redacted(service), reason));
        }
        if hosts.len() > BROKERS_BYTES_MAX {
            let reason =
                "the broker list is longer than 1024 bytes (a subset of the brokers is enough)";
            return Err(invalid(service, reason));
        }
        let port = scheme.default_port();
        let hosts = hosts.trim_end_matches('/').split(',');
        let brokers: Option<Vec<String>> = hosts.map(|host| with_port(host, port)).collect();
        let brokers =
            brokers.ok_or_else(|| invalid(service, "each broker must be HOST or HOST:PORT"))?;
        if topic.starts_with("non-persistent://") {
            let reason = "a non-persistent topic loses messages that are not consumed immediately";
            return Err(invalid(topic, reason));
        }
        let path = topic.strip_prefix("persistent://").unwrap_or(topic);
        let [tenant, namespace, name] =
            split_topic_path(path).map_err(|reason| invalid(topic, reason))?;
        Ok(Self {
            scheme,
            brokers,
            tenant: tenant.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Returns the service URL: `pulsar://HOST:PORT`, with commas between several hosts.
    #[must_use]
    pub fn service_url(&self) -> String {
        format!("{}://{}", self.scheme.as_str(), self.brokers.join(","))
    }

    /// Returns the fully qualified name: `persistent://TENANT/NAMESPACE/TOPIC`.
    #[must_use]
    pub fn full_name(&self) -> String {
        let (tenant, namespace, name) = (&self.tenant, &self.namespace, &self.name);
        format!("persistent://{tenant}/{namespace}/{name}")
    }

    /// Returns whether both refer to the same topic: the names are equal and the broker lists
    /// overlap. Ports are ignored if the schemes differ, because a broker has one port per scheme.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let is_broker = |one: &String, two: &String| {
            let host = |broker: &str| broker.rsplit_once(':').map(|it| it.0.to_ascii_lowercase());
            one.eq_ignore_ascii_case(two) || (self.scheme != other.scheme && host(one) == host(two))
        };
        let mut brokers = self.brokers.iter();
        self.full_name() == other.full_name()
            && brokers.any(|one| other.brokers.iter().any(|two| is_broker(one, two)))
    }
}

/// Returns the name that the Go implementation derives from a topic for the slot, the publication
/// and a logical replica's progress row. `topic` is the name as it was passed to that program: a
/// short name is not expanded.
#[must_use]
pub fn object_name(topic: &str) -> String {
    let name = topic.strip_prefix("persistent://public/").unwrap_or(topic);
    name.replace(['/', '-'], "_")
}

/// Appends the default port if `host` has none.
fn with_port(host: &str, port: u16) -> Option<String> {
    let (name, named) = match host.rsplit_once(':') {
        // A colon inside the brackets of an IPv6 address is not a port separator.
        Some((name, named)) if !named.contains(']') => (name, Some(named)),
        _ => (host, None),
    };
    let is_bare_v6 = name.contains(':') && !(name.starts_with('[') && name.ends_with(']'));
    let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]%".contains(&byte);
    if name.is_empty() || is_bare_v6 || !name.bytes().all(is_host) {
        return None;
    }
    let port = named.map_or(Some(port), |named| named.parse().ok())?;
    Some(format!("{name}:{port}"))
}

/// Splits a topic path into tenant, namespace and name.
fn split_topic_path(path: &str) -> Result<[&str; 3], &'static str> {
    let parts: Vec<&str> = path.split('/').collect();
    let [tenant, namespace] = DEFAULT_NAMESPACE;
    let parts = match *parts.as_slice() {
        [name] => [tenant, namespace, name],
        [tenant, namespace, name] => [tenant, namespace, name],
        _ => return Err("the topic must be TENANT/NAMESPACE/TOPIC or TOPIC"),
    };
    if path.len() > TOPIC_BYTES_MAX {
        return Err("the topic is longer than 512 bytes");
    }
    let [tenant, namespace, name] = parts;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-=:._".contains(&byte);
    if parts.iter().any(|part| part.is_empty()) {
        return Err("a part of the topic is empty");
    }
    if ![tenant, namespace]
        .iter()
        .all(|part| part.bytes().all(is_plain))
    {
        return Err("the tenant and namespace may contain only a-z, A-Z, 0-9 and -=:._");
    }
    // Pulsar allows more characters, but these would terminate the name in a URL.
    if !name
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"?#%\\\"".contains(&byte))
    {
        return Err("the topic name must not contain spaces, quotes or any of ?#%\\");
    }
    Ok(parts)
}

impl fmt::Display for PulsarTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (service, tenant) = (self.service_url(), &self.tenant);
        let (namespace, name) = (&self.namespace, &self.name);
        write!(f, "{service}/{tenant}/{namespace}/{name}")
    }
}

impl FromStr for PulsarTopic {
    type Err = InvalidLogBackend;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |reason| InvalidLogBackend {
            text: redacted(text),
            reason,
        };
        let (scheme, rest) = text
            .split_once("://")
            .ok_or_else(|| invalid("it is not a URL"))?;
        let (hosts, topic) = rest
            .split_once('/')
            .ok_or_else(|| invalid("the topic is missing"))?;
        if hosts.contains('@') {
            return Err(invalid(
                "credentials belong in the node's configuration file",
            ));
        }
        Self::new(&format!("{scheme}://{hosts}"), topic).map_err(|error| invalid(error.reason))
    }
}

/// Returns `text` with any credentials redacted.
fn redacted(text: &str) -> String {
    match (text.split_once("://"), text.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://…@{rest}"),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_backend_parses_and_prints_in_canonical_form() {
        for (text, printed) in [
            ("embedded", "embedded"),
            (
                "pulsar://b/public/default/shop",
                "pulsar://b:6650/public/default/shop",
            ),
            ("pulsar://b/shop", "pulsar://b:6650/public/default/shop"),
            ("http://b/shop", "http://b:80/public/default/shop"),
            (
                "https://a,b:8443/shop",
                "https://a:443,b:8443/public/default/shop",
            ),
            (
                "follow:pulsar://b/shop",
                "follow:pulsar://b:6650/public/default/shop",
            ),
            (
                "pulsar+ssl://one,two:7000,[::1]/acme/cdc/shop-1",
                "pulsar+ssl://one:6651,two:7000,[::1]:6651/acme/cdc/shop-1",
            ),
        ] {
            let backend: LogBackend = text.parse().unwrap();
            assert_eq!(backend.to_string(), printed);
            assert_eq!(printed.parse(), Ok(backend));
        }
    }

    #[test]
    fn an_invalid_backend_is_rejected_without_revealing_the_password() {
        for (text, why) in [
            ("", "not a URL"),
            ("pulsar", "not a URL"),
            ("ws://b/shop", "does not begin with pulsar://"),
            ("pulsar://b", "the topic is missing"),
            ("pulsar://b/", "is empty"),
            ("pulsar://b/default/shop", "TENANT/NAMESPACE/TOPIC"),
            ("pulsar://b:port/shop", "HOST:PORT"),
            ("pulsar://::1/shop", "HOST:PORT"),
            (
                "pulsar://b/public/default/two words",
                "must not contain spaces",
            ),
            ("pulsar://b/a?b/default/shop", "a-z"),
            ("pulsar://me:secret@b/shop", "configuration"),
        ] {
            let error = text.parse::<LogBackend>().unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
        let error = PulsarTopic::new("https://me:secret@b", "shop").unwrap_err();
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    #[test]
    fn the_brokers_of_a_backend_may_change_but_not_its_topic() {
        let backend = |text: &str| text.parse::<LogBackend>().unwrap();
        let shop = backend("pulsar://a/cdc/shop/changes");
        for (other, has_moved) in [
            ("pulsar://a/cdc/shop/changes", false),
            ("pulsar://b:7000/cdc/shop/changes", true),
            ("pulsar+ssl://a/cdc/shop/changes", true),
            ("pulsar://a/cdc/shop/other", false),
            ("follow:pulsar://b/cdc/shop/changes", false),
            ("embedded", false),
        ] {
            assert_eq!(shop.has_moved_to(&backend(other)), has_moved, "{other}");
        }
    }

    #[test]
    fn topics_match_by_name_and_a_shared_broker() {
        let topic = |text: &str| text.parse::<PulsarTopic>().unwrap();
        let shop = topic("pulsar://a,b/shop");
        for (other, is_same) in [
            ("pulsar://B:6650/public/default/shop", true),
            ("pulsar+ssl://b/shop", true),
            ("http://b:8080/shop", true),
            ("pulsar://b/audit", false),
            ("pulsar://c/shop", false),
            ("pulsar://b:7000/shop", false),
        ] {
            assert_eq!(shop.is_same(&topic(other)), is_same, "{other}");
            assert_eq!(topic(other).is_same(&shop), is_same, "{other}");
        }
        let many = format!("pulsar://{}b/shop", "broker,".repeat(200));
        assert!(many.parse::<PulsarTopic>().is_err());
    }

    #[test]
    fn object_names_match_the_go_implementation() {
        for (topic, name) in [
            (
                "persistent://public/pgcapture/postgres",
                "pgcapture_postgres",
            ),
            ("persistent://public/default/my-db", "default_my_db"),
            ("persistent://acme/cdc/shop", "persistent:__acme_cdc_shop"),
            ("db_src", "db_src"),
        ] {
            assert_eq!(object_name(topic), name);
        }
        let topic = PulsarTopic::new("pulsar://b", "non-persistent://public/default/t");
        assert!(topic.is_err());
    }
}
