//! Applies dump source commands to the cluster state, and looks up dump sources.

use std::borrow::Cow;

use super::{
    DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, RANGES_MAX_LIMIT, REPLICAS_MAX, Replica, ReplicaKind,
    ReplicaRefusal,
};
use crate::cluster::{
    protocol::PROTOCOL_SECOND,
    refusal::Refusal,
    source::check_name,
    state::{Answer, State, changed, join},
};

impl State {
    /// Looks up a dump source. The error lists the known replicas.
    pub fn replica(&self, name: &str) -> Result<&Replica, Refusal> {
        self.replicas
            .get(name)
            .ok_or_else(|| self.unknown_replica(name).into())
    }

    /// Returns the dump sources of a source, ordered by name.
    pub fn replicas_of<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a Replica> {
        self.replicas
            .values()
            .filter(move |replica| replica.source == source)
    }

    /// Looks up a server that dumps may read: a registered dump source, or a logical replica whose
    /// initial copy has finished.
    #[must_use]
    pub fn readable(&self, name: &str) -> Option<Cow<'_, Replica>> {
        if let Some(replica) = self.replicas.get(name) {
            return Some(Cow::Borrowed(replica));
        }
        let follower = self
            .added_sixth
            .followers
            .get(name)
            .filter(|it| it.is_copied)?;
        Some(Cow::Owned(Replica {
            name: follower.name.clone(),
            source: follower.source.clone(),
            url: follower.url.clone(),
            password: follower.password.clone(),
            kind: ReplicaKind::Logical,
            system_identifier: 0,
            ranges_max: DEFAULT_RANGES_MAX,
            lag_max: DEFAULT_LAG_MAX,
            created_at: follower.created_at,
        }))
    }

    /// Returns all servers that dumps may read: registered dump sources first, then logical
    /// replicas, each ordered by name.
    pub fn all_readable(&self) -> impl Iterator<Item = Cow<'_, Replica>> {
        let names = self
            .replicas
            .keys()
            .chain(self.added_sixth.followers.keys());
        names.filter_map(|name| self.readable(name))
    }

    /// Returns a dump source's rate limit in row bytes per second, shared by all dumps.
    #[must_use]
    pub fn replica_rate(&self, name: &str) -> Option<u64> {
        self.added.replica_rates.get(name).copied()
    }

    pub(in crate::cluster) fn set_replica_rate(
        &mut self,
        name: &str,
        rate: Option<u64>,
    ) -> Result<Answer, Refusal> {
        self.replica(name)?;
        self.check_agreed(PROTOCOL_SECOND)?;
        let rates = &mut self.added.replica_rates;
        let before = match rate {
            Some(rate) => rates.insert(name.to_owned(), rate.max(1)),
            None => rates.remove(name),
        };
        Ok(changed(before != self.replica_rate(name)))
    }

    pub(in crate::cluster) fn add_replica(&mut self, replica: Replica) -> Result<Answer, Refusal> {
        check_name("replica", &replica.name).map_err(ReplicaRefusal::from)?;
        self.source(&replica.source)?;
        if !(1..=RANGES_MAX_LIMIT).contains(&replica.ranges_max) {
            let ranges_max = replica.ranges_max;
            return Err(ReplicaRefusal::RangesMax { ranges_max }.into());
        }
        if let Some(existing) = self.replicas.get(&replica.name) {
            return if existing.is_same_definition(&replica) {
                Ok(Answer::Unchanged)
            } else {
                Err(ReplicaRefusal::Exists { name: replica.name }.into())
            };
        }
        if self.added_sixth.followers.contains_key(&replica.name) {
            return Err(ReplicaRefusal::Exists { name: replica.name }.into());
        }
        if self.replicas.len() >= REPLICAS_MAX {
            return Err(ReplicaRefusal::TooMany.into());
        }
        self.replicas.insert(replica.name.clone(), replica);
        Ok(Answer::Done)
    }

    pub(in crate::cluster) fn remove_replica(&mut self, name: &str) -> Result<Answer, Refusal> {
        let unknown = self.unknown_replica(name);
        self.replicas.remove(name).ok_or(unknown)?;
        self.added.replica_rates.remove(name);
        Ok(Answer::Done)
    }

    pub(in crate::cluster) fn unknown_replica(&self, name: &str) -> ReplicaRefusal {
        let known = self.replicas.keys();
        let known = known.chain(self.added_sixth.followers.keys());
        ReplicaRefusal::Unknown {
            name: name.to_owned(),
            known: join(known.map(String::as_str)),
        }
    }
}
