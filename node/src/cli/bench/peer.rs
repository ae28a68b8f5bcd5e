//! The peers: PostgreSQL's own programs, which write what they read to `/dev/null`, and the bare disk.

use std::{
    io::{self, Write as _},
    path::Path,
    process::Stdio,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use pgcapture_engine::lsn::Lsn;
use tokio::process::Command;

use super::{
    database::{Database, RUN_SLOT},
    measure::{Cost, Whose},
    workload::PUBLICATION,
};

/// Reads a slot.
pub(super) const RECEIVER: &str = "pg_recvlogical";

/// The bare disk is synced after so much, as the log is when it cannot keep up.
const SYNC_BYTES: u64 = 16 << 20;

/// Runs a program to its end.
pub(super) async fn run(mut command: Command) -> anyhow::Result<()> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(Stdio::piped()).kill_on_drop(true);
    // Only its name: its environment may hold a password.
    let program = command.as_std().get_program().display().to_string();
    // `output` would put a pipe in the place of `/dev/null`, and keep all that comes through it.
    let output = async { command.spawn()?.wait_with_output().await }.await;
    let output = output.with_context(|| format!("run {program}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} failed ({}): {said}",
        output.status
    );
    Ok(())
}

/// Tells whether the receiver can be run.
pub(super) async fn is_there(database: &Database) -> bool {
    let mut command = Command::new(database.program(RECEIVER));
    command.arg("--version");
    run(command).await.is_ok()
}

/// The receiver on the slot of a run, with the options that we use.
pub(super) fn receiver(database: &Database) -> Command {
    let mut command = Command::new(database.program(RECEIVER));
    command.args(["-d", &database.url, "--slot", RUN_SLOT, "--start"]);
    command.args(["-f", "/dev/null", "--no-loop"]);
    command.args(["-o", "proto_version=1", "-o", "binary=true"]);
    command.args(["-o", "messages=true", "-o"]);
    command.arg(format!("publication_names={PUBLICATION}"));
    if let Some(password) = &database.password {
        command.env("PGPASSWORD", password.expose());
    }
    command
}

/// Has the receiver read a fresh copy of the slot.
///
/// It ends when a message beyond its end position arrives: the row that marks the end of the load is written
/// after that position, so it ends with its last byte and not with a keepalive later.
pub(super) async fn receive(database: &Database, end: Lsn) -> anyhow::Result<Cost> {
    database.copy_slot().await?;
    let mut command = receiver(database);
    command.arg(format!("--endpos={end}"));
    let meter = Whose::Children.meter();
    run(command).await?;
    let cost = meter.read();
    database.drop_slot(RUN_SLOT).await?;
    Ok(cost)
}

/// Writes so many bytes durably, and does nothing else; returns the seconds.
pub(super) async fn write_bare(data: &Path, mut bytes: u64) -> anyhow::Result<f64> {
    let (mut file, piece) = (
        tempfile::tempfile_in(data)?,
        vec![b'x'; SYNC_BYTES as usize],
    );
    let write = move || {
        let began = Instant::now();
        while bytes > 0 {
            let part = piece.get(..bytes as usize).unwrap_or(&piece);
            file.write_all(part)?;
            file.sync_data()?;
            bytes -= part.len() as u64;
        }
        io::Result::Ok(began.elapsed().as_secs_f64())
    };
    Ok(tokio::task::spawn_blocking(write).await??)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).env("PGPASSWORD", "sesame");
        command
    }

    #[tokio::test]
    async fn what_a_peer_prints_goes_nowhere() {
        run(shell("test -c /dev/stdout")).await.unwrap();
    }

    #[tokio::test]
    async fn a_failure_tells_the_reason_and_no_password() {
        let error = run(shell("echo refused >&2; exit 1")).await.unwrap_err();
        let said = format!("{error:#}");
        assert!(
            said.contains("refused") && !said.contains("sesame"),
            "{said}"
        );
    }
}
