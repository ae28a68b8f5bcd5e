//! `pgcapture dump start|ls|show|watch|pause|resume|cancel|retry`: on-demand dumps (backfills) of
//! tables.

mod follow;
mod start;

use clap::{Args, Subcommand};
use pgcapture_api::dump::DumpView;
use pgcapture_proto::admin::v1::{
    CancelDumpRequest, GetDumpRequest, ListDumpsRequest, PauseDumpRequest, ResumeDumpRequest,
    RetryDumpRequest,
};

use crate::{
    Failure, Global, connect,
    show::{
        dump::{ListedDump, done_text},
        output,
    },
    watch::{self, WatchArgs},
};

/// Manage dumps (backfills).
#[derive(Debug, Subcommand)]
pub enum DumpCommand {
    /// Start a dump of tables into a consumer's stream, and show its progress.
    Start(start::StartArgs),
    /// List dumps, newest first.
    Ls(ListArgs),
    /// Show one dump and its tables.
    Show(ShowArgs),
    /// Show a dump's progress until it ends (Ctrl-C leaves the dump running).
    Watch(IdArgs),
    /// Pause a dump: running ranges finish, and no new ranges start.
    Pause(IdArgs),
    /// Resume a paused dump.
    Resume(IdArgs),
    /// Cancel a dump permanently, without undoing rows already delivered (requires --yes).
    Cancel(CancelArgs),
    /// Retry the failed parts of a dump, without repeating the finished parts.
    Retry(IdArgs),
}

/// Arguments of `dump ls`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only the dumps of this stream.
    #[arg(long)]
    stream: Option<String>,
    /// List only dumps that have not ended.
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `dump show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// Dump id, such as d-41.
    id: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of the subcommands that take only a dump id.
#[derive(Args, Debug)]
pub struct IdArgs {
    /// Dump id, such as d-41.
    id: String,
}

/// Arguments of `dump cancel`.
#[derive(Args, Debug)]
pub struct CancelArgs {
    /// Dump id, such as d-41.
    id: String,
    /// Confirm the cancellation.
    #[arg(long)]
    yes: bool,
}

/// Runs a `dump` subcommand.
pub async fn run(global: &Global, command: DumpCommand) -> Result<(), Failure> {
    match command {
        DumpCommand::Start(args) => start::run(global, args).await,
        DumpCommand::Ls(args) => list(global, args).await,
        DumpCommand::Show(args) => show(global, args).await,
        DumpCommand::Watch(args) => follow::run(global, &args.id).await,
        DumpCommand::Pause(IdArgs { id }) => {
            let paused = connect::dumps(global)
                .await?
                .pause_dump(PauseDumpRequest { id })
                .await?;
            Ok(output::one(global, &DumpView::from(paused.into_inner()))?)
        }
        DumpCommand::Resume(IdArgs { id }) => {
            let request = ResumeDumpRequest { id };
            let resumed = connect::dumps(global).await?.resume_dump(request).await?;
            Ok(output::one(global, &DumpView::from(resumed.into_inner()))?)
        }
        DumpCommand::Cancel(args) => cancel(global, args).await,
        DumpCommand::Retry(IdArgs { id }) => {
            let retried = connect::dumps(global)
                .await?
                .retry_dump(RetryDumpRequest { id })
                .await?;
            Ok(output::one(global, &DumpView::from(retried.into_inner()))?)
        }
    }
}

async fn list(global: &Global, args: ListArgs) -> Result<(), Failure> {
    let client = connect::dumps(global).await?;
    watch::show(global, args.watch, false, async || {
        let request = ListDumpsRequest {
            stream: args.stream.clone().unwrap_or_default(),
            uri: String::new(),
            only_open: args.open,
        };
        let response = client.clone().list_dumps(request).await?;
        let dumps = response.into_inner().dumps.into_iter();
        let views = dumps.map(|dump| ListedDump(DumpView::from(dump)));
        Ok(views.collect())
    })
    .await
}

async fn show(global: &Global, args: ShowArgs) -> Result<(), Failure> {
    let client = connect::dumps(global).await?;
    watch::show(global, args.watch, true, async || {
        let id = args.id.clone();
        let response = client.clone().get_dump(GetDumpRequest { id }).await?;
        Ok(vec![DumpView::from(response.into_inner())])
    })
    .await
}

async fn cancel(global: &Global, args: CancelArgs) -> Result<(), Failure> {
    let mut client = connect::dumps(global).await?;
    let id = args.id;
    if !args.yes {
        let request = GetDumpRequest { id: id.clone() };
        let dump = client.get_dump(request).await?.into_inner();
        let view = DumpView::from(dump);
        let plan = format!("dump {id} is {} ({})", view.state, done_text(&view));
        return Err(Failure::needs_yes(&plan));
    }
    let cancelled = client.cancel_dump(CancelDumpRequest { id }).await?;
    Ok(output::one(
        global,
        &DumpView::from(cancelled.into_inner()),
    )?)
}
