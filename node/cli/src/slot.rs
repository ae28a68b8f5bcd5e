//! `pgcapture slot ls|show|move|rebalance`: the replication slots of all sources and the nodes that
//! read them.

mod placement;

use clap::{Args, Subcommand};
use pgcapture_api::slot::SlotView;
use pgcapture_proto::admin::v1::ListSourcesRequest;

use crate::{
    Failure, Global, connect,
    watch::{self, WatchArgs},
};

/// Commands that manage replication slots.
#[derive(Debug, Subcommand)]
pub enum SlotCommand {
    /// List slots.
    Ls(WatchArgs),
    /// Show one slot.
    Show(ShowArgs),
    /// Move a slot to another node.
    Move(placement::MoveArgs),
    /// Spread the slots evenly across the nodes, using as few moves as possible.
    Rebalance(placement::RebalanceArgs),
}

/// Arguments of `slot show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// Name of the slot.
    slot: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Runs a `slot` subcommand.
pub async fn run(global: &Global, command: SlotCommand) -> Result<(), Failure> {
    let client = connect::admin(global).await?;
    let fetch = async || {
        let response = client.clone().list_sources(ListSourcesRequest {}).await?;
        let sources = response.into_inner().sources.into_iter();
        Ok::<Vec<SlotView>, Failure>(sources.map(SlotView::from).collect())
    };
    match command {
        SlotCommand::Move(args) => placement::move_slot(global, args, &fetch().await?).await,
        SlotCommand::Rebalance(args) => placement::rebalance(global, args).await,
        SlotCommand::Ls(args) => watch::show(global, args, false, fetch).await,
        SlotCommand::Show(args) => {
            let fetch_one = async || {
                let slots = fetch().await?;
                let found = slots.iter().find(|slot| slot.slot == args.slot);
                let found = found.ok_or_else(|| placement::unknown_slot(&slots, &args.slot))?;
                Ok(vec![found.clone()])
            };
            watch::show(global, args.watch, true, fetch_one).await
        }
    }
}
