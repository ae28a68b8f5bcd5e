//! Logical replicas: databases to which this node applies every change of a source.
//!
//! The cluster state lists the replicas, and the node that owns a source runs that source's
//! replicas. `operations` implements the operator commands. `hosted` runs each replica as a
//! job. `worker` runs one replica: first the initial copy, then the changes.

mod catalog;
mod fence_watch;
mod hosted;
mod meters;
mod operations;
mod periodic;
mod repair;
mod row_watch;
mod schema_watch;
mod spec;
mod status;
mod switch_reports;
mod upstream;
mod verify;
mod warnings;
mod worker;

use std::sync::Arc;

use pgcapture_actors::{consensus::Consensus, cursors::CursorStore, postgres};
use pgcapture_cluster::routes::Routes;
use pgcapture_config::config::Config;
use pgcapture_engine::cluster::{Follower, State};

pub use self::{
    operations::{AddedFollower, CheckSettings},
    spec::{FollowerSpec, row_check_omits},
    status::{FollowerState, FollowerStatus},
};
use self::{periodic::CheckPermits, status::Running};
use crate::{
    jobs::JobTable,
    sources::{Secrets, SourceError, Sources},
};

/// Manages the logical replicas on this node.
#[derive(Debug)]
pub struct Followers {
    consensus: Arc<dyn Consensus>,
    cursors: Arc<dyn CursorStore>,
    routes: Routes,
    sources: Arc<Sources>,
    secrets: Secrets,
    running: JobTable<Running>,
    check_permits: Arc<CheckPermits>,
}

impl Followers {
    /// No replica runs until the node starts its jobs.
    #[must_use]
    pub fn new(
        config: &Config,
        consensus: Arc<dyn Consensus>,
        cursors: Arc<dyn CursorStore>,
        routes: Routes,
        sources: Arc<Sources>,
    ) -> Self {
        Self {
            consensus,
            cursors,
            routes,
            sources,
            secrets: Secrets::of_replicas(config),
            running: JobTable::default(),
            check_permits: Arc::default(),
        }
    }

    pub(crate) fn cursors(&self) -> &dyn CursorStore {
        &*self.cursors
    }

    /// The replica passwords stored on this node.
    pub(crate) const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Returns the connection settings of a replica, including its password.
    pub(crate) fn connection_of(
        &self,
        follower: &Follower,
    ) -> Result<postgres::Config, SourceError> {
        self.secrets.connection_of(follower)
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    /// Records the state of the replicas whose source `node` owns.
    pub(crate) fn report_metrics(&self, node: &str) {
        let state = self.state();
        let followers = state.followers.values();
        for follower in followers.filter(|it| state.owner(&it.source) == Some(node)) {
            meters::report(follower, &self.status(follower));
        }
    }

    /// Returns the status of a replica as known to this node.
    #[must_use]
    pub fn status(&self, follower: &Follower) -> FollowerStatus {
        let (state, running) = (self.state(), self.running.borrow());
        // Ignore a worker with an outdated definition, which would report the state from before a resume.
        let current = running
            .get(&follower.name)
            .filter(|it| it.matches(follower));
        match current.map(Running::status) {
            Some(status) if status.state == FollowerState::Following => FollowerStatus {
                diagnostic: status
                    .diagnostic
                    .or_else(|| warnings::first(&state, follower, &current?.uncaptured.borrow())),
                ..status
            },
            Some(status) => status,
            None if follower.is_paused => FollowerStatus::of(FollowerState::Paused),
            None => FollowerStatus::default(),
        }
    }
}
