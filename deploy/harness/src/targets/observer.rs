//! A `read_committed` Kafka consumer in a Python process, which times a topic for benchmarks.

use std::process::Stdio;

use anyhow::{Context as _, Result};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use super::{
    installed::{self, PYTHON},
    kafka::Kafka,
};

const SCRIPT: &str = include_str!("../../python/kafka_observer.py");

/// A running `kafka_observer.py`. It exits if its topic stalls, so it cannot outlive a killed benchmark for long.
#[derive(Debug)]
pub struct Observer {
    _child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Observer {
    /// Starts a command of `kafka_observer.py`, and waits until it is connected.
    pub async fn start(
        kafka: &Kafka,
        topic: &str,
        command: &str,
        arguments: Value,
    ) -> Result<Self> {
        let mut child = Command::new(installed::path(PYTHON)?)
            .args(["-c", SCRIPT, &kafka.address(), topic, command])
            .arg(arguments.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start the Kafka consumer")?;
        let output = child.stdout.take().context("the consumer has no output")?;
        let mut observer = Self {
            _child: child,
            output: BufReader::new(output).lines(),
        };
        observer.response().await?;
        Ok(observer)
    }

    /// Waits for the command's next result.
    pub async fn response(&mut self) -> Result<Value> {
        let line = self.output.next_line().await?;
        let line = line.context("the Kafka consumer has failed; its error is above")?;
        Ok(serde_json::from_str(&line)?)
    }
}
