//! Notices a switchover that the cluster state lacks, because a data directory was replaced with an older copy.

use std::time::Duration;

use pgcapture_actors::postgres::{Config, PgError, upgrade::Database};
use tokio::time::timeout;

use super::{Upgrades, wrong_state};
use crate::sources::SourceError;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Only the source has the slot and accepts writes, because a switchover lifts the fence after it has decided. Returns false
/// for a database that cannot be reached, which must not prevent the end of its upgrade.
async fn is_source(config: &Config, slot: &str) -> bool {
    let check = async {
        let mut database = Database::connect(config).await?;
        Ok::<_, PgError>(database.has_slot(slot).await? && !database.is_fenced().await?)
    };
    matches!(timeout(CHECK_TIMEOUT, Box::pin(check)).await, Ok(Ok(true)))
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
        // Without its password, a database cannot be reached either.
        let Ok((own, other)) = self.configs(&pair) else {
            return Ok(());
        };
        let slot = &pair.source.slot;
        if !is_source(&other, slot).await || is_source(&own, slot).await {
            return Ok(());
        }
        let text = format!(
            "the cluster state is older than the last switchover: {} has the slot and accepts writes, but the source is {}",
            pair.replica.url, pair.source.url
        );
        let next = "run `pgcapture cluster backup FILE`, stop all nodes, and restore that file into an empty data \
                    directory, which moves the source to the current database (docs/backup.md)";
        Err(wrong_state(text, next))
    }
}
