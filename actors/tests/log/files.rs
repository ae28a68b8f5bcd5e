//! The directory of an embedded log, and a process that writes to it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use pgcapture_actors::log::embedded::EmbeddedLogOptions;

use crate::support::process::test_alone;

/// Names the directory to a process that [`start_writer`] has started.
pub(crate) const DIRECTORY: &str = "PGCAPTURE_TEST_LOG_DIRECTORY";

/// Segments that some dozen transactions fill.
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

/// Starts the test `writer_that_is_killed` of a module; what it prints can be read.
pub(crate) fn start_writer(module: &str, directory: &Path) -> Child {
    let mut writer = test_alone(module, "writer_that_is_killed");
    writer.arg("--ignored");
    writer.env(DIRECTORY, directory).stderr(Stdio::null());
    writer.stdout(Stdio::piped()).spawn().unwrap()
}
