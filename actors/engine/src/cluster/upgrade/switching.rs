//! The check for a switchover in progress, shared by upgrade and replica commands.

use super::{Upgrade, UpgradeRefusal};
use crate::cluster::{refusal::Refusal, state::State};

impl State {
    /// Returns [`UpgradeRefusal::UnderWay`] if the source has a switchover in progress.
    pub fn check_not_switching(&self, source: &str) -> Result<(), Refusal> {
        let upgrade = self.added_sixth.upgrades.get(source);
        match upgrade.and_then(Upgrade::under_way) {
            Some(switchover) => Err(UpgradeRefusal::UnderWay(switchover.kind).into()),
            None => Ok(()),
        }
    }
}
