//! The CLI: `pgcapture <noun> <verb>`.
//!
//! Data goes to stdout and messages to stderr. Commands that call a node use `pgcapture.admin.v1`
//! and `pgcapture`. `start`, `dev`, `pg2pulsar`, `agent`, `controller` and `gateway` run a node,
//! and `bench` and `pulsar2pg` run node components (see [`Command::runs_node`]). Every failure
//! prints a next step and exits with a code from the table in [`pgcapture_cli::failure`].

mod cluster;
mod completion;
mod config;
mod embedded;
mod help;
mod man;
mod old_roles;
mod own_node;
mod pg2pulsar;
mod pulsar2pg;
mod redact;
mod reference;
mod start;
mod version;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use futures_util::future::LocalBoxFuture;
use pgcapture_cli::{
    Global, cert, configure, explain,
    remote::{self, RemoteCommand},
};
use pgcapture_config::process;
use pgcapture_devtools::{bench, dev};
use pgcapture_server::app::Options;

pub use self::embedded::{block_on_node, run_node};

/// Change data capture for PostgreSQL: committed rows, in order, over gRPC.
#[derive(Debug, Parser)]
#[command(name = "pgcapture", version = pgcapture_config::version::with_commit(), propagate_version = true)]
#[command(
    after_help = "Start here:  pgcapture dev --load orders:500/s   then   pgcapture tail orders"
)]
pub struct Cli {
    /// Options shared by all commands.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the process's arguments. For help, the version or a usage error, prints it and exits.
    #[must_use]
    pub fn parse_or_exit() -> Self {
        Self::try_parse().unwrap_or_else(|error| {
            // clap reports a request for help as an error. The help layout copies the command tree,
            // so it is built only here and not for every command.
            let grouped = help::with_groups(Self::command()).try_get_matches();
            let args: Vec<_> = std::env::args_os().collect();
            let error = redact::sink_arguments(grouped.err().unwrap_or(error), &args);
            redact::long_arguments(error).exit()
        })
    }
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a temporary PostgreSQL server, a node and a sample shop, all removed on exit.
    Dev(dev::DevArgs),
    /// Run a node.
    Start(start::StartArgs),
    /// Capture a database into an Apache Pulsar topic (compatible with the Go implementation).
    #[command(name = "pg2pulsar", args_override_self = true)]
    Pg2Pulsar(pg2pulsar::Pg2PulsarArgs),
    /// Apply an Apache Pulsar topic to a database (compatible with the Go implementation).
    #[command(name = "pulsar2pg", args_override_self = true)]
    Pulsar2Pg(pulsar2pg::Pulsar2PgArgs),
    /// Run a node that is controlled by `configure`, like the Go implementation's agent.
    #[command(args_override_self = true)]
    Agent(old_roles::AgentArgs),
    /// Run a node for dump schedulers that expect the Go implementation's controller.
    #[command(args_override_self = true)]
    Controller(old_roles::ControllerArgs),
    /// Run a node for consumers that expect the Go implementation's gateway.
    #[command(args_override_self = true)]
    Gateway(old_roles::GatewayArgs),
    /// Send an agent its configuration every five seconds (compatible with the Go implementation).
    #[command(args_override_self = true)]
    Configure(configure::ConfigureArgs),
    /// Print the version (compatible with the Go implementation).
    Version,
    /// Commands that call a running node.
    #[command(flatten)]
    Ask(RemoteCommand),
    /// Inspect and manage the cluster: leader, node health and ownership.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Manage TLS certificates for nodes and clients.
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Benchmark this machine and compare with PostgreSQL's own tools.
    Bench(bench::BenchArgs),
    /// Check and show the configuration.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Print a shell completion script.
    Completion(completion::CompletionArgs),
    /// Write a man page for each command.
    Man(man::ManArgs),
    /// Explain an error code.
    Explain(explain::ExplainArgs),
}

impl Command {
    /// Returns whether the command needs a node's runtime, to run a node or to read a change log as
    /// a node does.
    #[must_use]
    pub const fn runs_node(&self) -> bool {
        match self {
            Self::Start(_)
            | Self::Pg2Pulsar(_)
            | Self::Pulsar2Pg(_)
            | Self::Agent(_)
            | Self::Controller(_)
            | Self::Gateway(_) => true,
            Self::Dev(args) => args.runs_node(),
            Self::Bench(args) => args.runs_node(),
            Self::Ask(_)
            | Self::Cluster(_)
            | Self::Cert(_)
            | Self::Config(_)
            | Self::Configure(_)
            | Self::Version
            | Self::Completion(_)
            | Self::Man(_)
            | Self::Explain(_) => false,
        }
    }

    /// Returns whether the command calls a running node, which may be any node of a cluster.
    const fn calls_node(&self) -> bool {
        matches!(self, Self::Ask(_) | Self::Cluster(_))
    }
}

/// Runs a command, prints any error and returns the exit code.
pub fn run(cli: Cli) -> LocalBoxFuture<'static, ExitCode> {
    // Boxing compiles the commands with this crate, in parallel with other crates, instead of again
    // at the end of the build.
    Box::pin(run_command(cli))
}

async fn run_command(cli: Cli) -> ExitCode {
    let mut global = cli.global;
    if cli.command.runs_node() {
        process::raise_open_files();
    }
    if cli.command.calls_node()
        && let Some(all) = dev::every_node(&global.endpoint).await
    {
        global.endpoint = all;
    }
    let outcome = match cli.command {
        Command::Dev(args) => Box::pin(dev::run(&global, args)).await,
        Command::Start(args) => start::run(&global, args, Options::default()).await,
        Command::Pg2Pulsar(args) => pg2pulsar::run(&global, args).await,
        Command::Pulsar2Pg(args) => pulsar2pg::run(&global, args).await,
        Command::Agent(args) => old_roles::agent(&global, args).await,
        Command::Controller(args) => old_roles::controller(&global, args).await,
        Command::Gateway(args) => old_roles::gateway(&global, args).await,
        Command::Configure(args) => configure::run(&global, args).await,
        Command::Version => version::print(),
        Command::Ask(command) => remote::run(&global, command).await,
        Command::Cluster(command) => cluster::run(&global, command).await,
        Command::Cert(command) => cert::run(&global, command),
        Command::Bench(args) => bench::run(&global, args).await,
        Command::Config(command) => config::run(&global, command),
        Command::Completion(args) => completion::run(&args, Cli::command()),
        Command::Man(args) => man::run(&global, &args, Cli::command()),
        Command::Explain(args) => match args.reference {
            Some(page) => reference::print(page, Cli::command()),
            None => explain::run(&global, &args),
        },
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(&global),
    }
}

#[cfg(test)]
mod tests;
