//! A child process that runs in a test directory. It is signalled by PID, terminated on drop and
//! always reaped.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::{
    folder::Folder,
    wait::{until, until_within},
};

/// The number of log lines included in an error message.
const TAIL_LINES: usize = 25;

/// A child process, running or exited.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    child: Child,
    drop_signal: Signal,
    pid_file: PathBuf,
}

impl Process {
    /// Starts a process with its output appended to a log file in `folder`. The signal `drop_signal`
    /// terminates it on drop.
    pub(crate) fn spawn(
        name: &str,
        folder: &Folder,
        command: &mut Command,
        drop_signal: Signal,
    ) -> Result<Self> {
        let log = log_of(folder, name);
        let log = File::options().create(true).append(true).open(&log);
        let log = log.context("open the log file")?;
        command.stdin(Stdio::null());
        command.stdout(log.try_clone().context("duplicate the log file handle")?);
        // Use a separate process group, so that Ctrl-C in the terminal does not reach the child.
        // The child's owner terminates it.
        command.stderr(log).process_group(0);
        let child = command.spawn();
        // Report only the program name, because the command's environment may contain a password.
        let program = command.get_program().display();
        let child = child.with_context(|| format!("start {name}: {program}"))?;
        let pid_file = folder.pid_file(child.id());
        let process = Self {
            name: name.to_owned(),
            child,
            drop_signal,
            pid_file,
        };
        let id = process.id();
        let text = format!("{id} {} {}\n", drop_signal.as_raw(), start_time(id));
        fs::write(&process.pid_file, text).context("write the PID file")?;
        Ok(process)
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        let id = id.context("invalid PID")?;
        kill_process(id, signal).with_context(|| format!("send {signal:?} to {}", self.name))
    }

    /// Sends SIGSTOP and waits until all threads have stopped. On a busy machine they keep running
    /// for a while after the signal.
    pub(crate) async fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let what = format!("{} to stop", self.name);
        until(&what, async || {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
            let stopped = waitid(WaitId::Pid(Pid::from_child(&self.child)), options);
            let stopped = stopped.map_err(|error| error.to_string())?;
            stopped
                .map(drop)
                .ok_or_else(|| "the process is still running".to_owned())
        })
        .await
    }

    /// Returns the exit status, or `None` while the process is running.
    pub(crate) fn status(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.child.try_wait();
        status.with_context(|| format!("get the exit status of {}", self.name))
    }

    /// Sends a signal and waits for the process to exit.
    pub(crate) async fn terminate(mut self, signal: Signal, limit: Duration) -> Result<ExitStatus> {
        self.signal(signal)?;
        self.wait(limit).await
    }

    /// Waits for the process to exit, without signalling it.
    pub(crate) async fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let what = format!("{} to exit", self.name);
        until_within(&what, limit, async || {
            let status = self.status().map_err(|error| format!("{error:#}"))?;
            status.ok_or_else(|| "the process is still running".to_owned())
        })
        .await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(Some(_))) {
            // Also send SIGCONT, because a stopped process does not handle other signals until it
            // continues.
            for signal in [self.drop_signal, Signal::CONT] {
                if let Err(error) = self.signal(signal) {
                    eprintln!("{error:#}");
                }
            }
            if let Err(error) = self.child.wait() {
                eprintln!("wait for {}: {error}", self.name);
            }
        }
        // Errors are harmless: with a stale PID file, the watchdog only looks for a process that no
        // longer exists.
        drop(fs::remove_file(&self.pid_file));
    }
}

/// Runs a command to completion, and fails with its stderr if it exits with an error.
pub(crate) async fn run(name: &str, command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = output.await.with_context(|| format!("run {name}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    anyhow::ensure!(status.success(), "{name} failed ({status}): {stderr}");
    Ok(())
}

/// Returns the path of a process's log file. A restarted process appends to the same file.
pub(crate) fn log_of(folder: &Folder, name: &str) -> PathBuf {
    folder.path().join(format!("{name}.log"))
}

/// Reads a log file. Returns an empty string if it cannot be read.
pub(crate) fn read_log(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Returns the last lines of a log file, for an error message.
pub(crate) fn tail(path: &Path) -> String {
    let text = read_log(path);
    let lines: Vec<&str> = text.lines().collect();
    let first = lines.len().saturating_sub(TAIL_LINES);
    lines.get(first..).unwrap_or_default().join("\n")
}

/// Returns the process's start time from `/proc`, or an empty string if it is not available.
fn start_time(id: u32) -> String {
    let facts = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    // The command name can contain any character, including a parenthesis, so split from the right.
    let behind_name = facts.rsplit(") ").next().unwrap_or_default();
    let born = behind_name.split(' ').nth(19);
    born.unwrap_or_default().to_owned()
}
