//! The command line: `pgcapture <noun> <verb>`.
//!
//! Data goes to stdout, talk to stderr. Commands that ask a node speak `pgcapture.admin.v1` and
//! `pgcapture`; only `start` and `dev` run one. Every failure ends with a next step and an exit code
//! of the table in [`pgcapture_commands::failure`].

mod bench;
mod cluster;
mod completion;
mod config;
mod dev;
mod embedded;
mod old_roles;
mod orders;
mod own_node;
mod pg2pulsar;
mod pulsar2pg;
mod reference;
mod start;
mod version;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use futures_util::future::LocalBoxFuture;
use pgcapture_commands::{
    Global,
    ask::{self, AskCommand},
    cert, configure, explain,
};
use pgcapture_services::app::Options;
use pgcapture_settings::process;

pub use self::embedded::{block_on_node, run_node};

/// Change data capture for PostgreSQL: committed rows, in order, over gRPC.
#[derive(Debug, Parser)]
#[command(name = "pgcapture", version = pgcapture_settings::version::with_commit(), propagate_version = true)]
#[command(
    after_help = "Start here:  pgcapture dev --load orders:500/s   then   pgcapture tail orders"
)]
pub struct Cli {
    /// What every command takes.
    #[command(flatten)]
    pub global: Global,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a throw-away PostgreSQL, a node and a sample shop; everything is gone on exit.
    Dev(dev::DevArgs),
    /// Run a node.
    Start(start::StartArgs),
    /// Capture a database into a topic of Apache Pulsar, as the Go program does.
    #[command(name = "pg2pulsar", args_override_self = true)]
    Pg2Pulsar(pg2pulsar::Pg2PulsarArgs),
    /// Apply a topic of Apache Pulsar to a database, as the Go program does.
    #[command(name = "pulsar2pg", args_override_self = true)]
    Pulsar2Pg(pulsar2pg::Pulsar2PgArgs),
    /// Run a node that takes its work from `configure`, as the agent of the Go program does.
    #[command(args_override_self = true)]
    Agent(old_roles::AgentArgs),
    /// Run a node for schedulers of dumps that know the controller of the Go program.
    #[command(args_override_self = true)]
    Controller(old_roles::ControllerArgs),
    /// Run a node for consumers that know the gateway of the Go program.
    #[command(args_override_self = true)]
    Gateway(old_roles::GatewayArgs),
    /// Say to an agent what it shall do, every five seconds, as the Go program does.
    #[command(args_override_self = true)]
    Configure(configure::ConfigureArgs),
    /// Print the version, as the Go program does.
    Version,
    /// What is asked of a node that runs.
    #[command(flatten)]
    Ask(AskCommand),
    /// The nodes: who leads, who lives, who owns what.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Certificates for TLS between nodes and clients.
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Measure this machine beside PostgreSQL's own tools.
    Bench(bench::BenchArgs),
    /// Check and show the configuration.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Print the completion script of a shell.
    Completion(completion::CompletionArgs),
    /// Explain an error code.
    Explain(explain::ExplainArgs),
}

impl Command {
    /// Tells whether the command needs the runtime of a node: it runs one, or reads a log as one.
    #[must_use]
    pub const fn runs_node(&self) -> bool {
        match self {
            Self::Start(_)
            | Self::Pg2Pulsar(_)
            | Self::Pulsar2Pg(_)
            | Self::Agent(_)
            | Self::Controller(_)
            | Self::Gateway(_) => true,
            Self::Dev(args) => args.command.is_none(),
            Self::Bench(args) => args.runs_node(),
            Self::Ask(_)
            | Self::Cluster(_)
            | Self::Cert(_)
            | Self::Config(_)
            | Self::Configure(_)
            | Self::Version
            | Self::Completion(_)
            | Self::Explain(_) => false,
        }
    }

    /// Tells whether the command asks a node that runs already, whichever of a cluster.
    const fn asks_a_node(&self) -> bool {
        matches!(self, Self::Ask(_) | Self::Cluster(_))
    }
}

/// Runs a command and returns its exit code; errors are printed here.
#[must_use]
pub fn run(cli: Cli) -> LocalBoxFuture<'static, ExitCode> {
    // Boxed, the commands are compiled with this crate, beside the others, and not once more after all of them.
    Box::pin(run_command(cli))
}

async fn run_command(cli: Cli) -> ExitCode {
    let mut global = cli.global;
    if cli.command.runs_node() {
        process::raise_open_files();
    }
    if cli.command.asks_a_node()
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
        Command::Ask(command) => ask::run(&global, command).await,
        Command::Cluster(command) => cluster::run(&global, command).await,
        Command::Cert(command) => cert::run(&global, command),
        Command::Bench(args) => bench::run(&global, args).await,
        Command::Config(command) => config::run(&global, command),
        Command::Completion(args) => completion::run(&args, Cli::command()),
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
