//! `pgcapture version`: prints the version in the Go implementation's format, for existing scripts.
//! Interactive users have `--version`.

use pgcapture_cli::{Failure, show::output};
use pgcapture_config::version;

/// Prints the version and commit with no trailing newline.
pub(super) fn print() -> Result<(), Failure> {
    let line = format!("version: {}", version::with_commit());
    Ok(output::data(&line)?)
}
