//! Finds and runs `pg_dump` and `pg_restore` of a suitable major version.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use pgcapture_engine::codes::initial_copy as codes;
use tokio::process::Command;

use super::CopyError;
use super::bin_dirs::{client_bin_dirs, library_path};

/// Maximum bytes of a program's output to include in an error.
const OUTPUT_BYTES_MAX: usize = 2_000;

/// The programs of one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Programs {
    directory: PathBuf,
    major: u32,
}

impl Programs {
    /// Finds the oldest programs that can dump a server of this version. The newer the programs,
    /// the more syntax they emit that an older replica does not understand.
    ///
    /// # Errors
    ///
    /// [`CopyError::Check`], which lists the versions that were found.
    pub async fn find(server_version: u32) -> Result<Self, CopyError> {
        let wanted = server_version / 10_000;
        let mut found = Vec::new();
        for directory in client_bin_dirs() {
            if let Some(major) = major(&directory).await {
                found.push(Self { directory, major });
                if major == wanted {
                    break;
                }
            }
        }
        let fitting = found.iter().filter(|programs| programs.major >= wanted);
        // Ties go to the first match, because the directories are in order of preference.
        if let Some(programs) = fitting.min_by_key(|programs| programs.major) {
            return Ok(programs.clone());
        }
        let others = found.iter().map(|programs| {
            let Self { directory, major } = programs;
            format!("{major} in {}", directory.display())
        });
        let others: Vec<_> = others.collect();
        let others = if others.is_empty() {
            "none was found".to_owned()
        } else {
            format!("found only {}", others.join(", "))
        };
        Err(CopyError::check(
            &codes::NO_TOOLS,
            format!(
                "the source is PostgreSQL {wanted} and needs pg_dump of that version or newer; {others}"
            ),
        ))
    }

    #[must_use]
    pub const fn major(&self) -> u32 {
        self.major
    }

    /// Returns a command whose process is killed if its future is dropped.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.directory.join(program));
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
            .env("LC_ALL", "C")
            .env("PGAPPNAME", super::session::APPLICATION_NAME);
        // Environment variables meant for other connections must not affect this one. Its
        // connection string is complete.
        for name in ["PGOPTIONS", "PGSERVICE", "PGSERVICEFILE", "PGPASSWORD"] {
            command.env_remove(name);
        }
        if let Some(path) = library_path(&self.directory) {
            command.env("LD_LIBRARY_PATH", path);
        }
        command
    }
}

/// Returns the major version of a directory that contains both `pg_dump` and `pg_restore`.
async fn major(directory: &Path) -> Option<u32> {
    if !directory.join("pg_restore").is_file() {
        return None;
    }
    let program = directory.join("pg_dump");
    if !program.is_file() {
        return None;
    }
    let mut command = Command::new(program);
    command
        .arg("--version")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    if let Some(path) = library_path(directory) {
        command.env("LD_LIBRARY_PATH", path);
    }
    let output = command.output().await.ok()?;
    version(&String::from_utf8_lossy(&output.stdout))
}

/// Parses the major version from `pg_dump (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)`.
fn version(text: &str) -> Option<u32> {
    let (_, version) = text.split_once("(PostgreSQL) ")?;
    let end = version.find(|c: char| !c.is_ascii_digit());
    version.get(..end.unwrap_or(version.len()))?.parse().ok()
}

/// Runs a program to completion and returns its standard output.
pub(super) async fn run(name: &'static str, mut command: Command) -> Result<String, CopyError> {
    let output = command.output().await;
    let output = output.map_err(|error| {
        CopyError::check(&codes::NO_TOOLS, format!("cannot run {name}: {error}"))
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(CopyError::Program {
        program: name,
        output: abridged(String::from_utf8_lossy(&output.stderr).trim()),
    })
}

/// Omits the middle of a long output. The cause comes first, and can be followed by a long statement.
fn abridged(text: &str) -> String {
    let head = text.floor_char_boundary(OUTPUT_BYTES_MAX / 2);
    let tail = text.ceil_char_boundary(text.len().saturating_sub(OUTPUT_BYTES_MAX / 2));
    match text
        .get(..head)
        .zip(text.get(tail..))
        .filter(|_| head < tail)
    {
        Some((head, tail)) => format!("{head} … {tail}"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_output_keeps_its_start_and_its_end() {
        assert_eq!(abridged("short"), "short");
        let text = abridged(&format!("cause {} end", "é".repeat(OUTPUT_BYTES_MAX)));
        assert!(
            text.starts_with("cause") && text.ends_with("end") && text.len() < OUTPUT_BYTES_MAX + 9
        );
    }

    #[test]
    fn the_major_version_is_parsed_from_any_version_string() {
        for (text, major) in [
            (
                "pg_dump (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n",
                Some(15),
            ),
            ("pg_dump (PostgreSQL) 19beta1\n", Some(19)),
            ("pg_dump (PostgreSQL) 18\n", Some(18)),
            ("something else", None),
        ] {
            assert_eq!(version(text), major, "{text}");
        }
    }
}
