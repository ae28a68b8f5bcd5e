//! `pgcapture sink …`: manages sinks, which write a source's changes to other systems.
//!
//! An argument may contain a secret by mistake. Arguments are therefore validated here instead of by
//! clap, whose errors quote the value.

mod add;
pub(crate) mod calls;
mod follow;
pub mod options;
mod resync;
mod verify;

use clap::{Args, Subcommand};
use pgcapture_api::sink::SinkView;
use pgcapture_proto::admin::v1::{
    ChangeSinkRequest, PauseSinkRequest, RemoveSinkRequest, ResumeSinkRequest,
};

use self::options::{SinkName, SinkOptions};
use crate::{
    Failure, Global, connect,
    removal::{self, ConfirmArgs},
    show::{check::Checks, output},
    watch::{self, WatchArgs},
};

/// Commands that manage sinks.
#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// Check a source and a destination, and start writing the source's changes there.
    ///
    /// The destination must start with an entry of `[sinks] allow` in the configuration file of every
    /// node. Without --dump, the sink writes only new changes.
    Add(Box<add::AddArgs>),
    /// List sinks.
    Ls(ListArgs),
    /// Show one sink and its options.
    Show(ShowArgs),
    /// Check changed options, and restart the sink with them.
    Set(SetArgs),
    /// Pause a sink; the change log retains its pending changes.
    Pause(SinkName),
    /// Resume a paused or halted sink, or retry a failing one now.
    Resume(SinkName),
    /// Dump tables to the target again and remove older rows there, while changes continue.
    Resync(resync::ResyncArgs),
    /// Compare a ClickHouse target with the source at one position, and list the keys that differ.
    ///
    /// Writes continue on the source. Exits with 3 if a table differs or cannot be compared.
    Verify(verify::VerifyArgs),
    /// Remove a sink and leave its data in the target; requires --yes.
    Rm(RemoveArgs),
}

/// Arguments of `sink ls`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only the sinks of this source.
    #[arg(long)]
    source: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `sink show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    #[command(flatten)]
    sink: SinkName,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `sink set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    #[command(flatten)]
    sink: SinkName,
    /// Options to set, such as retry_for=24h; a list replaces the previous list.
    #[arg(value_name = "OPTION=VALUE", required_unless_present = "unset")]
    options: Vec<String>,
    /// Return an option to its default; may be repeated.
    #[arg(long, value_name = "OPTION")]
    unset: Vec<String>,
    /// Run the checks without changing the sink.
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `sink rm`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    #[command(flatten)]
    sink: SinkName,
    #[command(flatten)]
    consent: ConfirmArgs,
}

/// Runs a `sink` subcommand.
pub async fn run(global: &Global, command: SinkCommand) -> Result<(), Failure> {
    match command {
        SinkCommand::Add(args) => add::run(global, *args).await,
        SinkCommand::Ls(args) => list(global, args).await,
        SinkCommand::Show(args) => show(global, args).await,
        SinkCommand::Set(args) => set(global, args).await,
        SinkCommand::Pause(sink) => {
            let name = sink.validate()?;
            let mut client = connect::sinks(global).await?;
            let paused = calls::response(client.pause_sink(PauseSinkRequest { name }).await)?;
            Ok(output::one(global, &calls::view(paused.sink)?)?)
        }
        SinkCommand::Resume(sink) => {
            let name = sink.validate()?;
            let mut client = connect::sinks(global).await?;
            let resumed = calls::response(client.resume_sink(ResumeSinkRequest { name }).await)?;
            Ok(output::one(global, &calls::view(resumed.sink)?)?)
        }
        SinkCommand::Resync(args) => resync::run(global, args).await,
        SinkCommand::Verify(args) => verify::run(global, args).await,
        SinkCommand::Rm(args) => remove(global, args).await,
    }
}

async fn list(global: &Global, args: ListArgs) -> Result<(), Failure> {
    let client = connect::sinks(global).await?;
    let is_listed = |sink: &SinkView| args.source.as_ref().is_none_or(|it| *it == sink.source);
    watch::show(global, args.watch, false, async || {
        let sinks = calls::list(client.clone()).await?;
        Ok(sinks.into_iter().filter(is_listed).collect())
    })
    .await
}

async fn show(global: &Global, args: ShowArgs) -> Result<(), Failure> {
    let name = args.sink.validate()?;
    let client = connect::sinks(global).await?;
    watch::show(global, args.watch, true, async || {
        Ok(vec![calls::get(client.clone(), &name).await?])
    })
    .await
}

impl SetArgs {
    fn into_request(self) -> Result<ChangeSinkRequest, Failure> {
        let name = self.sink.validate()?;
        let mut options = SinkOptions::default();
        options.assign(&self.options)?;
        options.check_unset(&self.unset)?;
        Ok(ChangeSinkRequest {
            name,
            options: options.into_map(),
            unset: self.unset,
            dry_run: self.dry_run,
        })
    }
}

async fn set(global: &Global, args: SetArgs) -> Result<(), Failure> {
    let dry_run = args.dry_run;
    let request = args.into_request()?;
    let mut client = connect::sinks(global).await?;
    let response = calls::response(client.change_sink(request).await)?;
    Checks::from(response.checks).report(global, dry_run)?;
    if !dry_run {
        output::one(global, &calls::view(response.sink)?)?;
    }
    Ok(())
}

async fn remove(global: &Global, args: RemoveArgs) -> Result<(), Failure> {
    let name = args.sink.validate()?;
    let client = connect::sinks(global).await?;
    let sink = calls::get(client.clone(), &name).await?;
    let actions = [
        format!("remove sink {name} and its subscription; unwritten changes will not be written"),
        format!("leave the data in {}", sink.destination),
    ];
    let what = format!("sink \"{name}\"");
    removal::run(&what, args.consent, async |dry_run| {
        if !dry_run {
            let request = RemoveSinkRequest { name: name.clone() };
            calls::response(client.clone().remove_sink(request).await)?;
        }
        Ok(actions.to_vec())
    })
    .await
}

#[cfg(test)]
mod tests;
