//! Runs the README's quickstart as a new user would: `deploy/quickstart run`, changes arriving in a
//! second terminal, Ctrl-C, and nothing left behind.
//!
//! The test runs the binary that the script builds and observes it only from outside: output, exit
//! codes, processes and the temporary directory. `deploy/quickstart test --fast` skips it by the
//! `quickstart_` prefix of its name.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcapture_harness::{Result, Shell, until_within};
use rustix::process::Signal;

use crate::{address, entries};

/// Allows for a clean release build on two shared cores.
const BUILD_MAX: Duration = Duration::from_secs(1_200);

/// Limit for the time from the end of the build until changes appear.
const VISIBLE_MAX: Duration = Duration::from_secs(60);

/// Number of changes that must arrive to show that the stream works.
const CHANGES: usize = 20;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("")
}

/// Returns the other processes whose command line or environment contains `directory`.
fn processes_that_name(directory: &Path) -> Vec<String> {
    let (directory, own) = (
        directory.display().to_string(),
        std::process::id().to_string(),
    );
    let mut found = Vec::new();
    for pid in entries(Path::new("/proc")) {
        if !pid.bytes().all(|byte| byte.is_ascii_digit()) || pid == own {
            continue;
        }
        // A process that has exited in the meantime has no files to read.
        let read = |name: &str| fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let command = String::from_utf8_lossy(&read("cmdline")).replace('\0', " ");
        let environment = read("environ");
        if command.contains(&directory)
            || String::from_utf8_lossy(&environment).contains(&directory)
        {
            found.push(format!("{pid}: {command}"));
        }
    }
    found
}

/// Returns `env` arguments that unset the variables cargo sets for a test. A user's shell does not
/// have them, and they would rerun some build scripts and so trigger a full rebuild.
fn unset_cargo_vars() -> String {
    let keep = [
        "CARGO_HOME",
        "CARGO_TARGET_DIR",
        "CARGO_INCREMENTAL",
        "CARGO_PROFILE_DEV_DEBUG",
        "CARGO_PROFILE_DEV_CODEGEN_UNITS",
    ];
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let names = names.filter(|name| name.starts_with("CARGO") && !keep.contains(&name.as_str()));
    names.map(|name| format!("-u {name} ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn quickstart_shows_changes_to_a_new_user_and_leaves_nothing_behind() -> Result<()> {
    let terminal = Shell::new("/usr/bin/env")?;
    // All temporary files go into this directory, which the servers' OS user must be able to
    // access.
    let temporary = terminal.temporary();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o777))?;
    let quickstart = root().join("deploy/quickstart");
    let run = format!(
        "{}{} run --port 0",
        unset_cargo_vars(),
        quickstart.display()
    );
    let mut dev = terminal.start(&run)?;
    let address = until_within("the block of addresses", BUILD_MAX, async || {
        let ended = dev.status().map_err(|error| format!("{error:#}"))?;
        let output = dev.output();
        match address(&output) {
            Some(address) => Ok(Ok(address)),
            None if ended.is_some() => Ok(Err(output)),
            None => Err(output),
        }
    })
    .await?;
    let address = address.expect("the node reports its address");

    // The second terminal.
    let target =
        env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from);
    let profile = env::var("PGCAPTURE_PROFILE").unwrap_or_else(|_| "release".to_owned());
    let program = target.join(profile).join("pgcapture");
    let tail = format!(
        "{} tail orders --endpoint http://{address}",
        program.display()
    );
    let mut tail = terminal.start(&tail)?;
    // The shop inserts orders, but one statement may change many rows, so wait for an insert
    // explicitly.
    until_within(
        "changes and an INSERT among them",
        VISIBLE_MAX,
        async || {
            let output = tail.output();
            let is_enough = output.lines().count() >= CHANGES && output.contains("INSERT");
            is_enough.then_some(()).ok_or(output)
        },
    )
    .await?;
    tail.terminate(Signal::INT).await?;

    let status = dev.terminate(Signal::INT).await?;
    let is_orderly = matches!(status, Some(0 | 130));
    assert!(is_orderly, "Ctrl-C causes a graceful shutdown: {status:?}");
    assert_eq!(entries(&temporary), [""; 0], "left behind");
    let left = processes_that_name(&temporary);
    assert!(left.is_empty(), "still running: {left:?}");
    Ok(())
}
