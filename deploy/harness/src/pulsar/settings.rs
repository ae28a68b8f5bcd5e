//! Writes the configuration files of a Pulsar cluster's processes.

use std::{fmt::Display, fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};

const ZOOKEEPER: &str = include_str!("zookeeper.cfg");
const BOOKIE: &str = include_str!("bookie.conf");
const BROKER: &str = include_str!("broker.conf");
const PROXY: &str = include_str!("proxy.conf");
const LOGGING: &str = include_str!("log4j2.xml");

/// The overhead of a bookie frame, in addition to the message.
const FRAME_BYTES: u32 = 10 * 1024;

/// Limits the ZooKeeper sessions of clients that request a long one by default.
const SESSION_MILLIS_MAX: u128 = 10_000;

/// The network interface that the bookie listens on.
const LOOPBACK: &str = if cfg!(target_os = "linux") {
    "lo"
} else {
    "lo0"
};

/// Settings shared by all processes of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Common<'a> {
    pub(crate) folder: &'a Path,
    pub(crate) zookeeper: u16,
    pub(crate) bookie: u16,
    pub(crate) message_bytes_max: u32,
    pub(crate) bookie_session: Duration,
    pub(crate) broker_session: Duration,
}

/// The ports of a broker or the proxy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BrokerPorts {
    pub(crate) service: u16,
    pub(crate) web: u16,
    pub(crate) tls: Option<u16>,
    pub(crate) web_tls: Option<u16>,
}

impl BrokerPorts {
    /// Returns the settings for three listeners: the default one, `external` with the hostname
    /// `localhost`, and `closed` at an address where nothing listens.
    pub(crate) fn listeners(self, closed: &str) -> String {
        let service = self.service;
        let tls = self
            .tls
            .map(|port| format!("internal:pulsar+ssl://127.0.0.1:{port},"));
        format!(
            "internalListenerName=internal\n\
             advertisedListeners=internal:pulsar://127.0.0.1:{service},{}\
             external:pulsar://localhost:{service},closed:pulsar://{closed}\n",
            tls.unwrap_or_default()
        )
    }
}

impl Common<'_> {
    /// Writes the ZooKeeper, bookie and logging configuration files.
    pub(crate) fn write(self) -> Result<()> {
        self.fill("zookeeper.cfg", ZOOKEEPER, &[])?;
        self.fill("bookie.conf", BOOKIE, &[])?;
        self.fill("log4j2.xml", LOGGING, &[])
    }

    /// Writes a broker's configuration file, with the extra settings in `more`.
    pub(crate) fn write_broker(self, file: &str, ports: BrokerPorts, more: &str) -> Result<()> {
        self.write_server(file, &format!("{BROKER}\n{more}"), ports)
    }

    /// Writes the configuration file of a proxy that sends its lookups to the first of `brokers`.
    pub(crate) fn write_proxy(
        self,
        ports: BrokerPorts,
        brokers: &[BrokerPorts],
        more: &str,
    ) -> Result<()> {
        let first = brokers.first().context("a proxy needs a broker")?;
        let allowed: Vec<_> = brokers.iter().map(|it| it.service.to_string()).collect();
        let text = format!("{PROXY}\n{more}")
            .replace("@BROKER_SERVICE@", &first.service.to_string())
            .replace("@BROKER_WEB@", &first.web.to_string())
            .replace("@BROKER_PORTS@", &allowed.join(","));
        self.write_server("proxy.conf", &text, ports)
    }

    fn write_server(self, file: &str, text: &str, ports: BrokerPorts) -> Result<()> {
        let optional = |port: Option<u16>| port.map(|port| port.to_string()).unwrap_or_default();
        let own: [(&str, &dyn Display); 4] = [
            ("SERVICE", &ports.service),
            ("TLS", &optional(ports.tls)),
            ("WEB", &ports.web),
            ("WEB_TLS", &optional(ports.web_tls)),
        ];
        self.fill(file, text, &own)
    }

    fn fill(self, file: &str, text: &str, own: &[(&str, &dyn Display)]) -> Result<()> {
        let folder = self.folder.display();
        let frame_bytes_max = self.message_bytes_max.saturating_add(FRAME_BYTES);
        let bookie_session = self.bookie_session.as_millis();
        let broker_session = self.broker_session.as_millis();
        let session_max = bookie_session.max(broker_session).max(SESSION_MILLIS_MAX);
        let common: [(&str, &dyn Display); 9] = [
            ("BOOKIE", &self.bookie),
            ("BOOKIE_SESSION_MILLIS", &bookie_session),
            ("BROKER_SESSION_MILLIS", &broker_session),
            ("SESSION_MILLIS_MAX", &session_max),
            ("DATA", &folder),
            ("FRAME_BYTES_MAX", &frame_bytes_max),
            ("LOOPBACK", &LOOPBACK),
            ("MESSAGE_BYTES_MAX", &self.message_bytes_max),
            ("ZOOKEEPER", &self.zookeeper),
        ];
        let mut text = text.to_owned();
        for (name, value) in common.iter().chain(own) {
            text = text.replace(&format!("@{name}@"), &value.to_string());
        }
        ensure!(!text.contains('@'), "{file} has an unfilled placeholder");
        fs::write(self.folder.join(file), text).with_context(|| format!("write {file}"))
    }
}
