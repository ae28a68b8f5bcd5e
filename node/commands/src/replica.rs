//! `pgcapture replica …`: where existing rows are read from, and databases that follow a source.

mod add;
pub(crate) mod follow;
mod repair;
mod verify;

use clap::{Args, Subcommand};
use pgcapture_proto::admin::v1::{
    GetReplicaRequest, ListReplicasRequest, PauseReplicaRequest, RemoveReplicaRequest,
    ResumeReplicaRequest,
};

use crate::{
    Failure, Global, connect,
    removal::{self, Consent},
    show::{output, replica::ReplicaView},
    watch::{self, WatchArgs},
};

/// Commands about replicas.
#[derive(Debug, Subcommand)]
pub enum ReplicaCommand {
    /// Check a standby, a logical replica or the source itself, and read existing rows from it; with --follow, copy a source
    /// to an empty database and keep that up to date.
    Add(add::AddArgs),
    /// List replicas.
    Ls(ListArgs),
    /// Show one replica.
    Show(ShowArgs),
    /// Write no more changes to one that follows, for now; the log keeps what it lacks.
    Pause(NameArgs),
    /// Let one that follows go on, also when it had halted.
    Resume(NameArgs),
    /// Skip the one statement or change at which a replica has halted, and resume it.
    Skip(NameArgs),
    /// Copy tables of a replica again from the source; this also resumes a replica that has halted.
    Recopy(repair::RecopyArgs),
    /// Change what a replica does with conflicts.
    Set(repair::SetArgs),
    /// Compare one that follows with its source at one position, while writes go on; exit code 3 when they differ.
    Verify(verify::VerifyArgs),
    /// Read no more rows from it, write no more changes to it; its rows stay. Needs --yes.
    Rm(RemoveArgs),
}

/// Arguments of `replica ls`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// Only those of this source.
    #[arg(long)]
    source: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `replica show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// The replica.
    name: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// A replica by its name.
#[derive(Args, Debug)]
pub struct NameArgs {
    /// The replica.
    name: String,
}

/// Arguments of `replica rm`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// The replica.
    name: String,
    #[command(flatten)]
    consent: Consent,
}

/// Runs one of them.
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
        let answer = client.clone().list_replicas(request).await?;
        let replicas = answer.into_inner().replicas.into_iter();
        Ok(replicas.map(ReplicaView::from).collect())
    })
    .await
}

async fn show(global: &Global, args: ShowArgs) -> Result<(), Failure> {
    let client = connect::replicas(global).await?;
    watch::show(global, args.watch, true, async || {
        let name = args.name.clone();
        let request = GetReplicaRequest { name };
        let answer = client.clone().get_replica(request).await?;
        Ok(vec![ReplicaView::from(answer.into_inner())])
    })
    .await
}

async fn remove(global: &Global, args: RemoveArgs) -> Result<(), Failure> {
    let client = connect::replicas(global).await?;
    let what = format!("replica \"{}\"", args.name);
    removal::run(&what, args.consent, async |dry_run| {
        let name = args.name.clone();
        let request = RemoveReplicaRequest { name, dry_run };
        let answer = client.clone().remove_replica(request).await?;
        Ok(answer.into_inner().actions)
    })
    .await
}
