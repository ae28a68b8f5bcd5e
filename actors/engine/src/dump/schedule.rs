//! The dump scheduler: decides which range is read next, for which session, on which node and from
//! which dump source, and when a failed range is retried.
//!
//! This is in-memory state on the leader. It is built from the cluster state alone, updated by
//! [`Schedule::sync`] and discarded with the controller. It does no I/O. Time is passed in as an
//! offset from an arbitrary fixed instant.
//!
//! An assigned range is *running* until it finishes or is abandoned. A finished range is *being
//! recorded* until it is committed to the cluster state. A running range counts towards the
//! concurrency limits of its dump and dump source only until it is fully read ([`Schedule::read`]).
//! The next range is therefore read while the last rows are still being delivered and acknowledged.
//!
//! # Invariants
//!
//! - A page is never assigned while it is running, being recorded or finished in the same
//!   generation.
//! - A table's sweep is assigned only after all its pages are committed as finished.
//! - Concurrent reads never exceed the limit of a dump source, a node or a dump.
//! - A range is read only from a dump source that has the pages it was planned on.
//! - A range that is waiting for a retry blocks no other range.

#[cfg(test)]
pub(crate) mod fixtures;
mod outcome;
mod placement;
mod rates;
mod report;
mod state;
mod stranded;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

pub use self::{
    outcome::{RANGE_ATTEMPTS_MAX, RangeFailure},
    placement::{LOCAL_RANGES_BIAS, NODE_RANGES_MAX, NodeReach},
    state::Effect,
};
use self::{
    placement::{Nodes, Placement},
    rates::Share,
    state::{Attempts, Job, QueuedEffect, ReplicaState},
};
use super::{DumpId, Extent, Heap, KeyRange, ReplicaHealth};
use crate::{
    cluster::{Dump, DumpState, State},
    delivery::splice::RANGES_OPEN_MAX,
    lsn::Lsn,
};

/// How long the next free dump source is reserved for a dump that found none. Longer than a
/// session's delay before it polls again, and short enough to be harmless if the session is gone.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The scheduler's state: assigned ranges and pending work.
#[derive(Debug, Default)]
pub struct Schedule {
    jobs: BTreeMap<DumpId, Job>,
    replicas: BTreeMap<String, ReplicaState>,
    nodes: Nodes,
    /// Assigned ranges by ticket.
    running: BTreeMap<u64, Running>,
    /// Finished ranges that are not yet committed to the cluster state, by ticket.
    recording: BTreeMap<u64, Running>,
    effects: VecDeque<QueuedEffect>,
    last_ticket: u64,
}

/// A range assigned to a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Uniquely identifies this assignment.
    pub ticket: u64,
    pub dump: DumpId,
    /// Index of the table in the dump.
    pub table: u32,
    pub generation: u32,
    pub source: String,
    pub heap: Heap,
    pub extent: Extent,
    /// If set, read only the rows in this key range.
    pub keys: Option<KeyRange>,
    /// The dump source to read from.
    pub replica: String,
    /// The node that reads the range.
    pub node: String,
    /// The range's rate limit: the lower of its shares of the dump's and the dump source's limits.
    pub rate_bytes_per_second: Option<u64>,
    /// The dump's maximum number of concurrent ranges.
    pub parallel: u32,
    /// The minimum position of the range's snapshot, regardless of what the session has delivered.
    pub at_least: Lsn,
}

#[derive(Clone, Debug)]
struct Running {
    dump: DumpId,
    table: u32,
    generation: u32,
    extent: Extent,
    placement: Placement,
    since: Duration,
    /// Bytes charged against the dump's rate limit.
    charged: u64,
    /// Bytes charged against the dump source's rate limit. 0 if it has none.
    replica_charged: u64,
    /// This range's share of the dump source's rate limit, in bytes per second.
    share: u64,
    /// The server has returned the range's last row.
    is_read: bool,
    attempts: Attempts,
}

impl Running {
    /// Returns an upper bound for the bytes read so far, from the range's rate share and capped at
    /// the bytes charged.
    fn read_at_most(&self, now: Duration) -> u64 {
        let nanos = now.saturating_sub(self.since).as_nanos();
        let bytes = u128::from(self.share) * nanos / 1_000_000_000;
        u64::try_from(bytes).map_or(self.replica_charged, |bytes| {
            bytes.min(self.replica_charged)
        })
    }
}

impl Schedule {
    /// Creates an empty schedule for a single node. Tickets start after `last_ticket`, so that
    /// tickets from an earlier controller are not mistaken for current ones.
    #[must_use]
    pub fn new(last_ticket: u64) -> Self {
        Self::on("", NODE_RANGES_MAX, last_ticket)
    }

    /// Like `new`, on the node named `node`, which reads at most `permits` ranges concurrently.
    #[must_use]
    pub fn on(node: &str, permits: u32, last_ticket: u64) -> Self {
        Self {
            last_ticket,
            nodes: Nodes::new(node, permits),
            ..Self::default()
        }
    }

    /// Updates the schedule from the cluster state. Cheap when little has changed.
    pub fn sync(&mut self, state: &State) {
        self.jobs
            .retain(|id, _| state.dumps.get(id).is_some_and(|dump| !dump.has_ended()));
        for (id, dump) in &state.dumps {
            if dump.has_ended() {
                continue;
            }
            let running = &self.running;
            let recording = &self.recording;
            let new_job = || new_job(dump, running, recording);
            let job = self.jobs.entry(*id).or_insert_with(new_job);
            job.update(dump);
            job.cool_down = dump.cool_down(state);
        }
        self.replicas
            .retain(|name, _| state.dump_source(name).is_some());
        for replica in state.dump_sources() {
            let (name, replica) = (&replica.name, &*replica);
            let entry = self.replicas.entry(name.clone()).or_default();
            // The definition changed, so this may be a different server. Reset its health until it
            // is probed again.
            if entry.definition.as_ref() != Some(replica) {
                *entry = ReplicaState {
                    definition: Some(replica.clone()),
                    reading: entry.reading,
                    rates: entry.rates.clone(),
                    ..ReplicaState::default()
                };
                self.nodes.set_own(name, false);
            }
            entry.rates.set_limit(state.replica_rate(name));
        }
        self.nodes
            .forget_replicas(|name| state.dump_source(name).is_some());
        self.drop_stale_effects();
    }

    /// Records a dump source's health as probed by this node. Returns whether its state has changed, so that sessions must
    /// pull again.
    pub fn set_health(&mut self, replica: &str, health: ReplicaHealth) -> bool {
        let Some(entry) = self.replicas.get_mut(replica) else {
            return false;
        };
        let is_ready = matches!(health, ReplicaHealth::Ready { .. });
        self.nodes.set_own(replica, is_ready);
        let has_changed = entry.health.as_str() != health.as_str();
        entry.health = health;
        has_changed
    }

    /// Assigns the next due range of a subscription to a session on node `session_node`.
    pub fn pull(
        &mut self,
        stream: &str,
        consumer: &str,
        session_node: &str,
        now: Duration,
    ) -> Option<Assignment> {
        let is_requested = |job: &&mut Job| {
            let dump = &job.dump;
            dump.stream == stream && dump.consumer == consumer && dump.state == DumpState::Active
        };
        let mut turns = Vec::new();
        for job in self.jobs.values_mut().filter(is_requested) {
            job.pulled_at = Some(now);
            turns.push((job.sort_key(), job.dump.id));
        }
        turns.sort_unstable();
        turns
            .into_iter()
            .find_map(|(_, id)| self.pull_from(id, session_node, now))
    }

    fn pull_from(&mut self, id: DumpId, session_node: &str, now: Duration) -> Option<Assignment> {
        let job = self.jobs.get(&id)?;
        if !job.may_begin(now) || !job.has_work(now) {
            return None;
        }
        let tries = job.next_retry(now).map(|retry| retry.attempts.clone());
        let Some(placement) =
            self.choose_placement(id, session_node, &tries.unwrap_or_default(), now)
        else {
            self.mark_starved(id, now);
            return None;
        };
        let share = self.share(&placement.replica, now);
        let job = self.jobs.get_mut(&id)?;
        let work = job.take_work(self.replicas.get(&placement.replica)?, share, now)?;
        let charged = job.charge(&work, now);
        self.last_ticket += 1;
        job.starved_until = None;
        job.last_ticket = self.last_ticket;
        job.reading += 1;
        let rates = job.rate_share().into_iter().chain(share);
        let mut replica_charged = 0;
        if let Some(entry) = self.replicas.get_mut(&placement.replica) {
            entry.reading += 1;
            entry.last_ticket = self.last_ticket;
            replica_charged = entry.rates.begin(share.unwrap_or(0), charged, now);
        }
        self.nodes
            .set_last_ticket(&placement.node, self.last_ticket);
        let dump = Arc::clone(&job.dump);
        let table = dump.table(work.table)?;
        let running = Running {
            dump: id,
            table: work.table,
            generation: table.generation,
            extent: work.extent,
            placement: placement.clone(),
            since: now,
            charged,
            replica_charged,
            share: share.unwrap_or(0),
            is_read: false,
            attempts: work.attempts,
        };
        self.running.insert(self.last_ticket, running);
        Some(Assignment {
            ticket: self.last_ticket,
            dump: id,
            table: work.table,
            generation: table.generation,
            source: dump.source.clone(),
            heap: table.heap.clone(),
            extent: work.extent,
            keys: table.wanted.keys().cloned(),
            replica: placement.replica,
            node: placement.node,
            rate_bytes_per_second: rates.min(),
            parallel: dump.options.parallel,
            at_least: table.layout.planned_at,
        })
    }

    /// Drops queued effects whose dump has ended, or whose table has failed or been replanned.
    fn drop_stale_effects(&mut self) {
        let jobs = &self.jobs;
        self.effects.retain(|order| {
            let (dump, table, generation) = order.effect.target();
            let table = jobs.get(&dump).and_then(|job| job.dump.table(table));
            table.is_some_and(|table| table.generation == generation && table.failure.is_none())
        });
    }

    /// Updates which dump sources the other nodes can read. Ranges that are already assigned to a
    /// node stay assigned: the session that receives the rows notices a dead node first, and
    /// returns them.
    pub fn set_others(&mut self, others: BTreeMap<String, NodeReach>) {
        self.nodes.set_others(others);
    }

    /// Returns how many ranges each node is reading.
    #[must_use]
    pub fn reading_by_node(&self) -> BTreeMap<&str, u32> {
        let mut counts = BTreeMap::new();
        for range in self.running.values().filter(|range| !range.is_read) {
            *counts.entry(range.placement.node.as_str()).or_default() += 1;
        }
        counts
    }

    /// Returns how many nodes can read from a dump source.
    #[must_use]
    pub fn node_count(&self, replica: &str) -> usize {
        self.nodes.reaching(replica).count()
    }

    /// Returns a dump source's cluster-wide health. If this node cannot probe it, it counts as
    /// ready when another node reports that it is.
    fn health(&self, name: &str, entry: &ReplicaState) -> ReplicaHealth {
        let is_ready = matches!(entry.health, ReplicaHealth::Ready { .. });
        if !is_ready && self.is_ready(name, entry) {
            // Node reports do not include the lag, only that it is within the limit.
            let lag = Duration::ZERO;
            return ReplicaHealth::Ready { lag };
        }
        entry.health.clone()
    }

    fn is_ready(&self, name: &str, entry: &ReplicaState) -> bool {
        match entry.health {
            ReplicaHealth::Ready { .. } => true,
            ReplicaHealth::Unknown | ReplicaHealth::Unusable { .. } => {
                self.nodes.is_reached_elsewhere(name)
            }
            ReplicaHealth::Lagging { .. } | ReplicaHealth::Busy { .. } => false,
        }
    }

    /// Returns how many more ranges may be read concurrently from a dump source.
    fn free_ranges(&self, name: &str, entry: &ReplicaState) -> u32 {
        if self.is_ready(name, entry) {
            entry.ranges_max().saturating_sub(entry.reading)
        } else {
            0
        }
    }

    /// Like `free_ranges`, but also applies the dump source's rate limit at time `now`.
    fn free_now(&self, name: &str, entry: &ReplicaState, now: Duration) -> u32 {
        let free = self.free_ranges(name, entry);
        match self.share_of(entry, now) {
            Share::Unlimited => free,
            Share::Bytes(_, count) => free.min(count),
            Share::Nothing => 0,
        }
    }

    /// Returns the rate in bytes per second that a dump source grants to the next range. `None`
    /// means unlimited.
    fn share(&self, replica: &str, now: Duration) -> Option<u64> {
        match self.share_of(self.replicas.get(replica)?, now) {
            Share::Bytes(bytes, _) => Some(bytes),
            Share::Unlimited | Share::Nothing => None,
        }
    }

    fn share_of(&self, entry: &ReplicaState, now: Duration) -> Share {
        if entry.rates.available_at().is_none() {
            return Share::Unlimited;
        }
        let Some(definition) = &entry.definition else {
            return Share::Nothing;
        };
        // Split the rate by the number of ranges that this dump source would serve if every
        // requested dump ran at full parallelism.
        let source = definition.source.as_str();
        let jobs = self.jobs.values();
        let jobs = jobs.filter(|job| job.is_wanted(now) && job.dump.source == source);
        let wanted = jobs.fold(0_u32, |sum, job| {
            sum.saturating_add(job.dump.options.parallel.min(RANGES_OPEN_MAX))
        });
        let replicas = self.replicas.iter();
        let ready =
            replicas.filter(|(name, entry)| entry.is_of(source) && self.is_ready(name, entry));
        let ready = u32::try_from(ready.count()).unwrap_or(u32::MAX);
        let parts = wanted
            .div_ceil(ready.max(1))
            .clamp(1, entry.ranges_max().max(1));
        entry.rates.share(parts, now)
    }

    /// Chooses the dump source and the node for a dump's next range.
    ///
    /// Picks the least loaded eligible dump source. Avoids the dump source and node on which the
    /// range last failed, and breaks ties round-robin. Leaves capacity for starved dumps that are
    /// ahead in line.
    ///
    /// A range is bound to a node only when a session pulls it, so no range waits on a busy node
    /// while another is idle. The session's own node is preferred, which saves a network hop,
    /// unless it is reading many more ranges than another node. Otherwise the node with the most
    /// free capacity is chosen, down to the dump's last range.
    fn choose_placement(
        &self,
        id: DumpId,
        session_node: &str,
        tries: &Attempts,
        now: Duration,
    ) -> Option<Placement> {
        let job = self.jobs.get(&id)?;
        let taken = self.reading_by_node();
        let is_reached = |replica: &str| {
            let mut nodes = self.nodes.reaching(replica);
            nodes.any(|(node, reach)| {
                reach.ranges_max > taken.get(node).copied().unwrap_or_default()
            })
        };
        let usable = || {
            let replicas = self.replicas.iter();
            replicas.filter(|(name, entry)| {
                job.has_work_on(entry, now)
                    && self.free_now(name, entry, now) > 0
                    && is_reached(name)
            })
        };
        let free: u32 = usable()
            .map(|(name, entry)| self.free_now(name, entry, now))
            .sum();
        let before = self.starved_before(job, now);
        if u32::try_from(before).is_ok_and(|before| free <= before) {
            return None;
        }
        let rank = |(name, entry): &(&String, &ReplicaState)| {
            let is_avoided = tries.avoid.as_ref() == Some(*name);
            (is_avoided, entry.load(), entry.last_ticket)
        };
        let (replica, _) = usable().min_by_key(rank)?;
        let node = self.choose_node(replica, session_node, tries)?;
        Some(Placement {
            replica: replica.clone(),
            node,
        })
    }

    /// Chooses the node that reads a range from `replica` for a session on node `session_node`.
    fn choose_node(&self, replica: &str, session_node: &str, tries: &Attempts) -> Option<String> {
        let taken = self.reading_by_node();
        let taken = |node: &str| taken.get(node).copied().unwrap_or_default();
        let free = || {
            let nodes = self.nodes.reaching(replica);
            nodes.filter(|(node, reach)| reach.ranges_max > taken(node))
        };
        let fewest = free().map(|(node, _)| taken(node)).min()?;
        let rank = |(node, reach): &(&str, &NodeReach)| {
            let is_avoided = tries.avoid_node.as_deref() == Some(*node);
            let is_local = *node == session_node && taken(node) < fewest + LOCAL_RANGES_BIAS;
            let free = u64::from(reach.ranges_max.saturating_sub(taken(node)));
            let load = 1_000 - free * 1_000 / u64::from(reach.ranges_max.max(1));
            let last_ticket = self.nodes.last_tickets.get(*node).copied();
            (is_avoided, !is_local, load, last_ticket)
        };
        free().min_by_key(rank).map(|(node, _)| node.to_owned())
    }

    /// Counts the starved dumps of the same source that are ahead of `job` in line.
    fn starved_before(&self, job: &Job, now: Duration) -> usize {
        let is_before = |other: &&Job| {
            other.dump.id != job.dump.id
                && other.dump.source == job.dump.source
                && other.is_starved(now)
                && other.sort_key() < job.sort_key()
        };
        self.jobs.values().filter(is_before).count()
    }

    /// Reserves the next free dump source for a dump, if any suitable one is ready.
    fn mark_starved(&mut self, id: DumpId, now: Duration) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let mut replicas = self.replicas.iter();
        let may_come =
            replicas.any(|(name, entry)| job.has_work_on(entry, now) && self.is_ready(name, entry));
        if may_come && let Some(job) = self.jobs.get_mut(&id) {
            job.starved_until = Some(now + RESERVATION_TIMEOUT);
        }
    }

    /// Returns the next time after `now` at which more work may become due.
    #[must_use]
    pub fn next_due(&self, now: Duration) -> Option<Duration> {
        let jobs = self.jobs.values().filter(|job| job.is_active());
        let of_jobs = jobs.flat_map(|job| job.due_times());
        let of_effects = self.effects.iter().map(|order| order.due);
        let of_replicas = self.replicas.values();
        let of_replicas = of_replicas.filter_map(|entry| entry.rates.available_at());
        let all = of_jobs.chain(of_effects).chain(of_replicas);
        all.filter(|due| *due > now).min()
    }

    #[must_use]
    pub fn age(&self, ticket: u64, now: Duration) -> Option<Duration> {
        let running = self.running.get(&ticket)?;
        Some(now.saturating_sub(running.since))
    }

    #[must_use]
    pub const fn last_ticket(&self) -> u64 {
        self.last_ticket
    }
}

/// Creates the scheduler state for a dump. The dump may already have running ranges, if it failed
/// and was retried before those ranges ended.
fn new_job(
    dump: &Arc<Dump>,
    running: &BTreeMap<u64, Running>,
    recording: &BTreeMap<u64, Running>,
) -> Job {
    let mut job = Job::new(Arc::clone(dump));
    let is_of = |range: &&Running| range.dump == dump.id;
    for range in running.values().filter(is_of) {
        job.reading += u32::from(!range.is_read);
        job.skip(range.table, range.generation, range.extent);
    }
    for range in recording.values().filter(is_of) {
        job.skip(range.table, range.generation, range.extent);
    }
    job
}

#[cfg(test)]
mod tests;
