//! Decides which range is read next, for whom, on which node and from which replica, and when one is
//! tried again.
//!
//! The leader's knowledge: built from the agreed state alone, kept up to date by [`Schedule::sync`],
//! and thrown away with the controller. What it hands out is *running* until it is finished or given
//! up; what is finished is *being recorded* until the agreed state has it. A running range takes a place of
//! its dump and of its replica until it is read to its end ([`Schedule::read`]): the next one is read while
//! its last rows are delivered and acknowledged. Time comes in as an argument, counted from any moment;
//! nothing here waits, reads or proposes.
//!
//! # Invariants
//!
//! - A page is never handed out while it is running, being recorded or finished in its generation.
//! - The sweep of a table is handed out only when the agreed state has all its pages.
//! - No more ranges are read at once than a replica, a node, or a dump, allows.
//! - A range is read only from a replica that has the pages it was planned on.
//! - A range that waits for its next try holds up nothing else.

mod books;
#[cfg(test)]
pub(crate) mod fixtures;
mod look;
mod outcome;
mod places;
mod rates;
mod stranded;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

pub use self::{
    books::Errand,
    outcome::{RANGE_TRIES_MAX, Setback},
    places::{NODE_SEATS_MAX, NodeReach, OWN_RANGES_MORE},
};
use self::{
    books::{Job, Order, ReplicaBook, Tries},
    places::{Nodes, Place},
    rates::Share,
};
use super::{DumpId, Extent, Heap, KeyRange, ReplicaHealth};
use crate::{
    cluster::{Dump, DumpState, State},
    lsn::Lsn,
    splice::RANGES_OPEN_MAX,
};

/// A dump that found no free replica has the next one reserved for so long. Longer than a session needs
/// to ask again, short enough not to matter when it is gone.
const HUNGER: Duration = Duration::from_secs(1);

/// What was handed out to whom, and what waits.
#[derive(Debug, Default)]
pub struct Schedule {
    jobs: BTreeMap<DumpId, Job>,
    replicas: BTreeMap<String, ReplicaBook>,
    nodes: Nodes,
    /// Ranges handed out, by ticket.
    running: BTreeMap<u64, Running>,
    /// Finished ranges that the agreed state does not have yet, by ticket.
    recording: BTreeMap<u64, Running>,
    errands: VecDeque<Order>,
    last_ticket: u64,
}

/// A range that was handed out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Number of the ticket.
    pub ticket: u64,
    /// Of which dump.
    pub dump: DumpId,
    /// Index of the table in the dump.
    pub table: u32,
    /// Generation of the table.
    pub generation: u32,
    /// The source whose rows it has.
    pub source: String,
    /// Which heap.
    pub heap: Heap,
    /// Which of its rows.
    pub extent: Extent,
    /// Only the rows with these keys.
    pub keys: Option<KeyRange>,
    /// From which replica.
    pub replica: String,
    /// The node that reads it.
    pub node: String,
    /// Bytes a second that it may read, at most: its share of what the dump may, and the replica gives.
    pub rate_bytes_per_second: Option<u64>,
    /// Ranges of the dump that are read at once, at most.
    pub parallel: u32,
    /// The position that its snapshot must reach, whatever the session has delivered.
    pub at_least: Lsn,
}

#[derive(Clone, Debug)]
struct Running {
    dump: DumpId,
    table: u32,
    generation: u32,
    extent: Extent,
    place: Place,
    since: Duration,
    /// Bytes that the dump's rate was charged with.
    charged: u64,
    /// Bytes that the replica's rate was charged with; 0 without one.
    replica_charged: u64,
    /// Bytes a second that it was given of what the replica gives.
    share: u64,
    /// The server has said that there are no more rows.
    is_read: bool,
    tries: Tries,
}

impl Running {
    /// Bytes that it has read by now, at most: it kept to its share of what it was charged with.
    fn read_at_most(&self, now: Duration) -> u64 {
        let nanos = now.saturating_sub(self.since).as_nanos();
        let bytes = u128::from(self.share) * nanos / 1_000_000_000;
        u64::try_from(bytes).map_or(self.replica_charged, |bytes| {
            bytes.min(self.replica_charged)
        })
    }
}

impl Schedule {
    /// Makes a schedule of a node that is alone, and knows nothing yet. Its first ticket follows
    /// `last_ticket`, so that tickets of an earlier life are strangers.
    #[must_use]
    pub fn new(last_ticket: u64) -> Self {
        Self::on("", NODE_SEATS_MAX, last_ticket)
    }

    /// The same on a node that reads so many ranges at once, at most.
    #[must_use]
    pub fn on(node: &str, seats: u32, last_ticket: u64) -> Self {
        Self {
            last_ticket,
            nodes: Nodes::new(node, seats),
            ..Self::default()
        }
    }

    /// Takes over what was agreed on. Cheap when little changed.
    pub fn sync(&mut self, state: &State) {
        self.jobs
            .retain(|id, _| state.dumps.get(id).is_some_and(|dump| !dump.is_over()));
        for (id, dump) in &state.dumps {
            if dump.is_over() {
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
            .retain(|name, _| state.readable(name).is_some());
        for replica in state.all_readable() {
            let (name, replica) = (&replica.name, &*replica);
            let book = self.replicas.entry(name.clone()).or_default();
            // Another server under an old name is asked anew.
            if book.definition.as_ref() != Some(replica) {
                *book = ReplicaBook {
                    definition: Some(replica.clone()),
                    reading: book.reading,
                    rates: book.rates.clone(),
                    ..ReplicaBook::default()
                };
                self.nodes.set_own(name, false);
            }
            book.rates.set_limit(state.replica_rate(name));
        }
        self.nodes
            .forget_replicas(|name| state.readable(name).is_some());
        self.drop_done_errands();
    }

    /// Records how a replica is, as this node sees it.
    pub fn set_health(&mut self, replica: &str, health: ReplicaHealth) {
        if let Some(book) = self.replicas.get_mut(replica) {
            let is_ready = matches!(health, ReplicaHealth::Ready { .. });
            self.nodes.set_own(replica, is_ready);
            book.health = health;
        }
    }

    /// Hands out the next range that is due for a subscription whose session is on the asking node.
    pub fn pull(
        &mut self,
        (stream, consumer): (&str, &str),
        asking: &str,
        now: Duration,
    ) -> Option<Assignment> {
        let is_asked = |job: &&mut Job| {
            let dump = &job.dump;
            dump.stream == stream && dump.consumer == consumer && dump.state == DumpState::Active
        };
        let mut turns = Vec::new();
        for job in self.jobs.values_mut().filter(is_asked) {
            job.asked_at = Some(now);
            turns.push((job.turn(), job.dump.id));
        }
        turns.sort_unstable();
        turns
            .into_iter()
            .find_map(|(_, id)| self.pull_from(id, asking, now))
    }

    fn pull_from(&mut self, id: DumpId, asking: &str, now: Duration) -> Option<Assignment> {
        let job = self.jobs.get(&id)?;
        if !job.may_begin(now) || !job.has_work(now) {
            return None;
        }
        let tries = job.next_retry(now).map(|retry| retry.tries.clone());
        let Some(place) = self.free_place((id, asking), &tries.unwrap_or_default(), now) else {
            self.set_hungry(id, now);
            return None;
        };
        let share = self.share(&place.replica, now);
        let job = self.jobs.get_mut(&id)?;
        let work = job.take_work(self.replicas.get(&place.replica)?, share, now)?;
        let charged = job.charge(&work, now);
        self.last_ticket += 1;
        job.hungry_until = None;
        job.last_ticket = self.last_ticket;
        job.reading += 1;
        let rates = job.rate_share().into_iter().chain(share);
        let mut replica_charged = 0;
        if let Some(book) = self.replicas.get_mut(&place.replica) {
            book.reading += 1;
            book.last_ticket = self.last_ticket;
            replica_charged = book.rates.begin(share.unwrap_or(0), charged, now);
        }
        self.nodes.set_last_ticket(&place.node, self.last_ticket);
        let dump = Arc::clone(&job.dump);
        let table = dump.table(work.table)?;
        let running = Running {
            dump: id,
            table: work.table,
            generation: table.generation,
            extent: work.extent,
            place: place.clone(),
            since: now,
            charged,
            replica_charged,
            share: share.unwrap_or(0),
            is_read: false,
            tries: work.tries,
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
            replica: place.replica,
            node: place.node,
            rate_bytes_per_second: rates.min(),
            parallel: dump.options.parallel,
            at_least: table.layout.planned_at,
        })
    }

    /// Forgets errands about what is over, failed or of another generation.
    fn drop_done_errands(&mut self) {
        let jobs = &self.jobs;
        self.errands.retain(|order| {
            let (dump, table, generation) = order.errand.about();
            let table = jobs.get(&dump).and_then(|job| job.dump.table(table));
            table.is_some_and(|table| table.generation == generation && table.failure.is_none())
        });
    }

    /// Takes over what other nodes say that they can read. Ranges that a node has keep it: whoever
    /// takes the rows sees first that it is gone, and gives them back.
    pub fn set_others(&mut self, others: BTreeMap<String, NodeReach>) {
        self.nodes.set_others(others);
    }

    /// Returns how many ranges each node is reading.
    #[must_use]
    pub fn reading_by_node(&self) -> BTreeMap<&str, u32> {
        let mut counts = BTreeMap::new();
        for range in self.running.values().filter(|range| !range.is_read) {
            *counts.entry(range.place.node.as_str()).or_default() += 1;
        }
        counts
    }

    /// Returns how many nodes may read from a replica.
    #[must_use]
    pub fn node_count(&self, replica: &str) -> usize {
        self.nodes.reaching(replica).count()
    }

    /// Returns how a replica is, for all nodes together: one that this node cannot ask is fit to be
    /// read when another node says so.
    fn health(&self, name: &str, book: &ReplicaBook) -> ReplicaHealth {
        let is_ready = matches!(book.health, ReplicaHealth::Ready { .. });
        if !is_ready && self.is_ready(name, book) {
            // How far it is behind stands in no report; it is not too far.
            let lag = Duration::ZERO;
            return ReplicaHealth::Ready { lag };
        }
        book.health.clone()
    }

    fn is_ready(&self, name: &str, book: &ReplicaBook) -> bool {
        match book.health {
            ReplicaHealth::Ready { .. } => true,
            ReplicaHealth::Unknown | ReplicaHealth::Unusable { .. } => {
                self.nodes.is_reached_elsewhere(name)
            }
            ReplicaHealth::Behind { .. } | ReplicaHealth::Busy { .. } => false,
        }
    }

    /// Returns how many ranges may be read from a replica beside those that are.
    fn free_ranges(&self, name: &str, book: &ReplicaBook) -> u32 {
        if self.is_ready(name, book) {
            book.ranges_max().saturating_sub(book.reading)
        } else {
            0
        }
    }

    /// The same for now: a replica that was read as much as it may is rested.
    fn free_now(&self, name: &str, book: &ReplicaBook, now: Duration) -> u32 {
        let free = self.free_ranges(name, book);
        match self.share_of(book, now) {
            Share::Unlimited => free,
            Share::Bytes(_, count) => free.min(count),
            Share::Nothing => 0,
        }
    }

    /// Returns the bytes a second that a replica gives to the next range; `None` for all it can.
    fn share(&self, replica: &str, now: Duration) -> Option<u64> {
        match self.share_of(self.replicas.get(replica)?, now) {
            Share::Bytes(bytes, _) => Some(bytes),
            Share::Unlimited | Share::Nothing => None,
        }
    }

    fn share_of(&self, book: &ReplicaBook, now: Duration) -> Share {
        if book.rates.rested_at().is_none() {
            return Share::Unlimited;
        }
        let Some(definition) = &book.definition else {
            return Share::Nothing;
        };
        // As many as may be read from it at once, when every dump that is asked for has as many as it wants.
        let source = definition.source.as_str();
        let jobs = self.jobs.values();
        let jobs = jobs.filter(|job| job.is_wanted(now) && job.dump.source == source);
        let wanted = jobs.fold(0_u32, |sum, job| {
            sum.saturating_add(job.dump.options.parallel.min(RANGES_OPEN_MAX))
        });
        let books = self.replicas.iter();
        let ready = books.filter(|(name, book)| book.is_of(source) && self.is_ready(name, book));
        let ready = u32::try_from(ready.count()).unwrap_or(u32::MAX);
        let parts = wanted
            .div_ceil(ready.max(1))
            .clamp(1, book.ranges_max().max(1));
        book.rates.share(parts, now)
    }

    /// Finds the place where the next range of a dump shall be read: the least loaded replica that may,
    /// and the asking node or the one with the most room that reaches it; rather not those that failed with
    /// the range. Equal ones take turns. Leaves room for hungry dumps whose turn is before.
    ///
    /// A range gets its node when somebody takes it, never before. So none waits at a busy node while
    /// another is idle: the node of the session reads, from where the rows go no further, as long as it does
    /// not read much more than another; then whoever has the most room, up to the last range.
    fn free_place(
        &self,
        (id, asking): (DumpId, &str),
        tries: &Tries,
        now: Duration,
    ) -> Option<Place> {
        let job = self.jobs.get(&id)?;
        let taken = self.reading_by_node();
        let is_reached = |replica: &str| {
            let mut nodes = self.nodes.reaching(replica);
            nodes.any(|(node, reach)| reach.seats > taken.get(node).copied().unwrap_or_default())
        };
        let usable = || {
            let books = self.replicas.iter();
            books.filter(|(name, book)| {
                job.has_work_on(book, now) && self.free_now(name, book, now) > 0 && is_reached(name)
            })
        };
        let free: u32 = usable()
            .map(|(name, book)| self.free_now(name, book, now))
            .sum();
        let before = self.hungry_before(job, now);
        if u32::try_from(before).is_ok_and(|before| free <= before) {
            return None;
        }
        let rank = |(name, book): &(&String, &ReplicaBook)| {
            let is_avoided = tries.avoid.as_ref() == Some(*name);
            (is_avoided, book.load(), book.last_ticket)
        };
        let (replica, _) = usable().min_by_key(rank)?;
        let node = self.free_node(replica, asking, tries)?;
        Some(Place {
            replica: replica.clone(),
            node,
        })
    }

    /// Finds the node that shall read a range from a replica for a session of the asking node.
    fn free_node(&self, replica: &str, asking: &str, tries: &Tries) -> Option<String> {
        let taken = self.reading_by_node();
        let taken = |node: &str| taken.get(node).copied().unwrap_or_default();
        let free = || {
            let nodes = self.nodes.reaching(replica);
            nodes.filter(|(node, reach)| reach.seats > taken(node))
        };
        let fewest = free().map(|(node, _)| taken(node)).min()?;
        let rank = |(node, reach): &(&str, &NodeReach)| {
            let is_avoided = tries.avoid_node.as_deref() == Some(*node);
            let is_asking = *node == asking && taken(node) < fewest + OWN_RANGES_MORE;
            let free = u64::from(reach.seats.saturating_sub(taken(node)));
            let load = 1_000 - free * 1_000 / u64::from(reach.seats.max(1));
            let last_ticket = self.nodes.last_tickets.get(*node).copied();
            (is_avoided, !is_asking, load, last_ticket)
        };
        free().min_by_key(rank).map(|(node, _)| node.to_owned())
    }

    /// Counts the hungry dumps of the same source whose turn is before that of a dump.
    fn hungry_before(&self, job: &Job, now: Duration) -> usize {
        let is_before = |other: &&Job| {
            other.dump.id != job.dump.id
                && other.dump.source == job.dump.source
                && other.is_hungry(now)
                && other.turn() < job.turn()
        };
        self.jobs.values().filter(is_before).count()
    }

    /// Reserves the next free replica for a dump, if there is one to become free.
    fn set_hungry(&mut self, id: DumpId, now: Duration) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let mut books = self.replicas.iter();
        let may_come =
            books.any(|(name, book)| job.has_work_on(book, now) && self.is_ready(name, book));
        if may_come && let Some(job) = self.jobs.get_mut(&id) {
            job.hungry_until = Some(now + HUNGER);
        }
    }

    /// Returns the next moment after `now` at which something may be due that is not due now.
    #[must_use]
    pub fn next_due(&self, now: Duration) -> Option<Duration> {
        let jobs = self.jobs.values().filter(|job| job.is_active());
        let of_jobs = jobs.flat_map(|job| job.dues());
        let of_errands = self.errands.iter().map(|order| order.due);
        let of_replicas = self.replicas.values();
        let of_replicas = of_replicas.filter_map(|book| book.rates.rested_at());
        let all = of_jobs.chain(of_errands).chain(of_replicas);
        all.filter(|due| *due > now).min()
    }

    /// Returns how long a running range has been running.
    #[must_use]
    pub fn age(&self, ticket: u64, now: Duration) -> Option<Duration> {
        let running = self.running.get(&ticket)?;
        Some(now.saturating_sub(running.since))
    }

    /// Returns the number of the newest ticket.
    #[must_use]
    pub const fn last_ticket(&self) -> u64 {
        self.last_ticket
    }
}

/// Makes the book of a dump that is new to the schedule. Ranges of it may be running all the same: it
/// had failed with a table, and was tried again before the others had ended.
fn new_job(
    dump: &Arc<Dump>,
    running: &BTreeMap<u64, Running>,
    recording: &BTreeMap<u64, Running>,
) -> Job {
    let mut job = Job::new(Arc::clone(dump));
    let is_of = |range: &&Running| range.dump == dump.id;
    for range in running.values().filter(is_of) {
        job.reading += u32::from(!range.is_read);
        job.leave_out(range.table, range.generation, range.extent);
    }
    for range in recording.values().filter(is_of) {
        job.leave_out(range.table, range.generation, range.extent);
    }
    job
}

#[cfg(test)]
mod tests;
