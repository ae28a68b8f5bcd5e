//! A real single-node Kafka, and an independent client in Python.
//!
//! The broker has three listeners: plaintext without authentication, SASL over TLS, and TLS with
//! client certificates. Only [`LIMITED_USER`] is subject to ACLs.

use std::{
    collections::BTreeMap,
    fs,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use rcgen::{CertificateParams, DnType, KeyPair};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::installed::{self, KAFKA_LIBS, PYTHON};
use crate::{
    folder::Folder,
    port::Port,
    process::{self, Process},
    wait::{LONG_TIMEOUT, TIMEOUT, until_within},
};

/// A superuser for SASL PLAIN and SCRAM.
pub const USER: &str = "admin";

/// A user for SASL PLAIN that may do only what [`Kafka::allow`] grants.
pub const LIMITED_USER: &str = "limited";

/// The password of both users.
pub const PASSWORD: &str = "correct-horse";

const NAME: &str = "kafka";
const SETTINGS: &str = include_str!("kafka/server.properties");
const CLIENT: &str = include_str!("../../python/kafka_client.py");
const CLUSTER_ID: &str = "cGdjYXB0dXJlLXRlc3RzAA";

const QUICK_START_FLAGS: &[&str] = &[
    "-Xmx384m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:CompileThresholdScaling=5",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
];

/// JVM flags for benchmarks. The heap size is the same as in Kafka's own start script.
const OPTIMIZED_FLAGS: &[&str] = &["-Xms1g", "-Xmx1g", "-XX:+UseParallelGC"];

const COMMON_FLAGS: &[&str] = &[
    "-XX:-UsePerfData",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub partition: i64,
    pub key: Option<String>,
    /// `None` in a tombstone.
    pub value: Option<String>,
    pub headers: BTreeMap<String, String>,
}

/// A self-signed certificate and its key, in PEM format.
#[derive(Clone, Debug)]
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

#[derive(Debug)]
pub struct Kafka {
    // Declared first, so that it is dropped before the directory.
    process: Option<Process>,
    java_flags: &'static [&'static str],
    plaintext: Port,
    sasl: Port,
    mutual_tls: Port,
    controller: Port,
    /// Valid for 127.0.0.1. Clients trust it as their CA.
    pub broker: Identity,
    /// A superuser on the listener of [`Self::mutual_tls_url`].
    pub client: Identity,
    folder: Folder,
}

impl Identity {
    fn generate(name: &str) -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut parameters = CertificateParams::new(["127.0.0.1".to_owned()])?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        Ok(Self {
            certificate: parameters.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

impl Kafka {
    /// Returns whether Kafka and its client are installed. Otherwise reports the test as skipped.
    pub fn available() -> Result<bool> {
        installed::available_or_skip(&[KAFKA_LIBS, PYTHON])
    }

    pub async fn start() -> Result<Self> {
        Self::start_with(QUICK_START_FLAGS).await
    }

    /// Starts a broker for benchmarks, which starts more slowly but is faster after a warm-up.
    pub async fn start_optimized() -> Result<Self> {
        Self::start_with(OPTIMIZED_FLAGS).await
    }

    async fn start_with(java_flags: &'static [&'static str]) -> Result<Self> {
        let mut kafka = Self {
            process: None,
            java_flags,
            plaintext: Port::reserve()?,
            sasl: Port::reserve()?,
            mutual_tls: Port::reserve()?,
            controller: Port::reserve()?,
            broker: Identity::generate("broker")?,
            client: Identity::generate(USER)?,
            folder: Folder::new(None)?,
        };
        kafka.write_files()?;
        let mut format = kafka.java("kafka.tools.StorageTool")?;
        format.args(["format", "-t", CLUSTER_ID, "-c", "server.properties"]);
        for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
            let user = format!("{mechanism}=[name={USER},password={PASSWORD}]");
            format.args(["--add-scram", &user]);
        }
        process::run("Kafka's storage tool", format).await?;
        kafka.restart().await?;
        Ok(kafka)
    }

    /// Kills the broker with SIGKILL.
    pub async fn kill(&mut self) -> Result<()> {
        let process = self.process.take().context("Kafka is not running")?;
        process.terminate(Signal::KILL, TIMEOUT).await.map(drop)
    }

    /// Starts the broker with the same data and ports. Kills it first if it is running.
    pub async fn restart(&mut self) -> Result<()> {
        self.process = None;
        let mut command = self.java("kafka.Kafka")?;
        command.arg("server.properties");
        let mut process = Process::spawn(NAME, &self.folder, &mut command, Signal::KILL)?;
        let log = || process::tail(&process::log_of(&self.folder, NAME));
        let exit = until_within("Kafka to listen", LONG_TIMEOUT, async || {
            if let Some(status) = process.status().map_err(|error| error.to_string())? {
                return Ok(Some(status));
            }
            for port in [&self.plaintext, &self.sasl, &self.mutual_tls] {
                let connected = TcpStream::connect(port.address()).await;
                connected.map_err(|error| format!("{error}\n{}", log()))?;
            }
            Ok(None)
        });
        ensure!(exit.await?.is_none(), "Kafka has exited:\n{}", log());
        // The broker listens before it has recovered its partitions.
        let ready = until_within("Kafka to respond", LONG_TIMEOUT, async || {
            self.topics().await.map_err(|error| format!("{error:#}"))
        });
        ready.await.with_context(log)?;
        self.process = Some(process);
        Ok(())
    }

    /// Returns the broker's PID, or `None` if it is not running.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Returns the plaintext listener as `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        self.plaintext.address()
    }

    /// Returns a sink's destination on the plaintext listener.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        format!("kafka://{}/{prefix}", self.address())
    }

    #[must_use]
    pub fn sasl_url(&self, user: &str, prefix: &str) -> String {
        format!("kafka://{user}@{}/{prefix}", self.sasl.address())
    }

    #[must_use]
    pub fn mutual_tls_url(&self, prefix: &str) -> String {
        format!("kafka://{}/{prefix}", self.mutual_tls.address())
    }

    pub async fn topics(&self) -> Result<Vec<String>> {
        Ok(serde_json::from_value(
            self.call("topics", json!({})).await?,
        )?)
    }

    /// Returns what a `read_committed` consumer sees, by partition and offset. A transaction becomes
    /// visible shortly after its commit has returned, so call this in [`crate::until`].
    pub async fn read(&self, topic: &str) -> Result<Vec<Record>> {
        self.records(topic, true).await
    }

    /// Like [`Self::read`], with the records of open and aborted transactions.
    pub async fn read_uncommitted(&self, topic: &str) -> Result<Vec<Record>> {
        self.records(topic, false).await
    }

    pub async fn create_topic(
        &self,
        topic: &str,
        partitions: u32,
        settings: &[(&str, &str)],
    ) -> Result<()> {
        let settings: BTreeMap<_, _> = settings.iter().copied().collect();
        let arguments = json!({"topic": topic, "partitions": partitions, "settings": settings});
        self.call("create", arguments).await.map(drop)
    }

    pub async fn delete_topic(&self, topic: &str) -> Result<()> {
        self.call("delete", json!({"topic": topic})).await.map(drop)
    }

    pub async fn configure_topic(&self, topic: &str, name: &str, value: &str) -> Result<()> {
        let arguments = json!({"topic": topic, "name": name, "value": value});
        self.call("configure", arguments).await.map(drop)
    }

    /// Writes a record without headers, outside any transaction.
    pub async fn produce(&self, topic: &str, partition: u32, key: &str, value: &str) -> Result<()> {
        let arguments = json!({"topic": topic, "partition": partition, "key": key, "value": value});
        self.call("produce", arguments).await.map(drop)
    }

    /// Grants [`LIMITED_USER`] operations such as `WRITE` on the names that start with `prefix`.
    /// `resource` is `TOPIC` or `TRANSACTIONAL_ID`.
    pub async fn allow(&self, resource: &str, prefix: &str, operations: &[&str]) -> Result<()> {
        let arguments = json!({
            "user": LIMITED_USER, "resource": resource, "prefix": prefix, "operations": operations,
        });
        self.call("allow", arguments).await.map(drop)
    }

    async fn records(&self, topic: &str, committed: bool) -> Result<Vec<Record>> {
        let arguments = json!({"topic": topic, "committed": committed});
        let records: Vec<Value> = serde_json::from_value(self.call("read", arguments).await?)?;
        let parse = |mut record: Value| {
            let mut field = |name| record.get_mut(name).map(Value::take).unwrap_or_default();
            Ok(Record {
                partition: serde_json::from_value(field("partition"))?,
                key: serde_json::from_value(field("key"))?,
                value: serde_json::from_value(field("value"))?,
                headers: serde_json::from_value(field("headers"))?,
            })
        };
        records.into_iter().map(parse).collect()
    }

    async fn call(&self, command: &str, arguments: Value) -> Result<Value> {
        let output = tokio::process::Command::new(installed::path(PYTHON)?)
            .args(["-c", CLIENT, &self.address(), command])
            .arg(arguments.to_string())
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = output.await.context("run the Kafka client")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{command} failed: {stderr}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    fn java(&self, class: &str) -> Result<Command> {
        let mut command = Command::new("java");
        command.current_dir(self.folder.path());
        command.args(self.java_flags).args(COMMON_FLAGS);
        // The compression libraries unpack native code into the temporary directory, and SIGKILL leaves it behind.
        command.arg(format!("-Djava.io.tmpdir={}", self.folder.path().display()));
        command
            .arg("-cp")
            .arg(installed::path(KAFKA_LIBS)?.join("*"));
        command.arg(class);
        Ok(command)
    }

    fn write_files(&self) -> Result<()> {
        let (folder, controller) = (self.folder.path(), self.controller.address());
        let listeners = format!(
            "PLAINTEXT://{},SASL://{},MTLS://{}",
            self.plaintext.address(),
            self.sasl.address(),
            self.mutual_tls.address()
        );
        let settings = format!(
            "{SETTINGS}\n\
             log.dirs=data\n\
             listeners={listeners},CONTROLLER://{controller}\n\
             advertised.listeners={listeners}\n\
             controller.quorum.voters=1@{controller}\n\
             ssl.keystore.location=broker.pem\n\
             ssl.truststore.location=client.pem\n\
             super.users=User:ANONYMOUS;User:{USER};User:CN={USER}\n\
             listener.name.sasl.plain.sasl.jaas.config=\
             org.apache.kafka.common.security.plain.PlainLoginModule required \
             user_{USER}=\"{PASSWORD}\" user_{LIMITED_USER}=\"{PASSWORD}\";\n"
        );
        fs::write(folder.join("server.properties"), settings)?;
        let Identity { certificate, key } = &self.broker;
        fs::write(folder.join("broker.pem"), format!("{key}{certificate}"))?;
        Ok(fs::write(
            folder.join("client.pem"),
            &self.client.certificate,
        )?)
    }
}
