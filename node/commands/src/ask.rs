//! The commands that ask a running node, as one: whatever runs them sees one future.

use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

use crate::{Failure, Global, consumer, dump, replica, slot, source, stream, tail, upgrade};

/// Commands that ask a node, whichever of a cluster.
#[derive(Debug, Subcommand)]
pub enum AskCommand {
    /// Captured databases.
    #[command(subcommand)]
    Source(source::SourceCommand),
    /// Replication slots: position, lag, kept WAL.
    #[command(subcommand)]
    Slot(slot::SlotCommand),
    /// Streams: what the logs hold.
    #[command(subcommand)]
    Stream(stream::StreamCommand),
    /// Show the changes of a stream; read only, disturbs no consumer.
    Tail(tail::TailArgs),
    /// Consumers and their positions.
    #[command(subcommand)]
    Consumer(consumer::ConsumerCommand),
    /// Existing rows on demand, delivered to a consumer between its changes.
    #[command(subcommand)]
    Dump(dump::DumpCommand),
    /// Databases that follow a source, and servers that existing rows are read from.
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
    /// Move a source to another major version of PostgreSQL or another host, and back.
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
}

/// Runs one of them. Boxed, so that the commands are compiled in this crate and not in the one that awaits them.
pub fn run(global: &Global, command: AskCommand) -> LocalBoxFuture<'_, Result<(), Failure>> {
    match command {
        AskCommand::Source(command) => Box::pin(source::run(global, command)),
        AskCommand::Slot(command) => Box::pin(slot::run(global, command)),
        AskCommand::Stream(command) => Box::pin(stream::run(global, command)),
        AskCommand::Tail(args) => Box::pin(tail::run(global, args)),
        AskCommand::Consumer(command) => Box::pin(consumer::run(global, command)),
        AskCommand::Dump(command) => Box::pin(dump::run(global, command)),
        AskCommand::Replica(command) => Box::pin(replica::run(global, command)),
        AskCommand::Upgrade(command) => Box::pin(upgrade::run(global, command)),
    }
}
