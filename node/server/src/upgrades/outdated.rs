//! Notices a switchover that the cluster state lacks, because a data directory was replaced with an older copy.

use std::time::Duration;

use pgcapture_actors::postgres::{Config, upgrade::Database};
use pgcapture_engine::apply::fence::{Direction, FenceState};

use super::{Pair, Upgrades, opening::within, wrong_state};
use crate::sources::SourceError;

const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to the database that is not the source, and the state of its fence.
pub(super) type Inspected = Result<(Database, FenceState), SourceError>;

async fn inspect(config: Result<Config, SourceError>, slot: &str) -> Inspected {
    let inspection = async {
        let mut database = Database::connect(&config?).await?;
        let state = database.fence_state(slot).await?;
        Ok((database, state))
    };
    within(INSPECTION_TIMEOUT, Box::pin(inspection)).await
}

impl Upgrades {
    /// Checks that the cluster state has not missed a switchover. Call this before a command that relies on the cluster
    /// state naming the right database as the source.
    ///
    /// # Errors
    ///
    /// Fails if the other database of the source's upgrade has or may have become the source.
    pub async fn check_no_unknown_switchover(&self, name: &str) -> Result<(), SourceError> {
        match self.pair(name) {
            Ok(pair) if pair.upgrade.in_progress().is_none() => {
                Box::pin(self.check_direction(&pair)).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Inspects both databases, and fails if they may have swapped roles. Returns the inspection of the other database.
    /// A failed inspection is not in itself an error.
    pub(super) async fn check_direction(&self, pair: &Pair) -> Result<Inspected, SourceError> {
        let Pair {
            source, replica, ..
        } = pair;
        let (named, other) = tokio::join!(
            inspect(self.sources.connection_of(source), &source.slot),
            inspect(self.followers.connection_of(replica), &source.slot)
        );
        let state = |it: &Inspected| it.as_ref().ok().map(|(_, state)| state.clone());
        let direction = Direction::of(state(&named).as_ref(), state(&other).as_ref());
        let (source, replica) = (&source.url, &replica.url);
        match (direction, &other) {
            (Direction::Reversed, _) => Err(wrong_state(
                format!(
                    "the cluster state is older than the last switchover: {replica} has the slot and accepts writes, but \
                     the source is {source}"
                ),
                "run `pgcapture cluster backup FILE`, stop all nodes, and restore that file into an empty data \
                 directory, which moves the source to the current database (docs/backup.md)",
            )),
            (Direction::Doubtful, Err(error)) => Err(wrong_state(
                format!(
                    "the cluster state may be older than the last switchover: the source {source} is read-only, and \
                     {replica} cannot be checked: {error}"
                ),
                "make the other database reachable, or let the source accept writes if you made it read-only. Then run \
                 the command again",
            )),
            _ => Ok(other),
        }
    }
}
