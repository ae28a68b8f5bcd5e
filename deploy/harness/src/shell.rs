//! Runs CLI commands through a shell, as users type them, in the foreground or the background.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use tokio::{io::AsyncReadExt as _, process::Command, time::timeout};

use crate::{
    folder::Folder,
    process::{self, Process},
    wait::{TIMEOUT, until},
};

/// The output of a failed command must contain one of these pointers to a next step or to help.
const NEXT: [&str; 4] = ["next: ", "help: ", "Usage:", "For more information"];

/// Separates phrases that must all appear in the output.
const AND: &str = " … ";

/// Numbers the background commands, so that each gets its own log file.
static STARTED: AtomicU32 = AtomicU32::new(1);

/// Runs commands of one binary, with its own directory for temporary files.
///
/// A command uses `sh` syntax and omits the binary's name. Glob patterns are passed on unexpanded.
#[derive(Debug)]
pub struct Shell {
    program: PathBuf,
    variables: Vec<(String, String)>,
    pub(crate) folder: Folder,
}

impl Shell {
    /// Creates a shell for the binary `program`.
    pub fn new(program: impl AsRef<Path>) -> Result<Self> {
        Self::within(program.as_ref(), Folder::new(None)?)
    }

    pub(crate) fn within(program: &Path, folder: Folder) -> Result<Self> {
        let mut shell = Self {
            program: absolute(program),
            variables: Vec::new(),
            folder,
        };
        let temporary = shell.temporary();
        fs::create_dir(&temporary).context("create a directory for temporary files")?;
        shell.set("TMPDIR", &temporary.display().to_string());
        let folder = shell.folder.path().display().to_string();
        shell.set("FOLDER", &folder);
        Ok(shell)
    }

    /// Sets an environment variable for all later commands. `$FOLDER` is always set.
    pub fn set(&mut self, name: &str, value: &str) {
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    pub(crate) fn replace_program(&mut self, program: impl AsRef<Path>) {
        self.program = absolute(program.as_ref());
    }

    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the commands' `TMPDIR`, which starts empty.
    #[must_use]
    pub fn temporary(&self) -> PathBuf {
        self.folder.path().join("tmp")
    }

    /// Returns the path of a file in the shell's directory.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Builds a command, for tests that read its output while it runs. The process is killed on
    /// drop.
    #[must_use]
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-f", "-c", &format!("exec \"$0\" {line}")]);
        command.arg(&self.program).stdin(Stdio::null());
        let variables = self.variables.iter();
        // Tests check what `pgcapture dev` leaves in `TMPDIR`, so its server must be there.
        command.env_remove(crate::server::PARENT_DIRECTORY);
        command.envs(variables.map(|(name, value)| (name, value)));
        command.kill_on_drop(true);
        command
    }

    /// Runs a command to completion, without checking its exit code.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started or times out.
    pub async fn output(&self, line: &str) -> Result<CommandOutput> {
        CommandOutput::of(self.command(line)).await
    }

    /// Runs one command per line and returns the output of the last.
    ///
    /// Each command must succeed, unless a trailing comment gives another expectation.
    /// `source rm shop # 7: --yes … next` expects exit code 7 and both phrases in the output.
    /// `source show shop # PGC-S51` expects success and that text in the output.
    ///
    /// # Errors
    ///
    /// Fails at the first command that does not meet its expectation, with that command's output.
    pub async fn run(&self, lines: &str) -> Result<CommandOutput> {
        let mut last = None;
        let lines = lines.lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty()) {
            let (command, comment) = line.split_once(" # ").unwrap_or((line, ""));
            let (exit, words) = comment.split_once(": ").unwrap_or((comment, ""));
            let (exit, words) = exit.parse().map_or((0, comment), |exit| (exit, words));
            let ended = self.output(command).await?;
            last = Some(ended.expect(exit, words).with_context(|| line.to_owned())?);
        }
        last.context("no command was given")
    }

    /// Runs a command with `-o json` and parses its output.
    pub async fn json(&self, line: &str) -> Result<Value> {
        self.run(&format!("{line} -o json")).await?.json()
    }

    /// Runs a command with `-o ndjson` and parses its output, one value per line.
    pub async fn rows(&self, line: &str) -> Result<Vec<Value>> {
        let ended = self.run(&format!("{line} -o ndjson")).await?;
        let rows = ended.stdout.lines().map(serde_json::from_str);
        let rows: serde_json::Result<_> = rows.collect();
        rows.with_context(|| format!("no JSON: {ended:#?}"))
    }

    /// Reruns a command until its JSON output satisfies `is_wanted`.
    pub async fn until(&self, line: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        until(line, async || {
            let response = self.json(line).await;
            let response = response.map_err(|error| format!("{error:#}"))?;
            let is_wanted = is_wanted(&response);
            let seen = response.to_string();
            is_wanted.then_some(response).ok_or(seen)
        })
        .await
    }

    /// Starts a command in the background.
    pub fn start(&self, line: &str) -> Result<Running> {
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let name = format!("command-{number}");
        let mut command = self.command(line).into_std();
        let process = Process::spawn(&name, &self.folder, &mut command, Signal::KILL)?;
        Ok(Running {
            process,
            log: process::log_of(&self.folder, &name),
        })
    }
}

/// The exit code and output of a finished command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// `None` if a signal terminated the command.
    pub exit: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error output.
    pub stderr: String,
}

impl CommandOutput {
    /// Runs a command to completion, with the default timeout.
    pub async fn of(command: Command) -> Result<Self> {
        Self::within(TIMEOUT, command).await
    }

    /// Runs a command to completion. After a timeout, the error has the command's progress messages.
    pub async fn within(limit: Duration, mut command: Command) -> Result<Self> {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn();
        let mut child = child.with_context(|| format!("start {command:?}"))?;
        let pipes = child.stdout.take().zip(child.stderr.take());
        let (mut out_pipe, mut error_pipe) = pipes.context("the command has no pipes")?;
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let ended = async {
            tokio::try_join!(
                child.wait(),
                out_pipe.read_to_end(&mut stdout),
                error_pipe.read_to_end(&mut stderr)
            )
        };
        let ended = timeout(limit, ended).await;
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        let ended = ended.with_context(|| format!("command timed out: {command:?}\n{stderr}"))?;
        let (status, ..) = ended.with_context(|| format!("run {command:?}"))?;
        Ok(Self {
            exit: status.code(),
            stdout: String::from_utf8_lossy(&stdout).into_owned(),
            stderr,
        })
    }

    /// Returns whether the exit code is 0.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.exit == Some(0)
    }

    /// Parses stdout as JSON.
    pub fn json(&self) -> Result<Value> {
        let value = serde_json::from_str(&self.stdout);
        value.with_context(|| format!("no JSON: {self:#?}"))
    }

    fn expect(self, exit: i32, words: &str) -> Result<Self> {
        ensure!(
            self.exit == Some(exit),
            "expected exit code {exit}: {self:#?}"
        );
        let output = if exit == 0 { &self.stdout } else { "" };
        let output = format!("{}{output}", self.stderr);
        if let Some(word) = missing(&output, words) {
            anyhow::bail!("\"{word}\" not found in {self:#?}");
        }
        let has_next_step = exit == 0 || NEXT.iter().any(|next| output.contains(next));
        ensure!(has_next_step, "no next step in {self:#?}");
        Ok(self)
    }
}

/// A command running in the background. It is killed on drop.
#[derive(Debug)]
pub struct Running {
    process: Process,
    log: PathBuf,
}

impl Running {
    /// Returns the output so far, from both stdout and stderr.
    #[must_use]
    pub fn output(&self) -> String {
        process::read_log(&self.log)
    }

    /// Waits until the output contains all phrases in `words`, not necessarily adjacent, and
    /// returns the whole output.
    pub async fn until_output(&self, words: &str) -> Result<String> {
        until(words, async || {
            let output = self.output();
            let is_found = missing(&output, words).is_none();
            is_found
                .then_some(output)
                .ok_or_else(|| process::tail(&self.log))
        })
        .await
    }

    /// Returns the exit status, or `None` while the command is running.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        self.process.status()
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }

    /// Sends a signal, waits for the command to exit, and returns its exit code.
    pub async fn terminate(&mut self, signal: Signal) -> Result<Option<i32>> {
        self.signal(signal)?;
        Ok(self.process.wait(TIMEOUT).await?.code())
    }
}

/// Returns the first phrase in `words` that `text` does not contain.
pub(crate) fn missing<'a>(text: &str, words: &'a str) -> Option<&'a str> {
    words.split(AND).find(|word| !text.contains(word))
}

/// Makes the path absolute, because commands may run in another directory. A bare name is left
/// unchanged and is looked up in the `PATH`.
fn absolute(program: &Path) -> PathBuf {
    fs::canonicalize(program).unwrap_or_else(|_| program.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_trailing_comment_specifies_the_expected_command_result() -> Result<()> {
        let mut shell = Shell::new("/bin/sh")?;
        shell.set("WORD", "a word");
        let good = "
            -c 'echo $WORD' # a … word
            -c 'echo next: go on >&2; exit 3' # 3: go on
            -c 'echo \"*\"'
        ";
        assert_eq!(shell.run(good).await?.stdout, "*\n");
        for bad in [
            "-c 'exit 3'",
            "-c 'exit 3' # 3",
            "-c 'echo next: >&2; exit 3' # 4",
            "-c 'echo one' # one … two",
        ] {
            assert!(shell.run(bad).await.is_err(), "{bad}");
        }
        Ok(())
    }
}
