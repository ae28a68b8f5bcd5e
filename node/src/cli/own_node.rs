//! A node that a command of the Go program has for itself.
//!
//! That program keeps nothing on disk and needs no directory; here a node does. So each of its commands has a
//! directory of its own by default, and what is not for its clients listens on loopback, on any free port.

use std::{env, path::PathBuf};

use clap::Args;
use pgcapture_commands::{Failure, show::output};
use pgcapture_services::app;
use pgcapture_settings::config::{Config, FlagSetting};

use super::{config::FileArgs, start::NodeFlags};

/// What may be said of it beside the flags of the Go program.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct OwnNode {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    node: NodeFlags,
    /// Taken and ignored: there is no profiler.
    #[arg(long = "ProfilerListenAddr", value_name = "ADDRESS", hide = true)]
    profiler: Option<String>,
}

impl OwnNode {
    /// Reads the configuration; `name` tells the directories of several commands apart, `more` is what their other
    /// flags say.
    pub(super) fn config(&self, name: &str, more: Vec<FlagSetting>) -> Result<Config, Failure> {
        if self.profiler.is_some() {
            ignored("--ProfilerListenAddr", "there is no profiler");
        }
        let mut flags = more;
        flags.extend(self.node.settings());
        let config = self.files.load_over(&defaults(name), &flags)?;
        if let Err(error) = app::refuse_open_listener(&config, self.node.insecure) {
            output::talk(&format!("{error}\n"));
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

/// What holds when nobody says otherwise.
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

/// Says that a flag of the Go program has no effect, and why.
pub(super) fn ignored(flag: &str, why: &str) {
    output::talk(&format!("warning: {flag} has no effect: {why}\n"));
}
