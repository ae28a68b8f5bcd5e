//! One child process in a folder: signalled by its id, always reaped, ended with this value.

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

/// Lines of a log that an error shows.
const LINES_SHOWN: usize = 25;

/// A running or ended process.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    child: Child,
    farewell: Signal,
    note: PathBuf,
}

impl Process {
    /// Starts a process that writes to a log of the folder; `farewell` ends it when it is dropped.
    pub(crate) fn spawn(
        name: &str,
        folder: &Folder,
        command: &mut Command,
        farewell: Signal,
    ) -> Result<Self> {
        let log = log_of(folder, name);
        let log = File::options().create(true).append(true).open(&log);
        let log = log.context("open a log")?;
        command.stdin(Stdio::null());
        command.stdout(log.try_clone().context("share a log")?);
        // A group of its own keeps the terminal's Ctrl-C from it: its owner ends it.
        command.stderr(log).process_group(0);
        let child = command.spawn();
        // Only its name: its environment may hold a password.
        let program = command.get_program().display();
        let child = child.with_context(|| format!("start {name}: {program}"))?;
        let note = folder.note_of(child.id());
        let process = Self {
            name: name.to_owned(),
            child,
            farewell,
            note,
        };
        let id = process.id();
        let text = format!("{id} {} {}\n", farewell.as_raw(), born(id));
        fs::write(&process.note, text).context("note a process")?;
        Ok(process)
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        let id = id.context("a process has an id")?;
        kill_process(id, signal).with_context(|| format!("send {signal:?} to {}", self.name))
    }

    /// Stops the process and waits until all its threads have stopped: on a busy machine they run on after the signal.
    pub(crate) async fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let what = format!("{} to stop", self.name);
        until(&what, async || {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
            let stopped = waitid(WaitId::Pid(Pid::from_child(&self.child)), options);
            let stopped = stopped.map_err(|error| error.to_string())?;
            stopped.map(drop).ok_or_else(|| "it still runs".to_owned())
        })
        .await
    }

    /// How it ended; `None` while it runs.
    pub(crate) fn status(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.child.try_wait();
        status.with_context(|| format!("look after {}", self.name))
    }

    /// Sends a signal and waits until the process has ended.
    pub(crate) async fn end(mut self, signal: Signal, limit: Duration) -> Result<ExitStatus> {
        self.signal(signal)?;
        self.ended(limit).await
    }

    /// Waits until it has ended by itself.
    pub(crate) async fn ended(&mut self, limit: Duration) -> Result<ExitStatus> {
        let what = format!("the end of {}", self.name);
        until_within(&what, limit, async || {
            let status = self.status().map_err(|error| format!("{error:#}"))?;
            status.ok_or_else(|| "it still runs".to_owned())
        })
        .await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(Some(_))) {
            // It may be stopped; a stopped process takes no other signal.
            for signal in [self.farewell, Signal::CONT] {
                if let Err(error) = self.signal(signal) {
                    eprintln!("{error:#}");
                }
            }
            if let Err(error) = self.child.wait() {
                eprintln!("wait for {}: {error}", self.name);
            }
        }
        // Without it the caretaker would look for a process that is gone, and find none.
        drop(fs::remove_file(&self.note));
    }
}

/// Runs a program to its end.
pub(crate) async fn run(name: &str, command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = output.await.with_context(|| format!("run {name}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    anyhow::ensure!(status.success(), "{name} failed ({status}): {said}");
    Ok(())
}

/// The log of a process in a folder; restarts go on in it.
pub(crate) fn log_of(folder: &Folder, name: &str) -> PathBuf {
    folder.path().join(format!("{name}.log"))
}

/// A log as it is now.
pub(crate) fn read_log(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// The last lines of a log, for an error.
pub(crate) fn tail(path: &Path) -> String {
    let text = read_log(path);
    let lines: Vec<&str> = text.lines().collect();
    let first = lines.len().saturating_sub(LINES_SHOWN);
    lines.get(first..).unwrap_or_default().join("\n")
}

/// The time of birth as the system counts it; empty where it does not tell.
fn born(id: u32) -> String {
    let facts = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    // The name may hold anything, a parenthesis too.
    let behind_name = facts.rsplit(") ").next().unwrap_or_default();
    let born = behind_name.split(' ').nth(19);
    born.unwrap_or_default().to_owned()
}
