//! The entry point for programs that embed a node, and the runtime that every node needs.

use std::{process::ExitCode, sync::Arc};

use anyhow::Context as _;
use clap::Parser;
use pgcapture_cli::Global;
use pgcapture_config::process;
use pgcapture_server::{app::Options, resolver::SourceResolver};

use super::start::{self, StartArgs};

/// Run a pgcapture node with this program's resolver.
#[derive(Debug, Parser)]
struct Embedded {
    #[command(flatten)]
    start: StartArgs,
    // Declared last, because its help heading also applies to the options that follow it.
    #[command(flatten)]
    global: Global,
}

/// Runs a node with a resolver until SIGTERM or SIGINT.
///
/// The process accepts the arguments of `pgcapture start` and reports errors as that command does.
/// Call this from `main`, outside any async runtime.
///
/// # Errors
///
/// Fails if the runtime cannot be built.
pub fn run_node(resolver: impl SourceResolver + 'static) -> anyhow::Result<ExitCode> {
    if pgcapture_actors::crypto::provider()
        .install_default()
        .is_err()
    {
        tracing::debug!("the program has installed its own TLS provider");
    }
    let Embedded { global, start } = Embedded::parse();
    process::raise_open_files();
    let options = Options {
        resolver: Some(Arc::new(resolver)),
        ..Options::default()
    };
    block_on_node(async {
        match start::run(&global, start, options).await {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => failure.report(&global),
        }
    })
}

/// Runs a future under an actix `System` on a multi-thread tokio runtime. Actors run on the calling
/// thread and everything else on the worker threads.
///
/// # Errors
///
/// Fails if the runtime cannot be built.
pub fn block_on_node(work: impl Future<Output = ExitCode>) -> anyhow::Result<ExitCode> {
    // Built here, because the closure below cannot report an error.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_start(pgcapture_heap::register_thread)
        .build()
        .context("build the runtime")?;
    let system = actix_rt::System::with_tokio_rt(move || runtime);
    Ok(system.block_on(work))
}
