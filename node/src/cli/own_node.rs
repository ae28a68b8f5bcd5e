//! The embedded node of a Go-compatible command.
//!
//! The Go implementation stores nothing on disk, but a node needs a data directory. Each of these
//! commands therefore gets its own directory by default. Listeners that are not meant for its
//! clients bind to a free loopback port.

use std::{env, path::PathBuf};

use clap::Args;
use pgcapture_cli::{Failure, show::output};
use pgcapture_config::config::{Config, FlagSetting};
use pgcapture_server::app;

use super::{config::FileArgs, start::NodeFlags};

/// Node options accepted in addition to the Go implementation's flags.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct OwnNode {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    node: NodeFlags,
    /// Accepted for compatibility and ignored; there is no profiler.
    #[arg(long = "ProfilerListenAddr", value_name = "ADDRESS", hide = true)]
    profiler: Option<String>,
}

impl OwnNode {
    /// Loads the configuration. `name` distinguishes the data directories of different commands.
    /// `more` holds the settings from the command's other flags.
    pub(super) fn config(&self, name: &str, more: Vec<FlagSetting>) -> Result<Config, Failure> {
        if self.profiler.is_some() {
            warn_ignored("--ProfilerListenAddr", "there is no profiler");
        }
        let mut flags = more;
        flags.extend(self.node.settings());
        let config = self.files.load_over(&defaults(name), &flags)?;
        if let Err(error) = app::reject_insecure_listener(&config, self.node.insecure) {
            output::stderr(&format!("{error}\n"));
            return Err(Failure::silent(1));
        }
        Ok(config)
    }
}

/// Returns the first directory that systemd's `StateDirectory=` has created for the unit.
pub(super) fn state_directory() -> Option<PathBuf> {
    let all = env::var("STATE_DIRECTORY").ok()?;
    all.split(':')
        .next()
        .filter(|it| !it.is_empty())
        .map(PathBuf::from)
}

/// Returns the defaults for these commands.
fn defaults(name: &str) -> [FlagSetting; 3] {
    let folder = state_directory().unwrap_or_else(|| PathBuf::from("pgcapture-data"));
    let data_dir = folder.join(name).display().to_string();
    let anywhere = "127.0.0.1:0".to_owned();
    [
        ("node.data_dir", data_dir),
        ("node.listen", anywhere.clone()),
        ("node.metrics", anywhere),
    ]
    .map(|(key, value)| ("default".to_owned(), key.to_owned(), value))
}

/// Warns that a flag of the Go implementation has no effect, and why.
pub(super) fn warn_ignored(flag: &str, why: &str) {
    output::stderr(&format!("warning: {flag} has no effect: {why}\n"));
}
