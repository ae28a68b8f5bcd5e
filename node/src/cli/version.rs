//! `pgcapture version`: what the Go program prints, for scripts that read it. People have `--version`.

use pgcapture_commands::{Failure, show::output};
use pgcapture_settings::version;

/// Prints version and commit, without an end of line.
pub(super) fn print() -> Result<(), Failure> {
    let line = format!("version: {}", version::with_commit());
    Ok(output::data(&line)?)
}
