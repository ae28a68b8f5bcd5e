//! Records the state of the logical replicas as metrics.

use pgcapture_engine::cluster::Follower;

use super::status::{FollowerState, FollowerStatus};

const STATES: [FollowerState; 6] = [
    FollowerState::Unknown,
    FollowerState::Copying,
    FollowerState::Following,
    FollowerState::Retrying,
    FollowerState::Halted,
    FollowerState::Paused,
];

pub(super) fn report(follower: &Follower, status: &FollowerStatus) {
    let current = status.state;
    let labels = [
        ("replica", follower.name.clone()),
        ("source", follower.source.clone()),
    ];
    let may_differ = current == FollowerState::Following && status.diagnostic.is_some();
    metrics::gauge!("pgcapture_replica_may_differ", &labels).set(u8::from(may_differ));
    for state in STATES {
        let labels = [
            ("replica", follower.name.clone()),
            ("source", follower.source.clone()),
            ("state", state.as_str().to_owned()),
        ];
        metrics::gauge!("pgcapture_replica_state", &labels).set(u8::from(state == current));
    }
}
