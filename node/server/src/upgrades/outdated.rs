//! Notices a switchover that the cluster state lacks, because a data directory was replaced with an older copy.

use std::time::Duration;

use pgcapture_actors::postgres::{Config, PgError, catalog, upgrade::Database};
use tokio::time::timeout;

use super::{Upgrades, wrong_state};
use crate::sources::SourceError;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Only the source has the slot and accepts writes, because a switchover lifts the fence after it has decided.
async fn is_source(config: &Config, slot: &str) -> Result<bool, PgError> {
    let mut database = Database::connect(config).await?;
    let slot = catalog::slot(database.connection(), slot).await?;
    let has_slot = slot.is_some_and(|it| it.database.as_deref() == Some(config.database()));
    Ok(has_slot && !database.is_fenced().await?)
}

impl Upgrades {
    /// Call this before a command commits to the database that the cluster state names as the source.
    ///
    /// # Errors
    ///
    /// Fails if the other database of the source's upgrade has become the source.
    pub async fn check_no_unknown_switchover(&self, name: &str) -> Result<(), SourceError> {
        let pair = self.pair(name).ok();
        let Some(pair) = pair.filter(|it| it.upgrade.in_progress().is_none()) else {
            return Ok(());
        };
        let has_moved = async {
            let (own, other) = self.configs(&pair)?;
            let slot = &pair.source.slot;
            Ok::<_, SourceError>(is_source(&other, slot).await? && !is_source(&own, slot).await?)
        };
        // An unreachable database must not prevent the end of its upgrade.
        let Ok(Ok(true)) = timeout(CHECK_TIMEOUT, Box::pin(has_moved)).await else {
            return Ok(());
        };
        let text = format!(
            "the cluster state is older than the last switchover: {} has the slot and accepts writes, but the source is {}",
            pair.replica.url, pair.source.url
        );
        let next = "run `pgcapture cluster backup FILE`, stop all nodes, and restore that file into an empty data \
                    directory, which moves the source to the current database (docs/backup.md)";
        Err(wrong_state(text, next))
    }
}
