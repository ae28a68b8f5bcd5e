//! One process of a Pulsar cluster: start, readiness check, stop and restart.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use super::distribution::{Distribution, Memory};
use crate::{
    folder::Folder,
    process::{self, Process},
    wait::until_within,
};

/// A start normally takes seconds, but takes much longer on a machine that is also running a build.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Timeout of a graceful shutdown, during which a broker hands over its topics.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A Pulsar program with its configuration file, and its process while it is running.
#[derive(Debug)]
pub(crate) struct Component {
    pub(crate) name: String,
    memory: Memory,
    program: String,
    pub(crate) process: Option<Process>,
}

impl Component {
    pub(crate) fn new(name: &str, memory: Memory, program: &str) -> Self {
        Self {
            name: name.to_owned(),
            memory,
            program: program.to_owned(),
            process: None,
        }
    }

    pub(crate) fn spawn(&mut self, distribution: &Distribution, folder: &Folder) -> Result<()> {
        let name = &self.name;
        ensure!(self.process.is_none(), "{name} is already running");
        let mut command = distribution.command(folder.path(), self.memory, &self.program);
        // SIGKILL is enough on drop, because the process's data is no longer needed then.
        let process = Process::spawn(name, folder, &mut command, Signal::KILL)?;
        self.process = Some(process);
        Ok(())
    }

    /// Waits until the readiness `probe` succeeds. Fails with the end of the log if the
    /// process exits first.
    pub(crate) async fn ready(
        &mut self,
        folder: &Folder,
        mut probe: impl AsyncFnMut() -> Result<()>,
    ) -> Result<()> {
        let name = &self.name;
        let process = self.process.as_mut();
        let process = process.with_context(|| format!("{name} is not running"))?;
        let what = format!("{name} to be ready");
        let ready = until_within(&what, START_TIMEOUT, async || {
            let ended = process.status().map_err(|error| format!("{error:#}"))?;
            if let Some(status) = ended {
                return Ok(Err(anyhow!("{name} exited with {status}")));
            }
            let result = probe().await;
            result.map(Ok).map_err(|error| format!("{error:#}"))
        });
        let ready = ready.await.and_then(|ready| ready);
        let log = process::log_of(folder, name);
        ready.with_context(|| format!("last lines of the log file:\n{}", process::tail(&log)))
    }

    pub(crate) async fn terminate(&mut self, signal: Signal) -> Result<()> {
        let process = self.process.take();
        let process = process.with_context(|| format!("{} is not running", self.name))?;
        process.terminate(signal, STOP_TIMEOUT).await?;
        Ok(())
    }
}
