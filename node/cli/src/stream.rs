//! `pgcapture stream ls|show`: shows the state and extent of the change logs.

use clap::{Args, Subcommand};
use pgcapture_api::stream::StreamView;
use pgcapture_proto::admin::v1::{GetStreamRequest, ListStreamsRequest};

use crate::{
    Failure, Global, connect,
    watch::{self, WatchArgs},
};

/// Commands that inspect streams.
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
    /// Name of the stream.
    stream: String,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Runs a `stream` subcommand.
pub async fn run(global: &Global, command: StreamCommand) -> Result<(), Failure> {
    let client = connect::admin(global).await?;
    match command {
        StreamCommand::Ls(args) => {
            watch::show(global, args, false, async || {
                let response = client.clone().list_streams(ListStreamsRequest {}).await?;
                let streams = response.into_inner().streams.into_iter();
                Ok(streams.map(StreamView::from).collect())
            })
            .await
        }
        StreamCommand::Show(args) => {
            watch::show(global, args.watch, true, async || {
                let name = args.stream.clone();
                let request = GetStreamRequest {
                    name,
                    omit_consumer_count: false,
                };
                let response = client.clone().get_stream(request).await?;
                Ok(vec![StreamView::from(response.into_inner())])
            })
            .await
        }
    }
}
