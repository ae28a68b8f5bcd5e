//! `pgcapture consumer ls|show|seek|rm`: subscriptions and their committed positions.

use clap::{Args, Subcommand};
use pgcapture_api::{consumer::ConsumerView, stream::position_text};
use pgcapture_proto::admin::v1::{
    GetConsumerRequest, ListConsumersRequest, RemoveConsumerRequest, SeekConsumerRequest,
};

use crate::{
    Failure, Global, connect,
    show::output,
    watch::{self, WatchArgs},
};

/// Manage consumers and their committed positions.
#[derive(Debug, Subcommand)]
pub enum ConsumerCommand {
    /// List consumers.
    ///
    /// The sessions of one consumer share its changes: each change is delivered to only one
    /// session. STREAM/NAME is a separate named consumer. STREAM alone is one consumer shared by
    /// every client that opens it that way, so two such programs each receive only part of the
    /// changes.
    Ls(ListArgs),
    /// Show one consumer.
    Show(ShowArgs),
    /// Move a consumer to another position, which makes its sessions reconnect (requires --yes).
    Seek(SeekArgs),
    /// Remove a consumer and its committed position (requires --yes).
    Rm(RemoveArgs),
}

/// Arguments of `consumer ls`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only the consumers of this stream.
    #[arg(long)]
    stream: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `consumer show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// Consumer, as STREAM or STREAM/CONSUMER.
    uri: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `consumer seek`.
#[derive(Args, Debug)]
pub struct SeekArgs {
    /// Consumer, as STREAM or STREAM/CONSUMER.
    uri: String,
    /// Target position: earliest, latest, an LSN, a time such as 2026-01-31T08:00:00Z, or a
    /// relative time such as -10m. A checkpoint such as '16/B374D848|1f' continues after that change.
    #[arg(long, allow_hyphen_values = true)]
    to: String,
    /// Show what would happen without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Confirm the move.
    #[arg(long)]
    yes: bool,
}

/// Arguments of `consumer rm`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Consumer, as STREAM or STREAM/CONSUMER.
    uri: String,
    /// Confirm the removal.
    #[arg(long)]
    yes: bool,
}

/// Runs a `consumer` subcommand.
pub async fn run(global: &Global, command: ConsumerCommand) -> Result<(), Failure> {
    match command {
        ConsumerCommand::Ls(args) => list(global, args).await,
        ConsumerCommand::Show(args) => show(global, args).await,
        ConsumerCommand::Seek(args) => seek(global, args).await,
        ConsumerCommand::Rm(args) => remove(global, args).await,
    }
}

async fn list(global: &Global, args: ListArgs) -> Result<(), Failure> {
    let client = connect::admin(global).await?;
    watch::show(global, args.watch, false, async || {
        let stream = args.stream.clone().unwrap_or_default();
        let request = ListConsumersRequest {
            stream,
            ..ListConsumersRequest::default()
        };
        let response = client.clone().list_consumers(request).await?.into_inner();
        output::report_unreachable(
            global,
            &response.unreachable,
            "consumers on unreachable nodes are missing or out of date",
        );
        let consumers = response.consumers.into_iter();
        Ok(consumers.map(ConsumerView::from).collect())
    })
    .await
}

async fn show(global: &Global, args: ShowArgs) -> Result<(), Failure> {
    let client = connect::admin(global).await?;
    watch::show(global, args.watch, true, async || {
        let uri = args.uri.clone();
        let mut client = client.clone();
        let consumer = client.get_consumer(GetConsumerRequest { uri }).await?;
        Ok(vec![ConsumerView::from(consumer.into_inner())])
    })
    .await
}

async fn seek(global: &Global, args: SeekArgs) -> Result<(), Failure> {
    let mut client = connect::admin(global).await?;
    let request = SeekConsumerRequest {
        uri: args.uri.clone(),
        to: args.to.clone(),
        dry_run: args.dry_run || !args.yes,
    };
    let response = client.seek_consumer(request).await?.into_inner();
    let (uri, before) = (&args.uri, response.before.map(position_text));
    let plan = match &before {
        Some(before) => format!("{uri} would move from {before} to {}", args.to),
        None => format!("{uri} does not exist and would be created at {}", args.to),
    };
    if args.dry_run {
        return Ok(output::data(&format!("{plan}\n"))?);
    }
    if !args.yes {
        return Err(Failure::needs_yes(&plan));
    }
    let after = response
        .after
        .map_or_else(|| args.to.clone(), position_text);
    let done = match before {
        Some(before) => format!("{uri} moved from {before} to {after}\n"),
        None => format!("{uri} was created at {after}\n"),
    };
    Ok(output::data(&done)?)
}

async fn remove(global: &Global, args: RemoveArgs) -> Result<(), Failure> {
    let mut client = connect::admin(global).await?;
    let request = RemoveConsumerRequest {
        uri: args.uri.clone(),
        dry_run: !args.yes,
    };
    let response = client.remove_consumer(request).await?.into_inner();
    let low_watermark = response
        .floor
        .map_or_else(|| "nothing".to_owned(), position_text);
    if !args.yes {
        return Err(Failure::needs_yes(&format!(
            "{} (acknowledged up to {low_watermark}) would be removed",
            args.uri
        )));
    }
    Ok(output::data(&format!(
        "{} removed (was at {low_watermark})\n",
        args.uri
    ))?)
}
