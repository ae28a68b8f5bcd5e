//! Global flags that every command accepts.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use pgcapture_config::{telemetry, units::Span};

/// Flags that every command accepts.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = Global::HEADING)]
pub struct Global {
    /// Node to connect to, as host:port, http://… or https://…; a comma-separated list is tried in
    /// order.
    #[arg(
        long,
        global = true,
        env = "PGCAPTURE_ENDPOINT",
        default_value = "127.0.0.1:7700"
    )]
    pub endpoint: String,
    /// File that contains the API token.
    #[arg(long, global = true, env = "PGCAPTURE_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// CA certificate (PEM) for verifying the node; enables TLS.
    #[arg(long, global = true, env = "PGCAPTURE_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Client certificate (PEM) to present to the node.
    #[arg(
        long,
        global = true,
        env = "PGCAPTURE_CERT",
        value_name = "FILE",
        requires = "key"
    )]
    pub cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(
        long,
        global = true,
        env = "PGCAPTURE_KEY",
        value_name = "FILE",
        requires = "cert"
    )]
    pub key: Option<PathBuf>,
    /// Time to wait for the node before giving up.
    #[arg(
        long,
        global = true,
        env = "PGCAPTURE_TIMEOUT",
        default_value = "30s",
        value_name = "TIME"
    )]
    pub timeout: Span,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    pub output: Format,
    /// Print only data and errors.
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Log in more detail; pass twice for the most detail. Only start, dev and bench write logs;
    /// PGCAPTURE_LOG=debug includes libraries.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// Disable colours; setting NO_COLOR has the same effect.
    #[arg(long, global = true)]
    pub no_color: bool,
}

impl Global {
    /// The heading of these flags in `--help`.
    pub const HEADING: &str = "Global options";

    /// Initializes logging from the flags. `default` is the level without `-v`.
    pub fn start_telemetry(&self, default: &str) {
        let filter = match self.verbose {
            0 if self.quiet => "error",
            0 => default,
            1 => "debug",
            _ => "trace",
        };
        telemetry::start(
            filter,
            self.no_color || std::env::var_os("NO_COLOR").is_some(),
        );
    }
}

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned, human-readable columns.
    Table,
    /// A table with additional columns.
    Wide,
    /// One JSON value: an array for a list, an object for a single item.
    Json,
    /// One JSON object per line.
    Ndjson,
    /// YAML.
    Yaml,
    /// NAME=value lines for a shell.
    Env,
}

impl Format {
    /// Returns whether the format is human-readable rather than machine-readable.
    #[must_use]
    pub const fn is_human_readable(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }
}
