//! `pgcapture replica …`: manages dump sources and logical replicas.

mod add;
pub(crate) mod follow;
mod repair;
mod verify;

use clap::{Args, Subcommand};
use pgcapture_api::replica::ReplicaView;
use pgcapture_proto::admin::v1::{
    GetReplicaRequest, ListReplicasRequest, PauseReplicaRequest, RemoveReplicaRequest,
    ResumeReplicaRequest,
};

pub(crate) use self::add::FOLLOWER;
use crate::{
    Failure, Global, connect,
    removal::{self, ConfirmArgs},
    show::output,
    watch::{self, WatchArgs},
};

/// Commands that manage replicas.
#[derive(Debug, Subcommand)]
pub enum ReplicaCommand {
    /// Check and add a dump source, or create a logical replica with --follow.
    ///
    /// A dump source is a standby, a logical replica or the source itself. With --follow, pgcapture
    /// copies the source to an empty database and keeps that database up to date.
    Add(add::AddArgs),
    /// List replicas.
    Ls(ListArgs),
    /// Show one replica.
    Show(ShowArgs),
    /// Pause applying changes to a logical replica; the change log retains the pending changes.
    Pause(NameArgs),
    /// Resume applying changes to a paused or halted logical replica.
    Resume(NameArgs),
    /// Skip the statement or change that halted a replica, and resume the replica.
    Skip(NameArgs),
    /// Copy tables from the source to a replica again; this also resumes a halted replica.
    Recopy(repair::RecopyArgs),
    /// Change how a replica handles conflicts, or how often its schema and rows are checked.
    Set(repair::SetArgs),
    /// Compare a logical replica with its source at one position while writes continue; exits with
    /// code 3 if they differ.
    Verify(verify::VerifyArgs),
    /// Stop dumping from a replica or applying changes to it, and leave its rows in place; requires
    /// --yes.
    Rm(RemoveArgs),
}

/// Arguments of `replica ls`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only the replicas of this source.
    #[arg(long)]
    source: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `replica show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// Name of the replica.
    name: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of the commands that take only a replica name.
#[derive(Args, Debug)]
pub struct NameArgs {
    /// Name of the replica.
    name: String,
}

/// Arguments of `replica rm`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Name of the replica.
    name: String,
    #[command(flatten)]
    consent: ConfirmArgs,
}

/// Runs a `replica` subcommand.
pub async fn run(global: &Global, command: ReplicaCommand) -> Result<(), Failure> {
    match command {
        ReplicaCommand::Add(args) => add::run(global, args).await,
        ReplicaCommand::Ls(args) => list(global, args).await,
        ReplicaCommand::Show(args) => show(global, args).await,
        ReplicaCommand::Pause(NameArgs { name }) => {
            let mut client = connect::replicas(global).await?;
            let paused = client.pause_replica(PauseReplicaRequest { name }).await?;
            Ok(output::one(
                global,
                &ReplicaView::from(paused.into_inner()),
            )?)
        }
        ReplicaCommand::Resume(NameArgs { name }) => {
            let mut client = connect::replicas(global).await?;
            let resumed = client.resume_replica(ResumeReplicaRequest { name }).await?;
            Ok(output::one(
                global,
                &ReplicaView::from(resumed.into_inner()),
            )?)
        }
        ReplicaCommand::Skip(NameArgs { name }) => repair::skip(global, name).await,
        ReplicaCommand::Recopy(args) => repair::recopy(global, args).await,
        ReplicaCommand::Set(args) => repair::set(global, args).await,
        ReplicaCommand::Verify(args) => verify::run(global, args).await,
        ReplicaCommand::Rm(args) => remove(global, args).await,
    }
}

async fn list(global: &Global, args: ListArgs) -> Result<(), Failure> {
    let client = connect::replicas(global).await?;
    watch::show(global, args.watch, false, async || {
        let source = args.source.clone().unwrap_or_default();
        let request = ListReplicasRequest { source };
        let response = client.clone().list_replicas(request).await?;
        let replicas = response.into_inner().replicas.into_iter();
        Ok(replicas.map(ReplicaView::from).collect())
    })
    .await
}

async fn show(global: &Global, args: ShowArgs) -> Result<(), Failure> {
    let client = connect::replicas(global).await?;
    watch::show(global, args.watch, true, async || {
        let name = args.name.clone();
        let request = GetReplicaRequest { name };
        let response = client.clone().get_replica(request).await?;
        Ok(vec![ReplicaView::from(response.into_inner())])
    })
    .await
}

async fn remove(global: &Global, args: RemoveArgs) -> Result<(), Failure> {
    let client = connect::replicas(global).await?;
    let what = format!("replica \"{}\"", args.name);
    removal::run(&what, args.consent, async |dry_run| {
        let name = args.name.clone();
        let request = RemoveReplicaRequest { name, dry_run };
        let response = client.clone().remove_replica(request).await?;
        Ok(response.into_inner().actions)
    })
    .await
}
