//! The check for a switchover in progress, shared by upgrade and replica commands.

use super::{Upgrade, UpgradeRejection};
use crate::cluster::{rejection::Rejection, state::State};

impl State {
    /// Returns [`UpgradeRejection::UnderWay`] if the source has a switchover in progress.
    pub fn check_not_switching(&self, source: &str) -> Result<(), Rejection> {
        let upgrade = self.sources.get(source).and_then(|it| it.upgrade.as_ref());
        match upgrade.and_then(Upgrade::in_progress) {
            Some(switchover) => Err(UpgradeRejection::UnderWay(switchover.kind).into()),
            None => Ok(()),
        }
    }
}
