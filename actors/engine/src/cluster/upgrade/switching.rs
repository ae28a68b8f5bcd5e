//! The check for a running switchover, which commands of upgrades and of replicas share.

use super::{Upgrade, UpgradeRefusal};
use crate::cluster::{refusal::Refusal, state::State};

impl State {
    /// Refuses what must wait for the end of a source's switchover.
    ///
    /// # Errors
    ///
    /// [`UpgradeRefusal::UnderWay`].
    pub fn check_not_switching(&self, source: &str) -> Result<(), Refusal> {
        let upgrade = self.added_sixth.upgrades.get(source);
        match upgrade.and_then(Upgrade::under_way) {
            Some(switchover) => Err(UpgradeRefusal::UnderWay(switchover.kind).into()),
            None => Ok(()),
        }
    }
}
