//! A standalone Kafka Connect worker with Debezium, the baseline of the Kafka sink's benchmarks.

use std::{fs, process::Command};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::{
    installed::{self, DEBEZIUM_JARS},
    kafka::Kafka,
};
use crate::{
    folder::Folder,
    port::Port,
    process::{self, Process},
    wait::{TIMEOUT, until_within},
};

const NAME: &str = "connect";

/// JVM flags of the worker. The parallel garbage collector is the fastest on few cores.
const JAVA_FLAGS: [&str; 4] = [
    "-XX:+UseParallelGC",
    "-XX:-UsePerfData",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    // The compression libraries unpack native code into the temporary directory, and SIGKILL leaves it behind.
    "-Djava.io.tmpdir=.",
];

const SETTINGS: &str = "\
key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
offset.storage.file.filename=offsets
plugin.discovery=service_load
";

#[derive(Debug)]
pub struct Connect {
    // Declared first, so that it is dropped before the directory.
    process: Process,
    port: Port,
    folder: Folder,
}

impl Connect {
    /// Starts a worker without connectors, whose heap can grow to `heap_mib`.
    pub async fn start(kafka: &Kafka, heap_mib: u32) -> Result<Self> {
        let (port, folder) = (Port::reserve()?, Folder::new(None)?);
        let (broker, own) = (kafka.address(), port.address());
        let settings = format!("{SETTINGS}bootstrap.servers={broker}\nlisteners=http://{own}\n");
        fs::write(folder.path().join("worker.properties"), settings)?;
        let jars = std::path::absolute(installed::path(DEBEZIUM_JARS)?)?;
        let mut command = Command::new("java");
        command.current_dir(folder.path());
        command.args(JAVA_FLAGS).arg(format!("-Xmx{heap_mib}m"));
        command.arg("-cp").arg(jars.join("*"));
        command.arg("org.apache.kafka.connect.cli.ConnectStandalone");
        command.arg("worker.properties");
        let mut connect = Self {
            process: Process::spawn(NAME, &folder, &mut command, Signal::KILL)?,
            port,
            folder,
        };
        let exit = until_within("Kafka Connect to start", 3 * TIMEOUT, async || {
            let exit = connect.process.status().map_err(|it| it.to_string())?;
            if exit.is_none() {
                let listed = connect.request("GET", "/connectors", "").await;
                listed.map_err(|error| format!("{error:#}"))?;
            }
            Ok(exit)
        });
        let exit = exit.await.with_context(|| connect.log_tail())?;
        ensure!(
            exit.is_none(),
            "Kafka Connect has exited:\n{}",
            connect.log_tail()
        );
        Ok(connect)
    }

    #[must_use]
    pub fn process(&self) -> u32 {
        self.process.id()
    }

    /// Creates a connector, which starts in the background.
    pub async fn create(&self, name: &str, config: Value) -> Result<()> {
        let body = json!({"name": name, "config": config}).to_string();
        self.request("POST", "/connectors", &body).await.map(drop)
    }

    /// Fails if the connector or its task has failed.
    pub async fn check(&self, name: &str) -> Result<()> {
        let path = format!("/connectors/{name}/status");
        let status = self.request("GET", &path, "").await?;
        let has_failed = status.contains(r#""state":"FAILED""#);
        ensure!(!has_failed, "the connector has failed: {status}");
        Ok(())
    }

    pub async fn delete(&self, name: &str) -> Result<()> {
        let path = format!("/connectors/{name}");
        self.request("DELETE", &path, "").await.map(drop)
    }

    fn log_tail(&self) -> String {
        process::tail(&process::log_of(&self.folder, NAME))
    }

    /// Returns the body of a successful response.
    async fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        // With HTTP/1.0 the response is not chunked.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut response = String::new();
        let exchange = async {
            let mut stream = TcpStream::connect(self.port.address()).await?;
            stream.write_all(request.as_bytes()).await?;
            stream.read_to_string(&mut response).await
        };
        timeout(TIMEOUT, exchange).await??;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        let is_ok = head.split(' ').nth(1).is_some_and(|it| it.starts_with('2'));
        ensure!(is_ok, "Kafka Connect refused {method} {path}: {response}");
        Ok(body.to_owned())
    }
}
