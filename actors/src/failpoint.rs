//! Failpoints at which a test can suspend a node, in order to kill it there or resume it much
//! later. Disabled in release builds.
//!
//! `PGCAPTURE_FAILPOINTS` names a directory. A file in it that is named after a failpoint arms that
//! failpoint. The first process to reach the failpoint renames the file to its process id and
//! suspends itself with SIGSTOP.

use std::{env, fs, path::PathBuf, process, thread};

use rustix::process::{Signal, getpid, kill_process};

/// Suspends this process if a test has armed the failpoint.
pub(crate) fn reach(place: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Some(folder) = env::var_os("PGCAPTURE_FAILPOINTS").map(PathBuf::from) else {
        return;
    };
    let taken = fs::rename(folder.join(place), folder.join(process::id().to_string()));
    if taken.is_err() {
        return;
    }
    if let Err(error) = kill_process(getpid(), Signal::STOP) {
        tracing::error!(%error, place, "cannot stop at a failpoint");
    }
    // Linux gives the signal to the main thread. Until that thread is scheduled, this one would run past the failpoint.
    while is_stop_pending() {
        thread::yield_now();
    }
}

/// Always false on a system without `/proc`.
fn is_stop_pending() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let pending = status.lines().find_map(|it| it.strip_prefix("ShdPnd:"));
    let pending = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    pending.is_some_and(|mask| mask & (1 << (Signal::STOP.as_raw() - 1)) != 0)
}
