//! Unpacks archives of directories that a released version wrote.

use std::{fs::File, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};

/// Unpacks `members` of an archive, using the working directory and the user configured on the
/// `tar` command.
pub(crate) async fn unpack(mut tar: Command, archive: &Path, members: &[&str]) -> Result<()> {
    let file = File::open(archive).with_context(|| format!("open {}", archive.display()))?;
    // Pass the archive on stdin, because the server's user may not have access to its path.
    tar.args(["-x", "-J", "-p", "--no-same-owner", "-f", "-"]);
    tar.args(members).stdin(file);
    let mut tar = tokio::process::Command::from(tar);
    let output = tar.kill_on_drop(true).output().await;
    let output = output.context("run tar")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(
        status.success(),
        "tar exited with {status}: {stderr}; it needs xz"
    );
    Ok(())
}
