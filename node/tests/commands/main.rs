//! Tests the commands shown in the README and `--help`: output, exit codes and cleanup on exit.
//!
//! The commands either need no node or start their own. This is a separate test binary because some
//! of them run benchmarks.

#![expect(
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

mod cli;
mod dev_cluster;
mod dev_dumps;
mod quickstart;
mod readme;

use std::{fs, path::Path};

use pgcapture_harness::{Result, Running, Shell};
use serde_json::Value;

/// The binary under test.
const PROGRAM: &str = env!("CARGO_BIN_EXE_pgcapture");

/// Text that `dev` prints once everything is running.
const DEV: &str = "NOT FOR PRODUCTION";

/// Returns a shell in which `$DATA` is an empty directory.
fn shell() -> Result<Shell> {
    let mut shell = Shell::new(PROGRAM)?;
    let data = shell.file("data");
    fs::create_dir(&data)?;
    shell.set("DATA", &data.display().to_string());
    Ok(shell)
}

/// Starts a long-running command, waits until it prints `words`, and points later commands at its
/// address.
async fn serve(shell: &mut Shell, line: &str, words: &str) -> Result<Running> {
    let running = shell.start(line)?;
    let output = running.until_output(words).await?;
    shell.set("PGCAPTURE_ENDPOINT", &address(&output).expect("an address"));
    Ok(running)
}

/// Returns `127.0.0.1:PORT` from a line `gRPC   127.0.0.1:PORT`.
fn address(output: &str) -> Option<String> {
    let after = output.lines().filter_map(|line| line.split_once("gRPC"));
    let words = after.filter_map(|(_, after)| after.split_whitespace().next());
    let mut addresses = words.map(|word| word.trim_end_matches(','));
    let is_one = |word: &&str| word.parse::<std::net::SocketAddr>().is_ok();
    addresses.find(is_one).map(str::to_owned)
}

/// Runs a benchmark to completion, with no timeout, and parses its report.
async fn measure(shell: &Shell, line: &str) -> Result<Value> {
    let line = format!("bench {line} --data $DATA -o json");
    let output = shell.command(&line).output().await?;
    assert!(output.status.success(), "{line}: {output:?}");
    let report: Value = serde_json::from_slice(&output.stdout)?;
    assert!(report["benchmark"].is_string(), "{line}: {report}");
    Ok(report)
}

/// Lists the names in a directory.
fn entries(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name());
    names
        .map(|name| name.to_string_lossy().into_owned())
        .collect()
}

#[test]
fn the_grpc_address_is_parsed_from_the_startup_banner() {
    let line = "  metrics   http://127.0.0.1:7790        gRPC   127.0.0.1:7700 (reflection on)";
    assert_eq!(address(line).as_deref(), Some("127.0.0.1:7700"));
    assert_eq!(address("  gRPC   soon"), None);
    assert_eq!(address("building pgcapture"), None);
}
