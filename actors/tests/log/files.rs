//! Helpers for an embedded log's directory and for a child process that writes to it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use pgcapture_actors::log::embedded::EmbeddedLogOptions;

use crate::support::process::test_alone;

/// Environment variable that passes the directory to a process started by [`start_writer`].
pub(crate) const DIRECTORY: &str = "PGCAPTURE_TEST_LOG_DIRECTORY";

/// Options with segments that fill after a few dozen transactions.
pub(crate) fn small_segments() -> EmbeddedLogOptions {
    EmbeddedLogOptions {
        segment_bytes: 64 << 10,
        ..EmbeddedLogOptions::default()
    }
}

/// The segments in a directory, oldest first.
pub(crate) fn segments(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|end| end == "segment"));
    files.sort();
    files
}

/// Runs the module's `writer_that_is_killed` test in a child process with piped stdout.
pub(crate) fn start_writer(module: &str, directory: &Path) -> Child {
    let mut writer = test_alone(module, "writer_that_is_killed");
    writer.arg("--ignored");
    writer.env(DIRECTORY, directory).stderr(Stdio::null());
    writer.stdout(Stdio::piped()).spawn().unwrap()
}
