//! Places at which a test can stop a node, to kill it there or to wake it much later. Release builds have none.
//!
//! `PGCAPTURE_FAILPOINTS` names a folder. A file in it with the name of a place is the order for the first process that
//! comes there: it renames the file to its process id, and stops itself with SIGSTOP.

use std::{env, fs, path::PathBuf, process};

use rustix::process::{Signal, getpid, kill_process};

/// Stops this process if a test has asked for that here.
pub(crate) fn reach(place: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Some(folder) = env::var_os("PGCAPTURE_FAILPOINTS").map(PathBuf::from) else {
        return;
    };
    let taken = fs::rename(folder.join(place), folder.join(process::id().to_string()));
    if taken.is_ok()
        && let Err(error) = kill_process(getpid(), Signal::STOP)
    {
        tracing::error!(%error, place, "cannot stop at a failpoint");
    }
}
