//! Arguments that select the upgrade for a command.

use clap::Args;
use pgcapture_api::upgrade::UpgradeView;
use pgcapture_proto::admin::v1::UpgradeRequest;

use crate::{Failure, Global, address, connect};

/// Selects an upgrade that has been started.
#[derive(Args, Debug)]
pub(super) struct UpgradeSelector {
    /// Name of the source.
    source: String,
    /// Fail unless this is the new database of the source's upgrade.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
}

impl UpgradeSelector {
    pub(super) fn request(self) -> Result<UpgradeRequest, Failure> {
        let url = self.to.as_deref().map(address::complete).transpose()?;
        Ok(UpgradeRequest {
            source: self.source,
            url: url.unwrap_or_default(),
        })
    }
}

/// Fetches the upgrade on a new connection, because the previous node may be down.
pub(super) async fn fetch_upgrade(
    global: &Global,
    which: &UpgradeRequest,
) -> Result<UpgradeView, Failure> {
    let mut client = connect::upgrades(global).await?;
    Ok(client.get_upgrade(which.clone()).await?.into_inner().into())
}
