//! The README's own command, as a new user runs it: `deploy/quickstart run`, changes arriving in a
//! second terminal, Ctrl-C, nothing left behind.
//!
//! Runs the program that it builds, and looks from outside only: output, exit codes, processes, the temporary
//! directory. The test's name begins with `quickstart_`, by which `deploy/quickstart test --fast` leaves it
//! out.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcapture_world::{Result, Shell, until_within};
use rustix::process::Signal;

use crate::{address, entries};

/// A release build from nothing on two cores that something else uses as well.
const BUILD_MAX: Duration = Duration::from_secs(1_200);

/// From the end of the build to changes: what the README promises.
const VISIBLE_MAX: Duration = Duration::from_secs(60);

/// Changes that must arrive before we believe that they flow.
const CHANGES: usize = 20;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("")
}

/// Returns the processes, apart from this one, whose command line or environment names `place`.
fn processes_that_name(place: &Path) -> Vec<String> {
    let (place, own) = (place.display().to_string(), std::process::id().to_string());
    let mut found = Vec::new();
    for pid in entries(Path::new("/proc")) {
        if !pid.bytes().all(|byte| byte.is_ascii_digit()) || pid == own {
            continue;
        }
        // A process that ended meanwhile has nothing to read.
        let read = |name: &str| fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let command = String::from_utf8_lossy(&read("cmdline")).replace('\0', " ");
        let environment = read("environ");
        if command.contains(&place) || String::from_utf8_lossy(&environment).contains(&place) {
            found.push(format!("{pid}: {command}"));
        }
    }
    found
}

/// The words of `env` that forget what cargo sets for a test: a user's shell has none of it, and with it some
/// build scripts would run again, and the whole build after them.
fn forget_cargo() -> String {
    let keep = [
        "CARGO_HOME",
        "CARGO_TARGET_DIR",
        "CARGO_INCREMENTAL",
        "CARGO_PROFILE_DEV_DEBUG",
    ];
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let names = names.filter(|name| name.starts_with("CARGO") && !keep.contains(&name.as_str()));
    names.map(|name| format!("-u {name} ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn quickstart_shows_changes_to_a_new_user_and_leaves_nothing_behind() -> Result<()> {
    let terminal = Shell::new("/usr/bin/env")?;
    // Everything temporary goes here, where the user of the servers may enter, and only there.
    let temporary = terminal.temporary();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o777))?;
    let quickstart = root().join("deploy/quickstart");
    let run = format!("{}{} run --port 0", forget_cargo(), quickstart.display());
    let mut dev = terminal.start(&run)?;
    let address = until_within("the block of addresses", BUILD_MAX, async || {
        let ended = dev.status().map_err(|error| format!("{error:#}"))?;
        let said = dev.said();
        match address(&said) {
            Some(address) => Ok(Ok(address)),
            None if ended.is_some() => Ok(Err(said)),
            None => Err(said),
        }
    })
    .await?;
    let address = address.expect("it serves");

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
    // A shop takes orders, but may change many at once.
    until_within(
        "changes and an INSERT among them",
        VISIBLE_MAX,
        async || {
            let said = tail.said();
            let is_enough = said.lines().count() >= CHANGES && said.contains("INSERT");
            is_enough.then_some(()).ok_or(said)
        },
    )
    .await?;
    tail.end(Signal::INT).await?;

    let status = dev.end(Signal::INT).await?;
    let is_orderly = matches!(status, Some(0 | 130));
    assert!(is_orderly, "Ctrl-C is an orderly end: {status:?}");
    assert_eq!(entries(&temporary), [""; 0], "left behind");
    let left = processes_that_name(&temporary);
    assert!(left.is_empty(), "still running: {left:?}");
    Ok(())
}
