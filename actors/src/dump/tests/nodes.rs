//! Tests for the leader's controller, whose tickets name the node that reads each range.

use std::collections::BTreeMap;

use pgcapture_engine::{
    cluster::{Command, Node as Member},
    dump::{ReplicaFacts, schedule::NodeReach},
    lsn::PgTime,
};

use super::*;

/// Returns the reports of other nodes that can reach dump source `r1`.
fn others(names: &[&str]) -> OtherNodes {
    let reach = NodeReach {
        ranges_max: 4,
        replicas: ["r1".to_owned()].into(),
    };
    let named = names.iter().map(|name| ((*name).to_owned(), reach.clone()));
    Arc::new(named.collect::<BTreeMap<_, _>>())
}

impl Node {
    /// Starts leader `n1`, which reads up to `permits` ranges concurrently. Also returns the sender
    /// that notifies it of other nodes.
    async fn leading(permits: u32) -> (Self, watch::Sender<OtherNodes>) {
        let (nodes_tx, known) = watch::channel(OtherNodes::default());
        let script = Arc::new(Script::new(24));
        let cluster = Arc::new(MemoryConsensus::new(&["r1"]));
        for (name, id) in [("n1", 1), ("n2", 2)] {
            let member = Member {
                name: name.to_owned(),
                id,
                address: format!("{name}:7701"),
                joined_at: PgTime(1),
            };
            cluster.apply(Command::AddNode(member)).unwrap();
        }
        let node = ReaderNode {
            name: "n1".to_owned(),
            permits,
            others: known,
            ..ReaderNode::single_node()
        };
        let reader: Arc<dyn RowReader> = Arc::clone(&script) as _;
        let consensus: Arc<dyn crate::consensus::Consensus> = Arc::clone(&cluster) as _;
        let node = Self {
            dumps: DumpControllerHandle::start_on(node, consensus, reader),
            script,
            consensus: cluster,
        };
        node.wait_for_health_probes().await;
        (node, nodes_tx)
    }
}

fn at(ticket: &RangeTicket) -> (&str, &str) {
    (&ticket.node, &ticket.address)
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_gets_the_waiting_range_and_a_failed_node_loses_it() {
    on_local_set(async {
        let (node, nodes_tx) = Node::leading(1).await;
        let id = node.create().await;
        let first = node.pull().await;
        assert_eq!(at(&first), ("n1", "n1:7701"));
        assert_eq!(first.at_least, Lsn(50), "the plan's position");
        assert_eq!(
            node.dumps.pull(&shop()).await.unwrap(),
            None,
            "no node has capacity for another range"
        );
        let waiting = node.pull();
        let joining = async { nodes_tx.send_replace(others(&["n2"])) };
        let (second, _) = tokio::join!(waiting, joining);
        assert_eq!(at(&second), ("n2", "n2:7701"));
        let readings = node.dumps.status(id).await.unwrap().readings;
        let reported: Vec<_> = readings.iter().map(|it| it.node.as_str()).collect();
        assert_eq!(reported, ["n1", "n2"]);

        node.finish(first, 8).await.unwrap();
        let lost = DumpError {
            error_code: &pgcapture_engine::codes::dump::READER_UNAVAILABLE,
            message: "on purpose".to_owned(),
            retry_policy: RangeRetryPolicy::OtherNode,
        };
        let (number, extent) = (second.number, second.extent);
        node.dumps.give_up(second, GiveUpReason::Failed(lost)).await;
        let again = node.dumps.pull(&shop()).await.unwrap().unwrap();
        assert_eq!(
            (again.extent, again.node.as_str()),
            (extent, "n1"),
            "the range must be reassigned immediately"
        );
        let late = RangeTicket {
            number,
            ..again.clone()
        };
        node.finish(late, 8).await.unwrap_err();
        node.finish(again, 8).await.unwrap();
        assert_eq!(node.dump(id).tables[0].range_count, 2);
        node.dumps.kill();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_range_is_read_on_the_node_of_its_session() {
    on_local_set(async {
        let (node, nodes_tx) = Node::leading(1).await;
        node.create().await;
        let first = node.pull().await;
        let joining = async { nodes_tx.send_replace(others(&["n2"])) };
        let (second, _) = tokio::join!(node.pull(), joining);
        assert_eq!((at(&first).0, at(&second).0), ("n1", "n2"));
        for ticket in [first, second] {
            node.dumps.give_up(ticket, GiveUpReason::Disconnected).await;
        }
        // In round-robin order, `n1` would be next.
        let pulled = node.dumps.pull_for(&shop(), "n2").await;
        assert_eq!(at(&pulled.unwrap().unwrap()).0, "n2");
        assert_eq!(at(&node.pull().await).0, "n1");
        node.dumps.kill();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_reports_which_replicas_it_can_read_from() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        let mut readable = node.dumps.readable();
        let is_r1 = |names: &Arc<std::collections::BTreeSet<String>>| names.contains("r1");
        readable.wait_for(is_r1).await.unwrap();
        let lag = Duration::from_hours(1);
        *node.script.health.lock().unwrap() = Ok(ReplicaFacts {
            lag,
            ..ReplicaFacts::default()
        });
        readable.wait_for(|names| names.is_empty()).await.unwrap();
        *node.script.health.lock().unwrap() = Ok(ReplicaFacts::default());
        readable.wait_for(is_r1).await.unwrap();
        let name = "r1".to_owned();
        node.consensus
            .apply(Command::RemoveReplica { name })
            .unwrap();
        readable.wait_for(|names| names.is_empty()).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_read_stops_without_an_end_event() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        node.create().await;
        let ticket = node.pull().await;
        for fault in [Fault::Silence, Fault::Hang] {
            let opens = matches!(fault, Fault::Silence);
            node.script.add(fault);
            let stop = tokio_util::sync::CancellationToken::new();
            let reading = node.dumps.read(ReadRequest {
                ticket: ticket.clone(),
                at_least: Lsn(60),
                stop: stop.clone(),
                on_read: Box::pin(async { panic!("the range must not be reported as read") }),
            });
            let stopping = async { stop.cancel() };
            if opens {
                let mut opened = reading.await.unwrap();
                assert_eq!(opened.at, Lsn(60));
                stopping.await;
                assert!(opened.rows.recv().await.is_none());
            } else {
                let (rejected, ()) = tokio::join!(reading, stopping);
                rejected.unwrap_err();
            }
            node.script.wait_until_idle().await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_controller_is_notified_of_a_read_range_after_its_rows_are_consumed() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        node.create().await;
        let ticket = node.pull().await;
        let (reported, report_rx) = tokio::sync::oneshot::channel();
        let reading = node.dumps.read(ReadRequest {
            ticket,
            at_least: Lsn(60),
            stop: tokio_util::sync::CancellationToken::new(),
            on_read: Box::pin(async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                reported.send(()).unwrap();
            }),
        });
        let mut opened = reading.await.unwrap();
        while !matches!(opened.rows.recv().await, Some(RowEvent::End)) {}
        drop(opened);
        report_rx.await.unwrap();
    })
    .await;
}
