//! Benchmark worker processes, which keep their CPU time separate from the node's.
//!
//! The parent runs this binary again with a hidden subcommand. It writes the task to the child's
//! stdin as one JSON line and reads responses as JSON lines from its stdout. A child exits when its
//! stdin closes.

use std::{io::Write as _, process::Stdio};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child as Process, ChildStdin, ChildStdout, Command},
};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) kind: String,
    /// Parameters, whose format depends on `kind`.
    pub(super) order: Value,
}

/// A running child process. It is killed on drop.
#[derive(Debug)]
pub(super) struct Child {
    process: Process,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Child {
    pub(super) async fn start(kind: &str, order: Value) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("find the pgcapture binary")?;
        let mut command = Command::new(program);
        command.args(["bench", "child"]).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().context("start a child process")?;
        let mut input = process
            .stdin
            .take()
            .context("the child process has no stdin")?;
        let output = process
            .stdout
            .take()
            .context("the child process has no stdout")?;
        let task = Task {
            kind: kind.to_owned(),
            order,
        };
        input.write_all(&line(&task)?).await?;
        Ok(Self {
            process,
            input,
            output: BufReader::new(output).lines(),
        })
    }

    /// Waits for the child's next response.
    pub(super) async fn response<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        let line = self.output.next_line().await?;
        let line = line.context("a child process ended without a response; its error is above")?;
        serde_json::from_str(&line)
            .with_context(|| format!("invalid response from a child process: {line}"))
    }

    /// Closes the child's stdin and waits for it to exit.
    pub(super) async fn end(mut self) -> anyhow::Result<()> {
        drop(self.input);
        let status = self.process.wait().await?;
        ensure!(status.success(), "a child process failed ({status})");
        Ok(())
    }
}

/// Reads this process's task from stdin.
pub(super) fn task() -> anyhow::Result<Task> {
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    read.context("read the task")?;
    serde_json::from_str(&line).context("read the task")
}

/// Waits until the parent closes stdin, which is the signal to exit.
pub(super) async fn parent_ended() -> anyhow::Result<()> {
    let ended = tokio::task::spawn_blocking(|| std::io::stdin().lines().for_each(drop));
    ended.await.context("wait for the parent")
}

/// Sends a response to the parent.
pub(super) fn respond(value: &impl Serialize) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(&line(value)?)?;
    Ok(stdout.flush()?)
}

fn line(value: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}
