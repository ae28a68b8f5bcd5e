//! A temporary directory and the processes that run in it. Both are cleaned up on drop.
//!
//! Destructors do not run if the test is killed with `kill -9`. A watchdog shell therefore blocks
//! on a pipe, which the OS closes however this process exits. The shell then terminates the
//! processes registered in the directory and removes the directory. A parent-death signal would not
//! work, because it is cleared when a child changes its user.
//!
//! A directory created inside a caller-supplied directory is kept for diagnosis, and is removed
//! with its parent.

use std::{
    env, fs,
    io::{self, Write as _},
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
};

use anyhow::{Context as _, Result};
use tempfile::TempDir;

/// If this variable is set to any value, directories are kept and their paths are printed, so that
/// logs can be inspected after a failure.
const KEEP: &str = "PGCAPTURE_TEST_KEEP";

/// Subdirectory with one PID file per process. Each holds the PID, the signal that terminates the
/// process, and its start time.
const PID_DIR: &str = "processes";

/// A Unix socket path can have at most 107 bytes, and fewer than 40 are appended to the directory
/// path.
const PATH_BYTES_MAX: usize = 60;

/// The watchdog script. `$1` is the directory, and `$2` is `true` if the directory is kept.
///
/// The start time guards against PID reuse. SIGCONT is sent because a stopped process handles no
/// signal until it continues. Nested directories have their own watchdogs, but are scanned too,
/// because they may be removed before those watchdogs have read the PID files.
const WATCHDOG_SCRIPT: &str = r#"
born() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d ' ' -f 20; }
is_there() { kill -0 "$1" 2>/dev/null && [ "$(born "$1")" = "$2" ]; }
read -r _ && exit 0
for note in "$1"/processes/* "$1"/*/processes/* "$1"/*/*/processes/*; do
    read -r pid signal was <"$note" || continue
    is_there "$pid" "$was" || continue
    kill -"$signal" "$pid"
    kill -CONT "$pid"
    tries=300
    while is_there "$pid" "$was" && [ $((tries -= 1)) -gt 0 ]; do sleep 0.1; done
done
"$2" && exit 0
tries=50
until rm -rf "$1" || [ $((tries -= 1)) -eq 0 ]; do sleep 0.1; done
"#;

/// A watchdog that cleans up if this process is killed: it terminates the processes registered
/// under a path and removes the path. Dropping it stops the watchdog without any cleanup.
#[derive(Debug)]
pub struct Watchdog {
    shell: Child,
    pipe: Option<ChildStdin>,
}

impl Watchdog {
    /// Starts a watchdog for a directory or file that no other process needs.
    pub fn of(path: &Path) -> io::Result<Self> {
        Self::watch(path, false)
    }

    fn watch(path: &Path, stays: bool) -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh")
            .args(["-c", WATCHDOG_SCRIPT, "pgcapture-caretaker"])
            .arg(path)
            .arg(stays.to_string())
            .current_dir("/")
            // Use a separate process group, so that the shell survives Ctrl-C and signals to our
            // group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let pipe = shell.stdin.take();
        Ok(Self { shell, pipe })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Ignore write errors: the shell may have been killed too.
        if let Some(mut pipe) = self.pipe.take() {
            drop(pipe.write_all(b"done\n"));
        }
        if let Err(error) = self.shell.wait() {
            eprintln!("wait for the watchdog process: {error}");
        }
    }
}

/// A temporary directory. The processes that run in it must be dropped first.
#[derive(Debug)]
pub struct Folder {
    // Declared first, so that it is dropped before the directory.
    _watchdog: Watchdog,
    directory: TempDir,
}

impl Folder {
    /// Creates a directory that is removed on drop, in `parent` or else in the system's temporary
    /// directory.
    pub fn new(parent: Option<&Path>) -> Result<Self> {
        Self::make(parent, false)
    }

    /// Creates a directory in `parent` that is kept on drop. Without a parent, behaves like
    /// [`Self::new`].
    pub(crate) fn within(parent: Option<&Path>) -> Result<Self> {
        Self::make(parent, parent.is_some())
    }

    fn make(given: Option<&Path>, stays: bool) -> Result<Self> {
        let parent = given.map_or_else(parent, Path::to_owned);
        let directory = tempfile::Builder::new()
            .prefix("pgcapture-")
            .permissions(fs::Permissions::from_mode(0o755))
            .disable_cleanup(stays || env::var_os(KEEP).is_some())
            .tempdir_in(&parent)
            .with_context(|| format!("create a directory in {}", parent.display()))?;
        fs::create_dir(directory.path().join(PID_DIR))
            .context("create a directory for PID files")?;
        Ok(Self {
            _watchdog: Watchdog::watch(directory.path(), stays)
                .context("start the watchdog process")?,
            directory,
        })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path of a process's PID file.
    pub(crate) fn pid_file(&self, process: u32) -> PathBuf {
        self.path().join(PID_DIR).join(process.to_string())
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if env::var_os(KEEP).is_some() {
            eprintln!("kept: {}", self.path().display());
        }
    }
}

/// Returns the system's temporary directory, or `/tmp` if the server's user cannot access that
/// directory or its path is too long for a Unix socket.
fn parent() -> PathBuf {
    let wanted = env::temp_dir();
    let ours = rustix::process::geteuid();
    let is_open = |directory: &Path| {
        let facts = fs::metadata(directory);
        facts.is_ok_and(|facts| {
            let is_own = !ours.is_root() && facts.uid() == ours.as_raw();
            is_own || facts.mode() & 0o001 != 0
        })
    };
    let is_short = wanted.as_os_str().len() <= PATH_BYTES_MAX;
    if is_short && wanted.ancestors().all(is_open) {
        wanted
    } else {
        PathBuf::from("/tmp")
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt as _, time::Duration};

    use rustix::process::Signal;

    use super::*;
    use crate::{process::Process, wait::TIMEOUT};

    fn sleeper(folder: &Folder) -> Process {
        let mut sleep = Command::new("sleep");
        Process::spawn("sleep", folder, sleep.arg("1000"), Signal::TERM).unwrap()
    }

    #[tokio::test]
    async fn a_killed_harness_terminates_its_processes() {
        let mut folder = Folder::new(None).unwrap();
        let mut process = sleeper(&folder);
        // Close the pipe, as the OS does when the test process dies. This test uses SIGTERM because
        // a shell that runs the tests in the background makes them ignore SIGQUIT.
        drop(folder._watchdog.pipe.take());
        let status = process.wait(TIMEOUT).await.unwrap();
        assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));
    }

    #[tokio::test]
    async fn a_normal_drop_leaves_the_processes_running() {
        let folder = Folder::new(None).unwrap();
        let mut process = sleeper(&folder);
        drop(folder);
        let moment = Duration::from_millis(100);
        process.wait(moment).await.unwrap_err();
    }
}
