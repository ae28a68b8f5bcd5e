//! `pgcapture upgrade …`: move a source to another major version or another host, and back.

mod selector;
mod switchover;

use clap::{Args, Subcommand};
use pgcapture_api::upgrade::UpgradeView;
use pgcapture_engine::cluster::SwitchoverKind;
use pgcapture_proto::admin::v1::{FinishUpgradeRequest, StartUpgradeRequest, UpgradeRequest};

use self::{
    selector::{UpgradeSelector, fetch_upgrade},
    switchover::SwitchoverArgs,
};
use crate::{
    Failure, Global, address, connect,
    removal::{self, ConfirmArgs},
    replica::follow,
    show::{check::Checks, output},
    watch::{self, WatchArgs},
};

/// Commands that manage upgrades.
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Report what would not work with the new database and why, without changing anything.
    Plan(PlanArgs),
    /// Copy the source to the new database, which must be empty, and keep the copy up to date.
    Start(StartArgs),
    /// Show which database accepts writes, the progress of the other one, and the last downtime.
    Status(StatusArgs),
    /// Run every step of a cutover or rollback, including the downtime, but stay on the same
    /// database.
    Rehearse(SwitchoverArgs),
    /// Make the new database the source; the old one becomes its read-only logical replica.
    Cutover(SwitchoverArgs),
    /// Make the old database the source again, including everything written since the cutover.
    Rollback(SwitchoverArgs),
    /// Keep the current source and stop replicating to the other database; requires --yes.
    Finish(FinishArgs),
}

/// Arguments of `upgrade plan`.
#[derive(Args, Debug)]
pub struct PlanArgs {
    /// Name of the source.
    source: String,
    /// Connection string of the new database: postgres://user@host/database, or host=… dbname=….
    #[arg(long, value_name = "URL")]
    to: String,
    /// Password reference for the new database, resolved by the node: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Allow the upgrade to leave behind data that the source does not capture.
    #[arg(long)]
    partial: bool,
    /// Create the roles that the new server lacks, with their memberships, settings and passwords.
    #[arg(long)]
    copy_roles: bool,
    /// Copy the settings, owner and grants of the database.
    #[arg(long)]
    copy_settings: bool,
    /// Set REPLICA IDENTITY FULL on tables without a key and capture them, until `upgrade finish`.
    #[arg(long)]
    replica_identity_full: bool,
}

/// Arguments of `upgrade start`.
#[derive(Args, Debug)]
pub struct StartArgs {
    #[command(flatten)]
    plan: PlanArgs,
    /// Do not wait for the initial copy to finish.
    #[arg(long)]
    detach: bool,
}

/// Arguments of `upgrade status`.
#[derive(Args, Debug)]
pub struct StatusArgs {
    #[command(flatten)]
    which: UpgradeSelector,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `upgrade finish`.
#[derive(Args, Debug)]
pub struct FinishArgs {
    #[command(flatten)]
    which: UpgradeSelector,
    #[command(flatten)]
    consent: ConfirmArgs,
}

/// Runs an `upgrade` subcommand.
pub async fn run(global: &Global, command: UpgradeCommand) -> Result<(), Failure> {
    let (kind, args) = match command {
        UpgradeCommand::Plan(args) => return plan(global, args, true).await.map(drop),
        UpgradeCommand::Start(args) => return start(global, args).await,
        UpgradeCommand::Status(args) => return status(global, args).await,
        UpgradeCommand::Finish(args) => return finish(global, args).await,
        UpgradeCommand::Rehearse(args) => (SwitchoverKind::Rehearsal, args),
        UpgradeCommand::Cutover(args) => (SwitchoverKind::Cutover, args),
        UpgradeCommand::Rollback(args) => (SwitchoverKind::Rollback, args),
    };
    switchover::run(global, kind, args).await
}

async fn plan(global: &Global, args: PlanArgs, dry_run: bool) -> Result<UpgradeView, Failure> {
    let request = StartUpgradeRequest {
        source: args.source,
        url: address::complete(&args.to)?,
        password: args.password.unwrap_or_default(),
        partial: args.partial,
        copy_roles: args.copy_roles,
        copy_settings: args.copy_settings,
        replica_identity_full: args.replica_identity_full,
        dry_run,
        // The trial restore of the schema gets half of `--timeout`, and the other checks get the rest.
        trial_timeout_micros: u64::try_from(global.timeout.0.as_micros() / 2).unwrap_or(u64::MAX),
    };
    let mut client = connect::upgrades(global).await?;
    let response = client.start_upgrade(request).await?.into_inner();
    Checks::from(response.checks).report(global, dry_run)?;
    Ok(response.upgrade.unwrap_or_default().into())
}

async fn start(global: &Global, args: StartArgs) -> Result<(), Failure> {
    let mut upgrade = plan(global, args.plan, false).await?;
    if !args.detach {
        let source = upgrade.source;
        let give_up = format!("upgrade finish {source}");
        follow::until_following(global, &upgrade.replica.name, &give_up).await?;
        let url = String::new();
        upgrade = fetch_upgrade(global, &UpgradeRequest { source, url }).await?;
    }
    Ok(output::one(global, &upgrade)?)
}

async fn status(global: &Global, args: StatusArgs) -> Result<(), Failure> {
    let which = args.which.request()?;
    let fetch = async || Ok(vec![fetch_upgrade(global, &which).await?]);
    watch::show(global, args.watch, true, fetch).await
}

async fn finish(global: &Global, args: FinishArgs) -> Result<(), Failure> {
    let which = args.which.request()?;
    let client = connect::upgrades(global).await?;
    let what = format!("the upgrade of \"{}\"", which.source);
    removal::run(&what, args.consent, async |dry_run| {
        let upgrade = Some(which.clone());
        let request = FinishUpgradeRequest { upgrade, dry_run };
        let response = client.clone().finish_upgrade(request).await?;
        Ok(response.into_inner().actions)
    })
    .await
}
