//! Tests of range placement across nodes, of node loss, and of tables pinned to a logical replica.

use super::*;
use crate::{
    cluster::{Pin, Replica, ReplicaKind},
    dump::KeyRange,
};

/// Returns the report of a node that can reach `replicas`.
fn reach(ranges_max: u32, replicas: &[&str]) -> NodeReach {
    NodeReach {
        ranges_max,
        replicas: replicas.iter().map(|name| (*name).to_owned()).collect(),
    }
}

impl Harness {
    /// Creates a harness whose scheduler runs on node `n1`.
    fn of_nodes(ranges_max: &[u32], permits: u32) -> Self {
        let mut harness = Self::new(ranges_max);
        harness.schedule = Schedule::on("n1", permits, 0);
        harness.sync();
        harness
    }

    fn others(&mut self, others: &[(&str, NodeReach)]) {
        let others = others.iter().cloned();
        let others = others.map(|(name, reach)| (name.to_owned(), reach));
        self.schedule.set_others(others.collect());
    }

    /// Pulls until no range is available, and returns the node of each range.
    fn nodes(&mut self) -> Vec<String> {
        let pulled = std::iter::from_fn(|| self.pull("a"));
        pulled.map(|assignment| assignment.node).collect()
    }
}

#[test]
fn ranges_are_spread_round_robin_over_equal_nodes() {
    let mut harness = Harness::of_nodes(&[6], 8);
    harness.others(&[("n2", reach(8, &["r1"])), ("n3", reach(8, &["r1"]))]);
    harness.create("a", small(9), 1_000);
    assert_eq!(harness.nodes(), ["n1", "n2", "n3", "n1", "n2", "n3"]);

    let mut harness = Harness::of_nodes(&[1], 8);
    harness.others(&[("n2", reach(8, &["r1"])), ("n3", reach(8, &["r1"]))]);
    harness.create("a", small(1), 1_000);
    let mut nodes = Vec::new();
    for _ in 0..4 {
        let range = harness.pull("a").unwrap();
        harness.finish(range.ticket);
        nodes.push(range.node);
    }
    assert_eq!(nodes, ["n1", "n2", "n3", "n1"], "one after another too");
}

/// Pulls one range for consumer `a` from each node in `session_nodes`, and returns the nodes chosen to
/// read them.
fn nodes_for(harness: &mut Harness, session_nodes: &[&str]) -> Vec<String> {
    let pulled = session_nodes
        .iter()
        .map(|node| harness.pull_at(node, "a").unwrap());
    pulled.map(|assignment| assignment.node).collect()
}

#[test]
fn the_node_of_the_session_is_preferred_up_to_a_load_bias() {
    let mut harness = Harness::of_nodes(&[64], 8);
    harness.others(&[("n2", reach(8, &["r1"])), ("n3", reach(8, &["r1"]))]);
    harness.create("a", small(64), 1_000);
    // Up to the default parallelism, ranges are read on the session's own node.
    assert_eq!(LOCAL_RANGES_BIAS, 2);
    let session_nodes = ["n3", "n2", "n1", "n1", "n2", "n3"];
    assert_eq!(nodes_for(&mut harness, &session_nodes), session_nodes);
    // With all sessions on one node, that node gets two extra ranges. After that the nodes take
    // turns.
    let nodes = nodes_for(&mut harness, &["n2"; 6]);
    assert_eq!(nodes, ["n2", "n2", "n1", "n3", "n2", "n1"]);
    // For an unknown requesting node, the node with the most free capacity reads.
    let nodes = nodes_for(&mut harness, &["x", "x"]);
    assert_eq!(nodes, ["n3", "n1"]);
}

#[test]
fn a_requesting_node_without_capacity_or_access_is_not_assigned_the_range() {
    let mut harness = Harness::of_nodes(&[64], 1);
    let others = [("n2", reach(8, &["r1"])), ("n3", reach(8, &["x"]))];
    harness.others(&others);
    harness.create("a", small(64), 1_000);
    // A node does not read if it has no free capacity or cannot reach the dump source.
    let nodes = nodes_for(&mut harness, &["n1", "n1", "n3"]);
    assert_eq!(nodes, ["n1", "n2", "n2"]);

    let mut harness = Harness::of_nodes(&[64], 8);
    harness.others(&others);
    harness.create("a", small(64), 1_000);
    let range = harness.pull_at("n2", "a").unwrap();
    assert_eq!(range.node, "n2");
    // The range failed on n2, so it moves elsewhere even though its session is on n2.
    harness.give_up(range.ticket, RangeFailure::NodeLost("gone".to_owned()));
    let again = harness.pull_at("n2", "a").unwrap();
    assert_eq!((again.extent, again.node.as_str()), (range.extent, "n1"));
}

#[test]
fn nodes_are_assigned_ranges_up_to_their_capacity() {
    let mut harness = Harness::of_nodes(&[64], 2);
    harness.others(&[("n2", reach(8, &["r1"])), ("n3", reach(0, &["r1"]))]);
    harness.create("a", small(64), 1_000);
    let nodes = harness.nodes();
    let count = |name: &str| nodes.iter().filter(|node| *node == name).count();
    assert_eq!((count("n1"), count("n2"), count("n3")), (2, 8, 0));
    let wanted = BTreeMap::from([("n1", 2), ("n2", 8)]);
    assert_eq!(harness.schedule.reading_by_node(), wanted);
}

#[test]
fn the_range_limit_of_a_replica_applies_across_all_nodes() {
    let mut harness = Harness::of_nodes(&[3], 8);
    harness.others(&[("n2", reach(8, &["r1"])), ("n3", reach(8, &["r1"]))]);
    harness.create("a", small(9), 1_000);
    harness.create("a", small(9), 1_000);
    assert_eq!(harness.nodes().len(), 3);
}

#[test]
fn a_node_reads_only_from_replicas_it_can_reach() {
    let mut harness = Harness::of_nodes(&[2, 2], 8);
    harness.others(&[("n2", reach(8, &["r2"])), ("n3", reach(8, &["x"]))]);
    let unreachable = ReplicaHealth::Unusable {
        code: "PGC-E20".to_owned(),
        what: "no route".to_owned(),
    };
    harness.create("a", small(9), 1_000);
    for name in ["r1", "r2"] {
        harness.schedule.set_health(name, unreachable.clone());
    }
    let pulled: Vec<_> = std::iter::from_fn(|| harness.pull("a"))
        .map(|assignment| (assignment.replica, assignment.node))
        .collect();
    let wanted = ("r2".to_owned(), "n2".to_owned());
    assert_eq!(pulled, [wanted.clone(), wanted]);
    let healths = harness.schedule.replica_statuses();
    let words: Vec<_> = healths.map(|status| status.health.as_str()).collect();
    assert_eq!(words, ["unusable", "ready"], "as some node sees it");
}

#[test]
fn a_new_node_takes_the_next_range() {
    let mut harness = Harness::of_nodes(&[4], 8);
    harness.others(&[("n2", reach(8, &["r1"]))]);
    harness.create("a", small(3), 1_000);
    let mut running: Vec<_> = (0..3).map(|_| harness.pull("a").unwrap()).collect();
    harness.others(&[("n2", reach(8, &["r1"])), ("n4", reach(8, &["r1"]))]);
    harness.finish(running.remove(0).ticket);
    assert_eq!(harness.pull("a").unwrap().node, "n4");
}

#[test]
fn losing_a_node_immediately_requeues_only_its_ranges() {
    let mut harness = Harness::of_nodes(&[4], 8);
    let two = [("n2", reach(8, &["r1"])), ("n3", reach(8, &["r1"]))];
    harness.others(&two);
    harness.create("a", small(4), 1_000);
    let running: Vec<_> = (0..4).map(|_| harness.pull("a").unwrap()).collect();
    let lost = running.iter().find(|range| range.node == "n2").unwrap();
    harness.finish(running[0].ticket);
    // The session notices the lost node before the liveness report does.
    harness.give_up(lost.ticket, RangeFailure::NodeLost("gone".to_owned()));
    let again = harness.pull("a").unwrap();
    assert_eq!(again.extent, lost.extent);
    assert_ne!(again.node, "n2", "a retry prefers another node");
    assert!(again.ticket > lost.ticket, "a retry gets a new ticket");
    harness.others(&two[1..]);
    let late = harness.schedule.finished(lost.ticket, 1, 1, harness.now);
    assert_eq!(
        late, None,
        "a late response to the previous attempt is ignored"
    );
    assert!(!harness.schedule.read(lost.ticket));
    for range in [&running[2], &running[3], &again] {
        harness.finish(range.ticket);
    }
    let finished = &harness.state.dumps[&lost.dump].tables[0];
    assert_eq!((finished.range_count, finished.done.ranges().len()), (4, 1));
    let rest = harness.drain("a");
    let is_new = |extent: &Extent| match extent {
        Extent::Pages(pages) => pages.first >= 32,
        Extent::Sweep { .. } => true,
    };
    assert!(
        rest.iter().all(is_new),
        "finished ranges run again: {rest:?}"
    );
}

#[test]
fn a_range_backs_off_after_repeated_node_losses() {
    let mut harness = Harness::of_nodes(&[4], 8);
    harness.create("a", small(1), 8);
    for _ in 0..=IMMEDIATE_RETRIES_MAX {
        let range = harness.pull("a").unwrap();
        harness.give_up(range.ticket, RangeFailure::NodeLost("full".to_owned()));
    }
    assert_eq!(
        harness.pull("a"),
        None,
        "the range backs off because it may be crashing nodes"
    );
    harness.now += seconds(3);
    assert!(harness.pull("a").is_some());
}

#[test]
fn parallel_ranges_share_the_rate_limit_across_nodes() {
    let mut harness = Harness::of_nodes(&[4], 8);
    harness.others(&[("n2", reach(8, &["r1"]))]);
    let options = DumpOptions {
        rate_bytes_per_second: Some(1 << 20),
        ..small(4)
    };
    harness.create("a", options, 1_000);
    let first = harness.pull("a").unwrap();
    harness.now += seconds(1);
    let second = harness.pull("a").unwrap();
    assert_ne!(first.node, second.node);
    let shares = [first, second].map(|range| range.rate_bytes_per_second);
    assert_eq!(shares, [Some(1 << 20), Some(1 << 19)]);
}

#[test]
fn ranges_recorded_by_another_controller_are_not_reassigned() {
    let mut harness = Harness::of_nodes(&[4], 8);
    let id = harness.create("a", small(4), 32);
    let mut old = Schedule::on("n2", 8, 0);
    old.sync(&harness.state);
    old.set_health("r1", READY);
    let taken: Vec<_> = (0..2)
        .map(|_| old.pull("shop", "a", "", harness.now).unwrap())
        .collect();
    for range in &taken {
        let range = old.finished(range.ticket, 1, 1, harness.now).unwrap();
        record(&mut harness.state, range);
    }
    harness.sync();
    let (first, _) = harness.pull_pages("a").unwrap();
    assert_eq!(first, 16);
    assert_eq!(harness.state_of(id), DumpState::Active);
}

#[test]
fn status_reports_which_node_reads_each_range() {
    let mut harness = Harness::of_nodes(&[4], 8);
    harness.others(&[("n2", reach(8, &["r1"]))]);
    let id = harness.create("a", small(2), 1_000);
    let first = harness.pull("a").unwrap();
    harness.pull("a").unwrap();
    harness.schedule.read(first.ticket);
    harness.now += seconds(2);
    let status = harness.status(id);
    let reported = status.readings.iter().map(|reading| {
        assert_eq!(reading.since, seconds(2));
        (
            reading.node.as_str(),
            reading.extent.to_string(),
            reading.is_read,
        )
    });
    let wanted = [
        ("n1", "pages 0-7".to_owned(), true),
        ("n2", "pages 8-15".to_owned(), false),
    ];
    assert_eq!(reported.collect::<Vec<_>>(), wanted);
}

/// Sets up a standby `r1`, and a table split between the logical replicas `a` and `b`.
fn shared() -> (Harness, DumpId) {
    let mut harness = Harness::new(&[4]);
    let mut tables = Vec::new();
    for (name, keys) in ["a", "b"]
        .into_iter()
        .zip(KeyRange::cut(&["id".to_owned()], 1_000, 2))
    {
        let replica = Replica {
            kind: ReplicaKind::Logical,
            ..replica(name, "shop", 1)
        };
        apply(&mut harness.state, Command::AddReplica(Box::new(replica)));
        let pin = Pin {
            replica: name.to_owned(),
            ranges: None,
            keys: Some(keys),
        };
        tables.push(PlannedTable {
            wanted: PageSelection::Pinned(Box::new(pin)),
            ..plan(1, 4)
        });
    }
    let id = harness.create_with("c", small(4), tables);
    (harness, id)
}

#[test]
fn each_share_is_read_from_its_replica_and_swept_even_after_one_snapshot() {
    let (mut harness, _) = shared();
    for extent in [
        Extent::Pages(PageRange::ALL),
        Extent::Sweep { since_xid: 700 },
    ] {
        let ranges = [harness.pull("c").unwrap(), harness.pull("c").unwrap()];
        assert_eq!(harness.pull("c"), None);
        for range in ranges {
            assert_eq!(range.replica, ["a", "b"][range.table as usize]);
            assert_eq!(range.extent, extent);
            harness.finish(range.ticket);
        }
    }
}

#[test]
fn a_share_leaves_its_replica_only_after_a_long_absence() {
    let (mut harness, dump) = shared();
    harness.schedule.set_health("b", ReplicaHealth::Unknown);
    let moves = [10, 69, 70, 71].map(|now| harness.schedule.move_stranded(seconds(now)));
    assert_eq!(moves, [false, false, true, false]);
    let effect = harness.schedule.next_effect(seconds(71)).unwrap();
    assert_eq!(effect.target(), (dump, 1, 0));
}
