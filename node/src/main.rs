//! The `pgcapture` binary: builds the runtime and runs one command.
//!
//! Commands that run no node use a single-threaded runtime, so that they start in milliseconds.

use std::process::ExitCode;

use anyhow::Context as _;
use pgcapture_config::version;
use pgcapture_node::cli::{self, Cli};

fn main() -> anyhow::Result<ExitCode> {
    // A build outside the Git repository can set its commit in this variable.
    version::set_commit(option_env!("PGCAPTURE_COMMIT").unwrap_or(pgcapture_commit::commit!()));
    // Two crypto providers may be linked in, so select one before its first use.
    let installed = pgcapture_actors::crypto::provider().install_default();
    debug_assert!(installed.is_ok(), "no TLS provider should be installed yet");
    let cli = Cli::parse_or_exit();
    if cli.command.runs_node() {
        // A node with a small memory limit lowers this.
        pgcapture_heap::limit_retained_blocks(pgcapture_heap::RETAINED_BLOCK_BYTES_MAX);
        return cli::block_on_node(cli::run(cli));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("build the runtime")?;
    Ok(runtime.block_on(cli::run(cli)))
}
