//! The replicas that follow: databases into which this node writes every change of a source.
//!
//! The agreed state says which there are; the node that runs a source runs its followers. `operations` is what an
//! operator asks for, `hosted` starts and stops what runs as the state wants, `worker` is the life of one replica:
//! its first copy, then its changes.

mod catalog;
mod hosted;
mod operations;
mod repair;
mod status;
mod upstream;
mod verify;
mod wish;
mod worker;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pgcapture_actors::{consensus::Consensus, cursors::CursorStore, postgres};
use pgcapture_agreed::routes::Routes;
use pgcapture_engine::cluster::{Follower, State};
use pgcapture_settings::config::Config;

use self::status::Running;
pub use self::{
    operations::AddedFollower,
    status::{FollowerState, FollowerStatus},
    wish::FollowerWish,
};
use crate::sources::{Secrets, SourceError, Sources};

/// The followers of this node.
#[derive(Debug)]
pub struct Followers {
    node: String,
    consensus: Arc<dyn Consensus>,
    cursors: Arc<dyn CursorStore>,
    routes: Routes,
    sources: Arc<Sources>,
    secrets: Secrets,
    running: Mutex<BTreeMap<String, Running>>,
}

impl Followers {
    /// Makes the followers of a node; nothing runs before [`Self::start`].
    #[must_use]
    pub fn new(
        config: &Config,
        (consensus, cursors): (Arc<dyn Consensus>, Arc<dyn CursorStore>),
        routes: Routes,
        sources: Arc<Sources>,
    ) -> Self {
        Self {
            node: config.node.name.clone(),
            consensus,
            cursors,
            routes,
            sources,
            secrets: Secrets::of_replicas(config),
            running: Mutex::default(),
        }
    }

    /// The passwords that this node keeps for them.
    pub(crate) const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Returns where a follower is, with its password.
    pub(crate) fn connection_of(
        &self,
        follower: &Follower,
    ) -> Result<postgres::Config, SourceError> {
        self.secrets.connection_of(follower)
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    /// Returns what a follower does, as far as this node knows.
    #[must_use]
    pub fn status(&self, follower: &Follower) -> FollowerStatus {
        let running = self.running();
        // A worker that is about to be replaced would report the state from before a resume.
        let current = running.get(&follower.name).filter(|it| it.fits(follower));
        match current.map(Running::status) {
            Some(status) => status,
            None if follower.is_paused => FollowerStatus::of(FollowerState::Paused),
            None => FollowerStatus::default(),
        }
    }

    /// A panic under the lock leaves the map as it was: go on.
    fn running(&self) -> MutexGuard<'_, BTreeMap<String, Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
