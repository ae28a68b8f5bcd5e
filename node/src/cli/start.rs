//! `pgcapture start`: runs a node until SIGTERM or Ctrl-C.

mod parent;

use std::{future::pending, net::SocketAddr, path::PathBuf};

use clap::Args;
use pgcapture_cli::{Failure, Global, interrupt::Interrupt, show::output};
use pgcapture_config::{
    config::{Config, FlagSetting},
    process,
};
use pgcapture_engine::codes;
use pgcapture_server::app::{self, Node, Options};

pub(super) use self::parent::Parent;
use super::config::{FileArgs, cannot_start, check};

/// Arguments of `start`.
#[derive(Args, Debug)]
pub struct StartArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    node: NodeFlags,
    /// Validate the configuration and exit.
    #[arg(long)]
    check: bool,
    /// Exit immediately when stdin closes (used for the nodes of `dev`).
    #[arg(long, hide = true)]
    end_with_stdin: bool,
}

/// Command-line options for the node.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct NodeFlags {
    /// Allow listening on non-loopback addresses without TLS and a token.
    #[arg(long)]
    pub(super) insecure: bool,
    /// Name of the node.
    #[arg(long)]
    name: Option<String>,
    /// Directory for change logs, committed positions and cluster state.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for clients.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Listen address for metrics and health checks.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
}

impl NodeFlags {
    /// Returns the configuration keys that these flags set.
    pub(super) fn settings(&self) -> Vec<FlagSetting> {
        let address = |address: Option<SocketAddr>| address.map(|it| it.to_string());
        let data_dir = self.data_dir.as_ref();
        let flags = [
            ("--name", "node.name", self.name.clone()),
            (
                "--data-dir",
                "node.data_dir",
                data_dir.map(|path| path.display().to_string()),
            ),
            ("--listen", "node.listen", address(self.listen)),
            ("--metrics", "node.metrics", address(self.metrics)),
        ];
        let output = flags
            .into_iter()
            .filter_map(|(flag, key, value)| Some((flag.to_owned(), key.to_owned(), value?)));
        output.collect()
    }
}

pub(super) async fn run(global: &Global, args: StartArgs, options: Options) -> Result<(), Failure> {
    global.start_telemetry("info");
    let config = args.files.load(&args.node.settings())?;
    if let Err(error) = app::reject_insecure_listener(&config, args.node.insecure) {
        output::stderr(&format!("{error}\n"));
        return Err(Failure::silent(2));
    }
    if args.check {
        check(&config)?;
        if !global.quiet {
            output::stderr("the configuration is valid\n");
        }
        return Ok(());
    }
    let parent = Parent::watch(args.end_with_stdin)
        .map_err(|error| Failure::usage(format!("--end-with-stdin needs a pipe: {error}")))?;
    serve(global, &config, options, parent, async |_: &Node| {
        pending().await
    })
    .await
}

/// Runs a node until it is signalled to stop or `work` fails permanently.
pub(super) async fn serve(
    global: &Global,
    config: &Config,
    options: Options,
    mut parent: Parent,
    work: impl AsyncFnOnce(&Node) -> Failure,
) -> Result<(), Failure> {
    process::keep_files_private();
    let mut interrupt = Interrupt::listen()?;
    let started = tokio::select! {
        started = app::start_unless_stopped(config, options, Box::pin(interrupt.recv())) => started,
        () = parent.exited() => return Err(Failure::interrupted()),
    };
    let Some(node) = started.map_err(|error| cannot_start(&error))? else {
        tracing::info!("stopped before it was ready");
        return Ok(());
    };
    if !global.quiet {
        let plain = node.plain.map(|plain| format!(", plain text {plain}"));
        output::stderr(&format!(
            "node {} is ready: gRPC {}{}, metrics http://{}/metrics\n",
            config.node.name,
            node.listen,
            plain.unwrap_or_default(),
            node.metrics
        ));
    }
    let failed = tokio::select! {
        () = interrupt.recv() => None,
        // No need to drain: the data is deleted with the parent's directory.
        () = parent.exited() => return Err(Failure::interrupted()),
        // The state on disk is unknown, so nothing that a drain saves could be trusted. The next
        // start determines the state.
        reason = node.failed() => {
            return Err(Failure::new(1, &codes::node::STORE_FAILED, reason));
        }
        failure = work(&node) => Some(failure),
    };
    let is_clean = node.stop().await;
    match failed {
        Some(failure) => Err(failure),
        None if is_clean => Ok(()),
        None => {
            let unclean = &codes::node::UNCLEAN_STOP;
            Err(Failure::new(1, unclean, unclean.title))
        }
    }
}
