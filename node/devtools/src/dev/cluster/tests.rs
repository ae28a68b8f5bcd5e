//! Tests of the `dev` control requests that need no running nodes.

use super::*;

/// Returns a cluster of three nodes that have not been started.
fn stopped_cluster() -> Cluster {
    let setup = Node::setup("/nowhere");
    Cluster {
        network: Network::create(&vec![setup.clone(); 3]).unwrap(),
        setup,
        port: 0,
        paused: BTreeSet::new(),
    }
}

fn groups(of: &[&[u8]]) -> Request {
    let groups = of.iter().map(|group| group.iter().copied().collect());
    Request::Partition(groups.collect())
}

fn cut_off(cluster: &Cluster) -> Vec<Vec<u8>> {
    let nodes = cluster.view().into_iter();
    nodes.map(|node| node.cut_off_from).collect()
}

#[tokio::test]
async fn a_partition_holds_between_groups_only_and_heals() {
    let mut cluster = stopped_cluster();
    let output = cluster.handle(groups(&[&[1], &[2, 3]])).await.unwrap();
    assert!(output.ends_with("n1 | n2,n3"), "{output}");
    assert_eq!(cut_off(&cluster), [vec![2, 3], vec![1], vec![1]]);
    cluster.handle(Request::Heal).await.unwrap();
    assert_eq!(cut_off(&cluster), [vec![], vec![], Vec::<u8>::new()]);
    // Unlisted nodes form one additional group.
    let output = cluster.handle(groups(&[&[2]])).await.unwrap();
    assert!(output.ends_with("n2 | n1,n3"), "{output}");
}

#[tokio::test]
async fn an_invalid_partition_is_rejected_and_changes_nothing() {
    let mut cluster = stopped_cluster();
    for (bad, exit) in [
        (groups(&[&[1, 2, 3]]), 2),
        (groups(&[&[1], &[1, 2]]), 2),
        (groups(&[]), 2),
        (groups(&[&[7]]), 4),
    ] {
        let failure = cluster.handle(bad).await.unwrap_err();
        assert_eq!(failure.exit, exit, "{failure:?}");
        assert!(!failure.next.is_empty());
    }
    assert_eq!(cut_off(&cluster), [vec![], vec![], Vec::<u8>::new()]);
}

#[tokio::test]
async fn a_node_cannot_be_added_during_a_partition() {
    let mut cluster = stopped_cluster();
    cluster.handle(groups(&[&[1]])).await.unwrap();
    let failure = cluster.handle(Request::Add).await.unwrap_err();
    assert_eq!(failure.next, "pgcapture dev heal");
    assert_eq!(cluster.view().len(), 3);
}

#[tokio::test]
async fn a_dead_or_unknown_node_is_reported_with_a_next_step() {
    let mut cluster = stopped_cluster();
    let failure = cluster.handle(Request::Kill(2)).await.unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (7, "PGC-N17"));
    assert_eq!(failure.text, "n2 is dead");
    assert_eq!(failure.next, "pgcapture dev start 2");
    for unknown in [
        Request::Kill(9),
        Request::Pause(9),
        Request::Resume(0),
        Request::Start(4),
    ] {
        let failure = cluster.handle(unknown).await.unwrap_err();
        assert_eq!(failure.exit, 4);
        assert!(
            failure.text.contains("the nodes are 1, 2, 3"),
            "{failure:?}"
        );
    }
}

#[test]
fn node_ports_are_consecutive_and_metrics_ports_are_offset() {
    assert_eq!(ports(7_700, 2).unwrap(), (7_701, 7_791));
    assert_eq!(ports(0, 2).unwrap(), (0, 0));
    let failure = ports(u16::MAX, 2).unwrap_err();
    assert!(failure.text.contains("too high"), "{failure:?}");
}

#[test]
fn an_error_shows_the_last_lines_only() {
    assert_eq!(tail(""), "");
    let log: String = (0..100).map(|line| format!("line {line}\n")).collect();
    let excerpt = tail(&log);
    assert_eq!(excerpt.lines().count(), TAIL_LINES);
    assert!(excerpt.ends_with("  | line 99\n"), "{excerpt}");
}
