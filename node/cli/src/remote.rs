//! Dispatches the CLI commands that call a running node, behind a single future type.

use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

use crate::{
    Failure, Global, consumer, doctor, dump, lag, manifest, replica, sink, slot, source, stream,
    tail, upgrade,
};

/// Commands that call a running node, which can be any node of the cluster.
#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Manage sources, the databases that changes are captured from.
    #[command(subcommand)]
    Source(source::SourceCommand),
    /// Inspect and manage replication slots: position, lag and retained WAL.
    #[command(subcommand)]
    Slot(slot::SlotCommand),
    /// Inspect streams and the contents of their change logs.
    #[command(subcommand)]
    Stream(stream::StreamCommand),
    /// Print the changes of a stream (read-only; does not affect consumers).
    Tail(tail::TailArgs),
    /// Manage consumers and their committed positions.
    #[command(subcommand)]
    Consumer(consumer::ConsumerCommand),
    /// Explain how late each consumer, sink and logical replica is, and why.
    Lag(lag::LagArgs),
    /// Dump (backfill) a table's current rows to a consumer, interleaved with its changes.
    #[command(subcommand)]
    Dump(dump::DumpCommand),
    /// Manage logical replicas of a source and the servers that dumps read from.
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
    /// Manage sinks, which write changes to Kafka, ClickHouse, webhooks, files and S3.
    #[command(subcommand)]
    Sink(sink::SinkCommand),
    /// Move a source to another PostgreSQL major version or host, or roll the move back.
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Make the cluster's sources, replicas, sinks and consumers match a TOML file.
    ///
    /// Validates the whole file, prints the plan, and runs its steps. Objects that are not in the file
    /// stay unless --prune is given. An existing consumer is never moved.
    Apply(manifest::apply::ApplyArgs),
    /// Print the cluster's sources, replicas, sinks and consumers as a TOML file for `apply`.
    Export(manifest::export::ExportArgs),
    /// Check a database or a cluster and print the fixes; exit with code 3 on an error.
    Doctor(doctor::DoctorArgs),
}

/// Runs a command. The future is boxed, so that the commands are compiled in this crate and not in
/// the one that awaits them.
pub fn run(global: &Global, command: RemoteCommand) -> LocalBoxFuture<'_, Result<(), Failure>> {
    match command {
        RemoteCommand::Source(command) => Box::pin(source::run(global, command)),
        RemoteCommand::Slot(command) => Box::pin(slot::run(global, command)),
        RemoteCommand::Stream(command) => Box::pin(stream::run(global, command)),
        RemoteCommand::Tail(args) => Box::pin(tail::run(global, args)),
        RemoteCommand::Consumer(command) => Box::pin(consumer::run(global, command)),
        RemoteCommand::Lag(args) => Box::pin(lag::run(global, args)),
        RemoteCommand::Dump(command) => Box::pin(dump::run(global, command)),
        RemoteCommand::Replica(command) => Box::pin(replica::run(global, command)),
        RemoteCommand::Sink(command) => Box::pin(sink::run(global, command)),
        RemoteCommand::Doctor(args) => Box::pin(doctor::run(global, args)),
        RemoteCommand::Upgrade(command) => Box::pin(upgrade::run(global, command)),
        RemoteCommand::Apply(args) => Box::pin(manifest::apply::run(global, args)),
        RemoteCommand::Export(args) => Box::pin(manifest::export::run(global, args)),
    }
}
