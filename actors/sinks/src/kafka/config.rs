//! Validates a Kafka target's URL and options, and derives the settings of its clients.

use std::{env, ops::RangeInclusive};

use pgcapture_engine::sink::{
    allow::parse_destination,
    error::SinkError,
    settings::{choice, flag, option},
};
use rdkafka::{ClientConfig, config::RDKafkaLogLevel};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use url::{Url, form_urlencoded};

use super::names::Prefix;
use crate::sink::{OptionKind, Target};

pub(super) const OPTIONS: &[(&str, OptionKind)] = &[
    ("brokers", OptionKind::Servers),
    ("compression", OptionKind::Plain),
    ("create_topics", OptionKind::Plain),
    ("max_record_bytes", OptionKind::Plain),
    ("partitions", OptionKind::Plain),
    ("password", OptionKind::Secret),
    ("replication_factor", OptionKind::Plain),
    ("sasl", OptionKind::Plain),
    ("tls", OptionKind::Plain),
    ("tls_ca", OptionKind::Secret),
    ("tls_cert", OptionKind::Secret),
    ("tls_key", OptionKind::Secret),
];

const DEFAULT_PORT: u16 = 9092;

/// Just below the default limit of a broker.
const RECORD_BYTES_DEFAULT: i32 = 1 << 20;

/// Below a broker's default `socket.request.max.bytes`, at which it disconnects without an error.
const RECORD_BYTES_MAX: i32 = 64 << 20;

/// Asks for the broker's default number of partitions or replicas.
const BROKER_DEFAULT: i32 = -1;

/// librdkafka busy-loops while a record's linger has expired and an earlier request blocks its partition.
/// This value exceeds the usual wait in a full queue. A commit flushes, so it does not wait this long.
const LINGER_MS: u32 = 200;

/// Has no `Debug`, because the client settings contain secrets.
pub(super) struct Config {
    pub(super) target: Target,
    pub(super) prefix: Prefix,
    pub(super) compression: &'static str,
    pub(super) creates_topics: bool,
    pub(super) partitions: i32,
    pub(super) replication_factor: i32,
    pub(super) record_bytes_max: usize,
    pub(super) exposes_password: bool,
    pub(super) linger_ms: u32,
    client: ClientConfig,
}

impl Config {
    pub(super) fn parse(target: Target) -> Result<Self, SinkError> {
        let (url, options) = (&target.url, &target.options);
        let prefix = match url.path().trim_matches('/') {
            "" => Prefix::parse(&target.names.source),
            path => Prefix::parse(path),
        };
        let prefix = prefix.map_err(|reason| SinkError::option("to", reason))?;
        let mut brokers = vec![address(url).map_err(|reason| SinkError::option("to", reason))?];
        brokers.extend(option(options, "brokers", further_brokers)?.unwrap_or_default());
        let mut client = ClientConfig::new();
        client
            .set_log_level(RDKafkaLogLevel::Info)
            .set("bootstrap.servers", brokers.join(","))
            .set("client.id", "pgcapture")
            .set("allow.auto.create.topics", "false")
            .set("enable.metrics.push", "false")
            .set("socket.keepalive.enable", "true")
            .set("socket.nagle.disable", "true")
            .set("socket.connection.setup.timeout.ms", "10000")
            .set("reconnect.backoff.max.ms", "1000")
            .set("retry.backoff.ms", "20");
        let mechanism = set_sasl(&target, &mut client)?;
        let has_tls = set_tls(&target, mechanism.is_some(), &mut client)?;
        let protocol = match (mechanism.is_some(), has_tls) {
            (false, false) => "plaintext",
            (false, true) => "ssl",
            (true, false) => "sasl_plaintext",
            (true, true) => "sasl_ssl",
        };
        client.set("security.protocol", protocol);
        let codecs = ["none", "gzip", "snappy", "lz4", "zstd"].map(|codec| (codec, codec));
        let number = |name, range| option(options, name, |text| number(text, &range));
        let record_bytes = number("max_record_bytes", 1_024..=RECORD_BYTES_MAX)?;
        Ok(Self {
            prefix,
            compression: choice(options, "compression", &codecs)?.unwrap_or("lz4"),
            creates_topics: flag(options, "create_topics")?.unwrap_or(true),
            partitions: number("partitions", 1..=10_000)?.unwrap_or(BROKER_DEFAULT),
            replication_factor: number("replication_factor", 1..=100)?.unwrap_or(BROKER_DEFAULT),
            record_bytes_max: record_bytes.unwrap_or(RECORD_BYTES_DEFAULT) as usize,
            exposes_password: mechanism == Some("PLAIN") && !has_tls,
            linger_ms: LINGER_MS,
            client,
            target,
        })
    }

    /// Returns the settings that all clients share.
    pub(super) fn client(&self) -> ClientConfig {
        self.client.clone()
    }
}

fn number(text: &str, range: &RangeInclusive<i32>) -> Result<i32, String> {
    let number = text.parse().ok().filter(|it| range.contains(it));
    number.ok_or_else(|| {
        format!(
            "expected a number from {} to {}",
            range.start(),
            range.end()
        )
    })
}

fn address(url: &Url) -> Result<String, String> {
    let host = url.host_str().unwrap_or_default();
    // librdkafka would split a host with a comma into brokers that the allowlist has not seen.
    let is_legal = |it: char| it.is_ascii_alphanumeric() || ".-_:[]".contains(it);
    if host.is_empty() || !host.chars().all(is_legal) {
        return Err("expected one host; list further brokers in the option brokers".to_owned());
    }
    if url.query().is_some() {
        return Err("a Kafka URL has no query; use --option instead".to_owned());
    }
    Ok(format!("{host}:{}", url.port().unwrap_or(DEFAULT_PORT)))
}

fn further_brokers(text: &str) -> Result<Vec<String>, String> {
    let broker = |text: &str| {
        let url = parse_destination(text.trim())?;
        match url.scheme() == "kafka" && url.username().is_empty() && url.path().len() <= 1 {
            true => address(&url),
            false => Err("expected URLs such as kafka://broker2:9092".to_owned()),
        }
    };
    text.split(',').map(broker).collect()
}

fn percent_decoded(text: &str) -> String {
    let text = text.replace('+', "%2B").replace('&', "%26");
    let text = text.replace('=', "%3D");
    let pairs = form_urlencoded::parse(text.as_bytes());
    pairs.map(|(name, _)| name).collect()
}

/// Returns the SASL mechanism, if the target has a user.
fn set_sasl(target: &Target, client: &mut ClientConfig) -> Result<Option<&'static str>, SinkError> {
    let mechanisms = [
        ("plain", "PLAIN"),
        ("scram-sha-256", "SCRAM-SHA-256"),
        ("scram-sha-512", "SCRAM-SHA-512"),
    ];
    let mechanism = choice(&target.options, "sasl", &mechanisms)?;
    let user = percent_decoded(target.url.username());
    match (user.is_empty(), target.secrets.get("password")) {
        (true, None) if mechanism.is_none() => Ok(None),
        (true, _) => Err(SinkError::option(
            "to",
            "SASL needs a user, as in kafka://user@broker:9092/shop",
        )),
        (false, None | Some("")) => Err(SinkError::option(
            "password",
            "the URL has a user, so a password is required",
        )),
        (false, Some(password)) => {
            let mechanism = mechanism.unwrap_or("PLAIN");
            client
                .set("sasl.mechanism", mechanism)
                .set("sasl.username", user)
                .set("sasl.password", password);
            Ok(Some(mechanism))
        }
    }
}

/// Returns whether TLS is on. A parse error is not quoted, because it can contain the secret.
fn set_tls(target: &Target, has_user: bool, client: &mut ClientConfig) -> Result<bool, SinkError> {
    let pem = |name| Some(target.secrets.get(name)?.trim_start_matches('\u{feff}'));
    let (ca, certificate, key) = (pem("tls_ca"), pem("tls_cert"), pem("tls_key"));
    let has_files = ca.or(certificate).or(key).is_some();
    if !flag(&target.options, "tls")?.unwrap_or(has_files || has_user) {
        return match has_files {
            true => Err(SinkError::option("tls", "the other TLS options need TLS")),
            false => Ok(false),
        };
    }
    for (name, pem) in [("tls_ca", ca), ("tls_cert", certificate)] {
        let Some(pem) = pem else { continue };
        let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        if !parsed.is_ok_and(|certificates| !certificates.is_empty()) {
            return Err(SinkError::option(
                name,
                "expected certificates in PEM format",
            ));
        }
    }
    client.set("ssl.endpoint.identification.algorithm", "https");
    if let Some(ca) = ca {
        client.set("ssl.ca.pem", ca);
    } else if env::var_os("SSL_CERT_FILE").is_none() && env::var_os("SSL_CERT_DIR").is_none() {
        // A statically linked OpenSSL does not know where this system stores its CAs.
        client.set("ssl.ca.location", "probe");
    }
    match (certificate, key) {
        (None, None) => Ok(true),
        (Some(_), None) => Err(SinkError::option("tls_cert", "it needs tls_key")),
        (None, Some(_)) => Err(SinkError::option("tls_key", "it needs tls_cert")),
        (Some(_), Some(key)) if PrivateKeyDer::from_pem_slice(key.as_bytes()).is_err() => Err(
            SinkError::option("tls_key", "expected an unencrypted key in PEM format"),
        ),
        (Some(certificate), Some(key)) => {
            client.set("ssl.certificate.pem", certificate);
            client.set("ssl.key.pem", key);
            Ok(true)
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::sink::settings::Format;

    use super::*;
    use crate::testing::target;

    fn parse(url: &str, options: &[(&str, &str)]) -> Result<Config, SinkError> {
        let mut target = target(url, Format::Json, options);
        target.secrets.0 = target.options.clone().into_iter().collect();
        Config::parse(target)
    }

    #[test]
    fn a_user_turns_on_sasl_and_tls() {
        let options = [("password", "hunter2"), ("brokers", "kafka://[::1]:1")];
        let config = parse("kafka://a%40b+c@one", &options).unwrap();
        assert_eq!(config.prefix.as_str(), "shop");
        let client = config.client();
        assert_eq!(client.get("bootstrap.servers"), Some("one:9092,[::1]:1"));
        assert_eq!(client.get("sasl.username"), Some("a@b+c"));
        assert_eq!(client.get("security.protocol"), Some("sasl_ssl"));
    }

    #[test]
    fn an_invalid_option_is_named_and_no_secret_is_quoted() {
        for (url, option, named) in [
            ("kafka://a,b:1/x", ("tls", "true"), "to"),
            ("kafka://a/x/y", ("tls", "true"), "to"),
            ("kafka://a/x?acks=0", ("tls", "true"), "to"),
            ("kafka://a/x", ("password", "hunter2"), "to"),
            ("kafka://me@a/x", ("sasl", "plain"), "password"),
            ("kafka://a/x", ("brokers", "https://b"), "brokers"),
            ("kafka://a/x", ("compression", "zip"), "compression"),
            ("kafka://a/x", ("partitions", "0"), "partitions"),
            ("kafka://a/x", ("tls_ca", "hunter2"), "tls_ca"),
            ("kafka://a/x", ("tls_key", "hunter2"), "tls_key"),
        ] {
            let error = parse(url, &[option]).err().unwrap();
            assert!(error.message.contains(&format!("\"{named}\"")), "{error}");
            assert!(!error.message.contains("hunter2"), "{error}");
        }
    }
}
