//! Applies dump source commands to the cluster state, and looks up dump sources.

use std::borrow::Cow;

use super::{
    DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, RANGES_MAX_LIMIT, REPLICAS_MAX, Replica, ReplicaKind,
    ReplicaRejection,
};
use crate::cluster::{
    protocol::PROTOCOL_PUBLICATION_OID,
    rejection::Rejection,
    source::check_name,
    state::{CommandResponse, State, changed, join},
};

impl State {
    /// Looks up a dump source. The error lists the known replicas.
    pub fn replica(&self, name: &str) -> Result<&Replica, Rejection> {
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
    pub fn dump_source(&self, name: &str) -> Option<Cow<'_, Replica>> {
        if let Some(replica) = self.replicas.get(name) {
            return Some(Cow::Borrowed(replica));
        }
        let follower = self.followers.get(name).filter(|it| it.is_copied)?;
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
    pub fn dump_sources(&self) -> impl Iterator<Item = Cow<'_, Replica>> {
        let names = self.replicas.keys().chain(self.followers.keys());
        names.filter_map(|name| self.dump_source(name))
    }

    /// Returns a dump source's rate limit in row bytes per second, shared by all dumps.
    #[must_use]
    pub fn replica_rate(&self, name: &str) -> Option<u64> {
        self.replica_rates.get(name).copied()
    }

    pub(in crate::cluster) fn set_replica_rate(
        &mut self,
        name: &str,
        rate: Option<u64>,
    ) -> Result<CommandResponse, Rejection> {
        self.replica(name)?;
        self.require_protocol(PROTOCOL_PUBLICATION_OID)?;
        let rates = &mut self.replica_rates;
        let before = match rate {
            Some(rate) => rates.insert(name.to_owned(), rate.max(1)),
            None => rates.remove(name),
        };
        Ok(changed(before != self.replica_rate(name)))
    }

    pub(in crate::cluster) fn add_replica(
        &mut self,
        replica: Replica,
    ) -> Result<CommandResponse, Rejection> {
        check_name("replica", &replica.name).map_err(ReplicaRejection::from)?;
        self.source(&replica.source)?;
        if !(1..=RANGES_MAX_LIMIT).contains(&replica.ranges_max) {
            let ranges_max = replica.ranges_max;
            return Err(ReplicaRejection::RangesMax { ranges_max }.into());
        }
        if let Some(existing) = self.replicas.get(&replica.name) {
            return if existing.is_same_definition(&replica) {
                Ok(CommandResponse::Unchanged)
            } else {
                Err(ReplicaRejection::Exists { name: replica.name }.into())
            };
        }
        if self.followers.contains_key(&replica.name) {
            return Err(ReplicaRejection::Exists { name: replica.name }.into());
        }
        if self.replicas.len() >= REPLICAS_MAX {
            return Err(ReplicaRejection::TooMany.into());
        }
        self.replicas.insert(replica.name.clone(), replica);
        Ok(CommandResponse::Done)
    }

    pub(in crate::cluster) fn remove_replica(
        &mut self,
        name: &str,
    ) -> Result<CommandResponse, Rejection> {
        let unknown = self.unknown_replica(name);
        self.replicas.remove(name).ok_or(unknown)?;
        self.replica_rates.remove(name);
        Ok(CommandResponse::Done)
    }

    pub(in crate::cluster) fn unknown_replica(&self, name: &str) -> ReplicaRejection {
        let known = self.replicas.keys();
        let known = known.chain(self.followers.keys());
        ReplicaRejection::Unknown {
            name: name.to_owned(),
            known: join(known.map(String::as_str)),
        }
    }
}
