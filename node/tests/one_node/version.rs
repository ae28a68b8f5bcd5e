//! The binary reports its version and commit.

use std::process::Command;

use pgcapture_harness::{Node, Result};

use crate::PROGRAM;

/// Returns the commit that the build should have detected.
fn expected_commit() -> String {
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR"));
        let output = git.output().ok().filter(|it| it.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let is_tracked = git(&["ls-files"]).is_some_and(|files| !files.is_empty());
    let head = git(&["log", "-1", "--format=%H"]).filter(|_| is_tracked);
    let named = option_env!("PGCAPTURE_COMMIT").map(str::to_owned);
    named.or(head).unwrap_or_else(|| "unknown".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_and_the_metrics_report_version_and_commit() -> Result<()> {
    let node = Node::start(PROGRAM).await?;
    let number = env!("CARGO_PKG_VERSION");
    let line = node.run("--version").await?.stdout;
    let commit = line.strip_prefix(&format!("pgcapture {number} ("));
    let commit = commit.and_then(|rest| rest.strip_suffix(")\n"));
    let commit = commit.unwrap_or_else(|| panic!("{line}"));
    assert_eq!(commit, expected_commit());
    let for_scripts = node.run("version").await?.stdout;
    assert_eq!(for_scripts, format!("version: {number} ({commit})"));
    let metric = format!("pgcapture_build_info{{version=\"{number}\",commit=\"{commit}\"}} 1");
    let page = node.page("/metrics").await?;
    assert!(page.contains(&metric), "{page}");
    Ok(())
}
