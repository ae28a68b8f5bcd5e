//! Reads and changes the options of a logical replica.

use super::{
    follower::Follower,
    protocol::PROTOCOL_JOB_SPECS,
    spec::{SpecChange, SpecId},
    state::State,
};

/// Returns the spec change that sets `options`, or unsets those whose value is `None`.
pub(super) fn change_of(replica: &Follower, options: &[(&str, Option<&str>)]) -> SpecChange {
    let owned = |&(name, value): &(&str, Option<&str>)| (name.to_owned(), value.map(str::to_owned));
    SpecChange {
        id: SpecId::of_replica(&replica.name),
        source: replica.source.clone(),
        options: options.iter().map(owned).collect(),
    }
}

impl State {
    pub(super) fn replica_option(&self, replica: &str, option: &str) -> Option<&str> {
        let spec = self.specs.get(&SpecId::of_replica(replica))?;
        spec.options.get(option).map(String::as_str)
    }

    /// Like [`change_of`]. Returns `None` if the replica was removed, or if older nodes cannot store options.
    pub(super) fn replica_change(
        &self,
        replica: &str,
        options: &[(&str, Option<&str>)],
    ) -> Option<SpecChange> {
        let follower = self.followers.get(replica)?;
        (self.protocol() >= PROTOCOL_JOB_SPECS).then(|| change_of(follower, options))
    }

    /// Like [`Self::replica_change`]. Also returns `None` if the replica already has these values.
    pub(super) fn replica_update(
        &self,
        replica: &str,
        options: &[(&str, Option<&str>)],
    ) -> Option<SpecChange> {
        let is_new = |(name, value): &(&str, _)| self.replica_option(replica, name) != *value;
        let is_changed = options.iter().any(is_new);
        self.replica_change(replica, options).filter(|_| is_changed)
    }
}
