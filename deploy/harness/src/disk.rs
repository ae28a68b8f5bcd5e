//! Disk fault injection: small, full, read-only, slow or failing disks.

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

use crate::NodeSetup;

const SHIM: &str = include_str!("disk/refuse_sync.c");

/// A small tmpfs mounted over a directory and unmounted on drop. Requires root.
#[derive(Debug)]
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs of the given size, such as `24m`.
    pub fn mount(folder: &Path, size: &str) -> Result<Self> {
        let options = ["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"];
        run_checked(Command::new("mount").args(options).arg(folder))?;
        Ok(Self(folder.to_owned()))
    }

    /// Remounts the filesystem read-only.
    pub fn make_read_only(&self) -> Result<()> {
        run_checked(
            Command::new("mount")
                .args(["-o", "remount,ro"])
                .arg(&self.0),
        )
    }

    /// Fills all free space with a filler file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created.
    pub fn fill(&self) -> Result<()> {
        let mut filler = fs::File::create(self.filler()).context("fill the disk")?;
        while filler.write_all(&[0; 4_096]).is_ok() {}
        Ok(())
    }

    /// Frees the space that `fill` used.
    ///
    /// # Errors
    ///
    /// Fails if the disk was not filled.
    pub fn empty(&self) -> Result<()> {
        fs::remove_file(self.filler()).context("remove the disk's filler file")
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = run_checked(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("{error:#}");
        }
    }
}

/// An `LD_PRELOAD` library that makes a node's sync calls fail or stall on the test's request.
#[derive(Debug)]
pub struct SyncFaults {
    folder: TempDir,
}

impl SyncFaults {
    /// Compiles the library with `cc`, which rustc already requires.
    pub fn new() -> Result<Self> {
        let folder = tempfile::tempdir().context("create a directory")?;
        let source = folder.path().join("refuse_sync.c");
        fs::write(&source, SHIM).context("write the library's source file")?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]);
        compiler.arg(folder.path().join("refuse_sync.so"));
        run_checked(compiler.arg(source))?;
        Ok(Self { folder })
    }

    /// Configures `node` to preload the library.
    #[must_use]
    pub fn preload(&self, node: NodeSetup) -> NodeSetup {
        let folder = self.folder.path().display().to_string();
        let library = format!("{folder}/refuse_sync.so");
        let node = node.environment("LD_PRELOAD", &library);
        node.environment("PGCAPTURE_REFUSE", &folder)
    }

    /// Returns the path of a control file, which either requests a fault or records that the fault
    /// was injected. See `refuse_sync.c`.
    #[must_use]
    pub fn control_file(&self, call: &str) -> PathBuf {
        self.folder.path().join(call)
    }
}

fn run_checked(command: &mut Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("run {command:?}"))?;
    let is_done = output.status.success();
    ensure!(is_done, "{command:?}: {output:?}; mounting requires root");
    Ok(())
}
