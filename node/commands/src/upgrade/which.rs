//! Which upgrade a command is about.

use clap::Args;
use pgcapture_proto::admin::v1::UpgradeRequest;

use crate::{Failure, Global, address, connect, show::upgrade::UpgradeView};

/// An upgrade that was started.
#[derive(Args, Debug)]
pub(super) struct Which {
    /// The source.
    source: String,
    /// Refuse unless this is the new database of its upgrade.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
}

impl Which {
    pub(super) fn request(self) -> Result<UpgradeRequest, Failure> {
        let url = self.to.as_deref().map(address::complete).transpose()?;
        Ok(UpgradeRequest {
            source: self.source,
            url: url.unwrap_or_default(),
        })
    }
}

/// Asks on a new connection: the node of the last time may be gone.
pub(super) async fn look(global: &Global, which: &UpgradeRequest) -> Result<UpgradeView, Failure> {
    let mut client = connect::upgrades(global).await?;
    Ok(client.get_upgrade(which.clone()).await?.into_inner().into())
}
