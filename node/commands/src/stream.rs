//! `pgcapture stream ls|show`: what the logs hold.

use clap::{Args, Subcommand};
use pgcapture_proto::admin::v1::{GetStreamRequest, ListStreamsRequest};

use crate::{
    Failure, Global, connect,
    show::stream::StreamView,
    watch::{self, WatchArgs},
};

/// Commands about streams.
#[derive(Debug, Subcommand)]
pub enum StreamCommand {
    /// List streams.
    Ls(WatchArgs),
    /// Show one stream.
    Show(ShowArgs),
}

/// Arguments of `stream show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// The stream.
    stream: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Runs one of them.
pub async fn run(global: &Global, command: StreamCommand) -> Result<(), Failure> {
    let client = connect::admin(global).await?;
    match command {
        StreamCommand::Ls(args) => {
            watch::show(global, args, false, async || {
                let answer = client.clone().list_streams(ListStreamsRequest {}).await?;
                let streams = answer.into_inner().streams.into_iter();
                Ok(streams.map(StreamView::from).collect())
            })
            .await
        }
        StreamCommand::Show(args) => {
            watch::show(global, args.watch, true, async || {
                let name = args.stream.clone();
                let answer = client.clone().get_stream(GetStreamRequest { name }).await?;
                Ok(vec![StreamView::from(answer.into_inner())])
            })
            .await
        }
    }
}
