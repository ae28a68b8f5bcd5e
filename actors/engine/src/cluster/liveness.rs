//! Failure detection: the Raft leader derives node liveness from heartbeats.
//!
//! This is soft state on the leader and is never replicated. A new leader starts with only the node
//! names. A node counts as down if there is proof (its sockets closed and nothing listens at its
//! address), or if its heartbeats time out. A false positive causes a reassignment but never loses
//! a change: epochs, the change log and the slot fence the old owner.
//!
//! # Invariants
//!
//! - A node holds its lease for at most [`LEASE`] after sending a heartbeat that the leader
//!   acknowledged. The leader declares the node down only [`HEARTBEAT_TIMEOUT`] after receiving a
//!   heartbeat. Each side uses its own monotonic clock, so clocks are never compared across nodes.
//! - A leader acknowledges a heartbeat only if a quorum confirmed its leadership, in a round that
//!   began at most [`QUORUM_AGE_MAX`] before the heartbeat arrived. The next leader is elected after
//!   that round began. It therefore declares no node down until the leases renewed by its
//!   predecessor have expired.
//!
//! [`LEASE`] and [`HEARTBEAT_TIMEOUT`] are defaults. With other values, the invariants hold if every
//! node's timeout exceeds every node's lease by at least [`QUORUM_AGE_MAX`].

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{cluster::State, dump::schedule::NodeReach};

/// Interval between heartbeats. A node also sends one immediately when its status changes.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// How long a node keeps its agents without an acknowledged heartbeat. Long enough for a few lost
/// heartbeats and a Raft election.
pub const LEASE: Duration = Duration::from_millis(1_200);

/// A node is declared down after this long without a heartbeat. Longer than [`LEASE`], so that its
/// agents stop before their replacements start.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum age of the quorum round that allows the leader to acknowledge a heartbeat, from the
/// round's start to the heartbeat's arrival. This is the margin between a lease's expiry and the
/// earliest time at which a new leader may declare the node down.
pub const QUORUM_AGE_MAX: Duration = HEARTBEAT_TIMEOUT.saturating_sub(LEASE);

/// A source that its owner cannot reach for this long moves to a node that can reach it. A server
/// restart takes less time.
pub const UNREACHABLE_MAX: Duration = Duration::from_secs(5);

/// The status that a node sends with each heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The node is shutting down, so its work must be reassigned.
    pub is_draining: bool,
    /// The node's disk is full, so it cannot store cluster state updates.
    pub is_full: bool,
    /// Sources whose PostgreSQL server the node cannot reach.
    pub unreachable: BTreeSet<String>,
    /// The node's ability to read dump ranges.
    pub reach: NodeReach,
}

/// A node's liveness, as determined by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLiveness {
    /// Heartbeats are arriving.
    Alive,
    /// Heartbeats have timed out.
    Silent,
    /// The node's process is known to have exited.
    Gone,
    /// The node is shutting down.
    Draining,
}

impl NodeLiveness {
    /// Returns whether the node is still doing its work.
    #[must_use]
    pub const fn is_up(self) -> bool {
        matches!(self, Self::Alive | Self::Draining)
    }

    /// Returns the state's stable name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Silent => "silent",
            Self::Gone => "gone",
            Self::Draining => "draining",
        }
    }
}

/// The leader's liveness table for all nodes. Times are offsets from an arbitrary fixed instant.
#[derive(Clone, Debug)]
pub struct Liveness {
    began: Duration,
    /// A node is declared down after this long without a heartbeat.
    timeout: Duration,
    nodes: BTreeMap<String, NodeEntry>,
}

#[derive(Clone, Debug, Default)]
struct NodeEntry {
    /// Time of the last heartbeat. `None` before the first one.
    last_heartbeat: Option<Duration>,
    is_gone: bool,
    report: NodeReport,
    /// When the node first reported a full disk.
    full_since: Option<Duration>,
    /// For each unreachable source, when the node first reported it.
    unreachable_since: BTreeMap<String, Duration>,
}

impl Liveness {
    /// Creates the table for a new leader. Every node counts as alive until it has had time to send
    /// a heartbeat.
    #[must_use]
    pub const fn new(now: Duration) -> Self {
        Self::with_timeout(now, HEARTBEAT_TIMEOUT)
    }

    /// Like `new`, with `timeout` instead of [`HEARTBEAT_TIMEOUT`].
    #[must_use]
    pub const fn with_timeout(now: Duration, timeout: Duration) -> Self {
        Self {
            began: now,
            timeout,
            nodes: BTreeMap::new(),
        }
    }

    /// Records a heartbeat. Returns whether anything changed: the node was not known to be alive,
    /// or its report differs from the previous one.
    pub fn record_heartbeat(&mut self, node: &str, report: NodeReport, now: Duration) -> bool {
        let was_alive = self.is_alive(node, now);
        let seen = self.nodes.entry(node.to_owned()).or_default();
        let is_news = !was_alive || seen.last_heartbeat.is_none() || seen.report != report;
        let before = std::mem::take(&mut seen.unreachable_since);
        let since = |name: &String| (name.clone(), before.get(name).copied().unwrap_or(now));
        seen.unreachable_since = report.unreachable.iter().map(since).collect();
        let full_since = seen.full_since.unwrap_or(now);
        seen.full_since = report.is_full.then_some(full_since);
        seen.last_heartbeat = seen.last_heartbeat.max(Some(now));
        seen.is_gone = false;
        seen.report = report;
        is_news
    }

    /// Records proof that a node's process has exited. The node's next heartbeat clears it.
    pub fn mark_gone(&mut self, node: &str) {
        self.nodes.entry(node.to_owned()).or_default().is_gone = true;
    }

    #[must_use]
    pub fn is_alive(&self, node: &str, now: Duration) -> bool {
        let Some(seen) = self.nodes.get(node) else {
            return now.saturating_sub(self.began) < self.timeout;
        };
        let last_seen = seen.last_heartbeat.unwrap_or(self.began);
        !seen.is_gone && now.saturating_sub(last_seen) < self.timeout
    }

    #[must_use]
    pub fn node_liveness(&self, node: &str, now: Duration) -> NodeLiveness {
        let seen = self.nodes.get(node);
        match seen {
            Some(seen) if seen.is_gone => NodeLiveness::Gone,
            _ if !self.is_alive(node, now) => NodeLiveness::Silent,
            Some(seen) if seen.report.is_draining => NodeLiveness::Draining,
            _ => NodeLiveness::Alive,
        }
    }

    /// Returns whether `source` may be assigned to `node`. The node must be alive, have sent a
    /// heartbeat and reach the source's server. It must not be draining or have a full disk, which
    /// would keep it from seeing the assignment.
    #[must_use]
    pub fn is_candidate(&self, node: &str, source: &str, now: Duration) -> bool {
        self.is_alive(node, now)
            && self.nodes.get(node).is_some_and(|seen| {
                seen.last_heartbeat.is_some()
                    && !seen.report.is_draining
                    && !seen.report.is_full
                    && !seen.report.unreachable.contains(source)
            })
    }

    /// Returns the nodes that report a full disk.
    #[must_use]
    pub fn disk_full_nodes(&self) -> BTreeSet<String> {
        let full = self.nodes.iter().filter(|(_, seen)| seen.report.is_full);
        full.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the nodes that may be assigned dump ranges, each with its reported ability to read
    /// them. They must be alive, have sent a heartbeat and not be draining.
    #[must_use]
    pub fn readers(&self, state: &State, now: Duration) -> BTreeMap<String, NodeReach> {
        let reports = self.nodes.iter().filter(|(node, seen)| {
            let is_there = seen.last_heartbeat.is_some() && self.is_alive(node, now);
            is_there && !seen.report.is_draining && state.nodes.contains_key(*node)
        });
        reports
            .map(|(node, seen)| (node.clone(), seen.report.reach.clone()))
            .collect()
    }

    /// Returns whether `node` keeps a source that it owns. The node must be alive and not draining.
    /// It loses the source after `UNREACHABLE_MAX` without access to the source's server or with a
    /// full disk.
    #[must_use]
    pub fn keeps_source(&self, node: &str, source: &str, now: Duration) -> bool {
        let Some(seen) = self.nodes.get(node) else {
            return self.is_alive(node, now);
        };
        let unreachable = seen.unreachable_since.get(source).into_iter();
        let mut since = unreachable.chain(&seen.full_since);
        let is_cut_off = since.any(|since| now.saturating_sub(*since) >= UNREACHABLE_MAX);
        self.is_alive(node, now) && !seen.report.is_draining && !is_cut_off
    }

    /// Returns whether no other node could take over from `node`, because all others are down or
    /// draining. A node that has not had time to send a heartbeat counts as available.
    #[must_use]
    pub fn has_no_successor(&self, state: &State, node: &str, now: Duration) -> bool {
        let mut others = state.nodes.keys().filter(|other| *other != node);
        others.all(|other| self.node_liveness(other, now) != NodeLiveness::Alive)
    }

    /// Returns the next time at which a node's heartbeat or an unreachable source times out.
    /// Placement must be re-evaluated then, unless a heartbeat arrives earlier.
    #[must_use]
    pub fn next_deadline(&self, state: &State, now: Duration) -> Option<Duration> {
        let silence = state.nodes.keys().filter_map(|node| {
            let seen = self.nodes.get(node);
            let last_seen = seen
                .and_then(|seen| seen.last_heartbeat)
                .unwrap_or(self.began);
            (!seen.is_some_and(|seen| seen.is_gone)).then(|| last_seen.saturating_add(self.timeout))
        });
        let distance = self.nodes.values().flat_map(|seen| {
            let since = seen.unreachable_since.values().chain(&seen.full_since);
            since.map(|since| since.saturating_add(UNREACHABLE_MAX))
        });
        silence.chain(distance).filter(|at| *at > now).min()
    }
}

/// A node's local view of its lease, which allows it to keep running its assigned work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    duration: Duration,
    until: Duration,
}

impl Lease {
    /// Creates a lease that is not held yet. Each renewal lasts for `duration`.
    #[must_use]
    pub const fn new(duration: Duration) -> Self {
        Self {
            duration,
            until: Duration::ZERO,
        }
    }

    /// Extends the lease after the leader acknowledged the heartbeat sent at `sent`.
    pub fn renewed(&mut self, sent: Duration) {
        self.until = self.until.max(sent.saturating_add(self.duration));
    }

    #[must_use]
    pub fn is_held(&self, now: Duration) -> bool {
        now < self.until
    }

    /// Returns when the lease expires unless it is renewed.
    #[must_use]
    pub const fn until(&self) -> Duration {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::fixtures::add_nodes;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_new_leader_gives_every_node_time_to_report() {
        let liveness = Liveness::new(ms(100));
        assert!(liveness.is_alive("n1", ms(100)));
        assert!(
            !liveness.is_candidate("n1", "shop", ms(100)),
            "no heartbeat was received yet"
        );
        assert!(!liveness.is_alive("n1", ms(100) + HEARTBEAT_TIMEOUT));
    }

    #[test]
    fn the_lease_and_the_timeout_can_be_configured() {
        let mut lease = Lease::new(ms(4_000));
        assert!(!lease.is_held(ms(0)));
        lease.renewed(ms(10));
        assert_eq!(lease.until(), ms(4_010));

        let mut state = State::default();
        add_nodes(&mut state, &["n1"]);
        let mut liveness = Liveness::with_timeout(ms(0), ms(5_000));
        assert!(liveness.is_alive("n1", ms(4_999)));
        liveness.record_heartbeat("n1", NodeReport::default(), ms(10));
        assert_eq!(liveness.next_deadline(&state, ms(10)), Some(ms(5_010)));
        assert!(liveness.is_alive("n1", ms(5_009)));
        assert!(!liveness.is_alive("n1", ms(5_010)));
    }

    #[test]
    fn a_timeout_or_proven_failure_marks_a_node_down_until_its_next_heartbeat() {
        let mut liveness = Liveness::new(ms(0));
        liveness.record_heartbeat("n1", NodeReport::default(), ms(10));
        assert!(liveness.is_candidate("n1", "shop", ms(1_000)));
        assert!(!liveness.is_alive("n1", ms(10) + HEARTBEAT_TIMEOUT));
        liveness.record_heartbeat("n1", NodeReport::default(), ms(3_000));
        assert!(liveness.is_alive("n1", ms(3_000)));
        liveness.mark_gone("n1");
        assert!(!liveness.is_alive("n1", ms(3_000)));
        liveness.record_heartbeat("n1", NodeReport::default(), ms(3_010));
        assert!(liveness.is_alive("n1", ms(3_010)));
    }

    #[test]
    fn a_node_is_stranded_when_all_others_are_down_or_draining() {
        let mut state = State::default();
        add_nodes(&mut state, &["n1", "n2", "n3"]);
        let mut liveness = Liveness::new(ms(0));
        let stops = NodeReport {
            is_draining: true,
            ..NodeReport::default()
        };
        liveness.record_heartbeat("n1", stops.clone(), ms(10));
        liveness.record_heartbeat("n2", stops.clone(), ms(10));
        assert!(
            !liveness.has_no_successor(&state, "n1", ms(10)),
            "n3 has sent no heartbeat yet"
        );
        liveness.record_heartbeat("n3", NodeReport::default(), ms(10));
        assert!(!liveness.has_no_successor(&state, "n1", ms(10)));
        assert!(liveness.has_no_successor(&state, "n3", ms(10)));
        let silent = ms(10) + HEARTBEAT_TIMEOUT;
        liveness.record_heartbeat("n1", stops.clone(), silent);
        assert!(
            liveness.has_no_successor(&state, "n1", silent),
            "n3 is silent"
        );
        liveness.record_heartbeat("n3", stops, silent);
        assert!(
            liveness.has_no_successor(&state, "n1", silent),
            "all nodes are stopping"
        );
        liveness.record_heartbeat("n2", NodeReport::default(), silent);
        assert!(!liveness.has_no_successor(&state, "n1", silent));
        liveness.mark_gone("n2");
        assert!(liveness.has_no_successor(&state, "n1", silent));
        assert!(Liveness::new(ms(0)).has_no_successor(&State::default(), "n1", ms(0)));
    }

    #[test]
    fn only_live_non_draining_nodes_are_assigned_ranges() {
        let mut state = State::default();
        add_nodes(&mut state, &["n1", "n2", "n3"]);
        let reach = NodeReach {
            ranges_max: 4,
            replicas: BTreeSet::from(["r1".to_owned()]),
        };
        let report = |is_draining| NodeReport {
            is_draining,
            reach: reach.clone(),
            ..NodeReport::default()
        };
        let mut liveness = Liveness::new(ms(0));
        assert!(
            liveness.readers(&state, ms(1)).is_empty(),
            "no heartbeat was received yet"
        );
        for node in ["n1", "n2", "n3", "stranger"] {
            liveness.record_heartbeat(node, report(false), ms(10));
        }
        liveness.record_heartbeat("n2", report(true), ms(20));
        liveness.mark_gone("n3");
        let wanted = BTreeMap::from([("n1".to_owned(), reach.clone())]);
        assert_eq!(liveness.readers(&state, ms(20)), wanted);
        assert!(
            liveness
                .readers(&state, ms(10) + HEARTBEAT_TIMEOUT)
                .is_empty()
        );
    }

    #[test]
    fn an_owner_keeps_an_unreachable_source_for_a_grace_period() {
        let mut liveness = Liveness::new(ms(0));
        let report = NodeReport {
            unreachable: BTreeSet::from(["shop".to_owned()]),
            ..NodeReport::default()
        };
        liveness.record_heartbeat("n1", report.clone(), ms(0));
        assert!(liveness.keeps_source("n1", "shop", ms(10)));
        assert!(!liveness.is_candidate("n1", "shop", ms(10)));
        let later = UNREACHABLE_MAX + ms(1);
        liveness.record_heartbeat("n1", report, later);
        assert!(!liveness.keeps_source("n1", "shop", later));
        assert!(liveness.keeps_source("n1", "other", later));
        liveness.record_heartbeat("n1", NodeReport::default(), later);
        assert!(liveness.keeps_source("n1", "shop", later));
    }

    #[test]
    fn a_node_with_a_full_disk_gets_no_sources_and_loses_its_own_after_a_delay() {
        let mut liveness = Liveness::new(ms(0));
        let report = NodeReport {
            is_full: true,
            ..NodeReport::default()
        };
        liveness.record_heartbeat("n1", report.clone(), ms(10));
        assert!(!liveness.is_candidate("n1", "shop", ms(10)));
        assert!(
            liveness.keeps_source("n1", "shop", ms(10)),
            "the failure may be transient"
        );
        let later = UNREACHABLE_MAX + ms(10);
        liveness.record_heartbeat("n1", report, later);
        assert!(!liveness.keeps_source("n1", "shop", later));
        liveness.record_heartbeat("n1", NodeReport::default(), later);
        assert!(liveness.keeps_source("n1", "shop", later));
        assert!(liveness.is_candidate("n1", "shop", later));
    }

    proptest! {
        /// A leader may be deposed at any time after its last quorum round and still acknowledge
        /// heartbeats. No lease that it renews may outlast the next leader's timeout.
        #[test]
        fn a_lease_from_the_old_leader_expires_before_the_new_one_marks_the_node_down(
            round in 1_000_u64..100_000,
            elected_after in 0_u64..2_000,
            received_after in 0_u64..=300,
            travel in 0_u64..1_000,
        ) {
            prop_assert_eq!(QUORUM_AGE_MAX, ms(300));
            let next = Liveness::new(ms(round + elected_after));
            let mut lease = Lease::new(LEASE);
            lease.renewed(ms((round + received_after).saturating_sub(travel)));
            prop_assert!(next.is_alive("n1", lease.until().saturating_sub(ms(1))));
        }

        /// For any network delays, the leader declares a node down only after the node's lease has
        /// expired. `skew` is the offset between the two clocks.
        #[test]
        fn a_lease_expires_before_the_node_is_marked_down(
            skew in 0_u64..100_000,
            trips in proptest::collection::vec((1_u64..900, 0_u64..400, any::<bool>()), 1..30),
        ) {
            let mut liveness = Liveness::new(ms(skew));
            let (mut lease, mut now) = (Lease::new(LEASE), ms(0));
            let mut has_heartbeat = false;
            for (pause, travel, has_response) in trips {
                now += ms(pause);
                let received = now + ms(travel);
                liveness.record_heartbeat("n1", NodeReport::default(), received + ms(skew));
                has_heartbeat = true;
                if has_response {
                    lease.renewed(now);
                }
            }
            prop_assume!(has_heartbeat);
            let is_alive = |at: Duration| liveness.is_alive("n1", at + ms(skew));
            let end = lease.until();
            if end > Duration::ZERO {
                prop_assert!(is_alive(end.saturating_sub(ms(1))) || !lease.is_held(end));
                prop_assert!(is_alive(end.saturating_sub(ms(1))));
            }
        }
    }
}
