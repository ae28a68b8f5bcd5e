//! Runs an external consumer that prints one line per change, like the examples in
//! `docs/consumers.md`.
//!
//! Its output goes to a file that is polled, because a pipe would wake the node's process for every
//! line.

use std::{
    fs::File,
    io::Read as _,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

use crate::bench::{
    consumer::{ConsumerSpec, Selection},
    frames::{self, IDLE_TIMEOUT, Stream},
    measure::{Cost, server_cpu},
};

/// Interval for counting the output lines.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The consumer's process group, which includes children such as those of `go run`. Killed on drop,
/// because it would otherwise reconnect forever.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(error) = kill_process_group(self.0, Signal::KILL) {
            tracing::debug!(%error, "the consumer had already exited");
        }
    }
}

/// Runs the command `line` with the address and URI as arguments, until it has printed all changes.
pub(super) async fn run(line: &str, order: &ConsumerSpec, data: &Path) -> anyhow::Result<Cost> {
    subscribe(order).await?;
    let printed = NamedTempFile::new_in(data)?;
    let mut words = line.split_whitespace();
    let mut command = Command::new(
        words
            .next()
            .context("--consumer does not specify a program")?,
    );
    command.args(words).args([&order.address, &order.uri]);
    command.stdin(Stdio::null()).stdout(printed.reopen()?);
    let process = command.process_group(0).spawn();
    let mut process = process.with_context(|| format!("start {line}"))?;
    let id = process.id().context("the consumer has no process ID")?;
    let _group = Pid::from_raw(id.cast_signed()).map(Group);
    let took = count(&mut process, printed.into_file(), order.changes).await;
    Ok(Cost {
        seconds: took.with_context(|| format!("run {line}"))?.as_secs_f64(),
        cpu_seconds: server_cpu(id).as_secs_f64(),
    })
}

/// Creates the subscription at the start of the change log. If the consumer created it, it would
/// start at the end.
async fn subscribe(order: &ConsumerSpec) -> anyhow::Result<()> {
    let mut parameters = Selection::Log.parameters();
    parameters.push(("MaxUnacked", 1.0.into()));
    let init = frames::init(&order.uri, parameters);
    let channel = frames::connect(&order.address).await?;
    Stream::open(channel, &init).await?.receive().await
}

/// Returns the time from the first line to the last, which excludes compiler or interpreter
/// startup.
async fn count(process: &mut Child, mut printed: File, wanted: u64) -> anyhow::Result<Duration> {
    let (mut started, mut last_progress) = (Instant::now(), Instant::now());
    let (mut lines, mut text) = (0, Vec::new());
    loop {
        if lines == 0 {
            started = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let ended = process.try_wait()?;
        text.clear();
        if printed.read_to_end(&mut text)? > 0 {
            last_progress = Instant::now();
        }
        lines += text.iter().filter(|byte| **byte == b'\n').count() as u64;
        ensure!(
            lines <= wanted,
            "the consumer printed more than one line per change"
        );
        if lines == wanted {
            return Ok(started.elapsed());
        }
        if let Some(status) = ended {
            bail!("the consumer exited after {lines} of {wanted} lines ({status})");
        }
        ensure!(
            last_progress.elapsed() < IDLE_TIMEOUT,
            "timed out waiting for the consumer's output after {lines} of {wanted} lines"
        );
    }
}
