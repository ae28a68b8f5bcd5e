//! Work that is done in a process of its own, so that its processor time is not the node's.
//!
//! The parent starts this program again with a hidden subcommand, gives it a task as one JSON line on stdin
//! and reads answers as JSON lines from stdout. A child ends when its stdin does.

use std::{io::Write as _, process::Stdio};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child as Process, ChildStdin, ChildStdout, Command},
};

/// What a child does.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    /// Which kind of work.
    pub(super) kind: String,
    /// The rest, as that kind understands it.
    pub(super) order: Value,
}

/// A running child; killed when dropped.
#[derive(Debug)]
pub(super) struct Child {
    process: Process,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Child {
    /// Starts a child with its task.
    pub(super) async fn start(kind: &str, order: Value) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("find this program")?;
        let mut command = Command::new(program);
        command.args(["bench", "child"]).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().context("start a child process")?;
        let mut input = process.stdin.take().context("the child has a stdin")?;
        let output = process.stdout.take().context("the child has a stdout")?;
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

    /// Waits for the next answer.
    pub(super) async fn answer<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        let line = self.output.next_line().await?;
        let line = line.context("a child process ended without an answer; its error is above")?;
        serde_json::from_str(&line).with_context(|| format!("a child answered {line}"))
    }

    /// Lets the child end and waits for it.
    pub(super) async fn end(mut self) -> anyhow::Result<()> {
        drop(self.input);
        let status = self.process.wait().await?;
        ensure!(status.success(), "a child process failed ({status})");
        Ok(())
    }
}

/// Reads the task of this process.
pub(super) fn task() -> anyhow::Result<Task> {
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    read.context("read the task")?;
    serde_json::from_str(&line).context("read the task")
}

/// Waits until the parent has no more to say: then this process ends.
pub(super) async fn parent_ended() -> anyhow::Result<()> {
    let ended = tokio::task::spawn_blocking(|| std::io::stdin().lines().for_each(drop));
    ended.await.context("wait for the parent")
}

/// Sends an answer to the parent.
pub(super) fn answer(value: &impl Serialize) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(&line(value)?)?;
    Ok(stdout.flush()?)
}

fn line(value: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}
