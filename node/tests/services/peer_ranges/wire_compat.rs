//! Wire compatibility of dumped rows between nodes of two versions, one of which uses the generated
//! protobuf code.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{
        Delivered, DumpError, GiveUpReason, OpenedRange, RangeSource, RangeTicket, RowBatch,
        RowEvent,
        scripted::{ScriptedRanges, script},
    },
};
use pgcapture_engine::lsn::Lsn;
use pgcapture_node::peer_ranges::wire;
use pgcapture_proto::peer::v1::{
    OpenRange, OpenRangeRequest,
    open_range_answer::{End, Kind},
    open_range_request,
    peer_ranges_client::PeerRangesClient,
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::harness::{Leader, id, member, pull};
use crate::wait::with_timeout;

/// Returns four batches: many rows, one row larger than a frame, empty rows, and no rows.
fn batches() -> Vec<RowBatch> {
    let shapes: [&[u32]; 4] = [&[85; 1_024], &[700_000], &[0, 3, 0], &[]];
    let batches = shapes.iter().map(|lengths| {
        let mut batch = RowBatch::default();
        let mut bytes = Vec::new();
        for length in *lengths {
            let offset = u32::try_from(bytes.len()).unwrap();
            bytes.resize(bytes.len() + *length as usize, offset.to_le_bytes()[0]);
            batch.rows.push((offset, *length));
        }
        batch.bytes = bytes.into();
        batch
    });
    batches.collect()
}

/// Sends all batches and the end marker.
async fn read_all(rows: mpsc::Sender<RowEvent>) {
    for batch in batches() {
        rows.send(RowEvent::Rows(batch)).await.unwrap();
    }
    rows.send(RowEvent::End).await.unwrap();
}

/// A controller that records the node for which each range is requested.
#[derive(Debug)]
struct RecordingRanges {
    ranges: Arc<ScriptedRanges>,
    nodes: Mutex<Vec<String>>,
}

#[async_trait]
impl RangeSource for RecordingRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        self.ranges.changes()
    }

    async fn pull(&self, _: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        panic!("unexpected pull from a local session")
    }

    async fn pull_for(
        &self,
        id: &SubscriptionId,
        node: &str,
    ) -> Result<Option<RangeTicket>, DumpError> {
        self.nodes.lock().unwrap().push(node.to_owned());
        self.ranges.pull(id).await
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        self.ranges.open(ticket, at_least).await
    }

    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        self.ranges.finish(ticket, delivered).await
    }

    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        self.ranges.give_up(ticket, reason).await;
    }
}

#[tokio::test]
async fn the_leader_knows_which_node_requested_a_range() {
    let (leading, _) = watch::channel(None);
    let script = script();
    let noting = Arc::new(RecordingRanges {
        ranges: Arc::clone(&script.ranges),
        nodes: Mutex::default(),
    });
    let ranges = Arc::clone(&noting) as Arc<dyn RangeSource>;
    let mut leader = Leader::start_with(&leading, script, ranges).await;
    leading.send_replace(Some(leader.address.to_string()));
    let ranges = member(&leading, "b:1");
    leader.schedule();
    pull(&ranges).await;
    let nodes = noting.nodes.lock().unwrap();
    assert!(
        nodes.iter().all(|node| node == "b") && !nodes.is_empty(),
        "{nodes:?}"
    );
}

#[tokio::test]
async fn rows_come_from_a_node_of_either_version() {
    for is_old in [false, true] {
        let (leading, _) = watch::channel(None);
        let mut leader = if is_old {
            Leader::start_old(&leading).await
        } else {
            Leader::start(&leading).await
        };
        leading.send_replace(Some(leader.address.to_string()));
        let ranges = member(&leading, "b:1");
        leader.schedule();
        let ticket = pull(&ranges).await;
        let (mut range, rows) = leader.opens(&ranges, &ticket, Lsn(11)).await;
        assert_eq!(range.at, Lsn(30));
        let taking = async {
            let mut taken = Vec::new();
            while let Some(RowEvent::Rows(batch)) = with_timeout("rows", range.rows.recv()).await {
                taken.push(batch);
            }
            taken
        };
        let (taken, ()) = tokio::join!(taking, read_all(rows));
        assert_eq!(taken, batches(), "old: {is_old}");
        let finished = ranges.finish(ticket, Delivered::default());
        finished.await.unwrap();
    }
}

async fn ticket(leader: &mut Leader) -> RangeTicket {
    leader.schedule();
    let due = leader.script.ranges.pull(&id()).await;
    due.unwrap().unwrap()
}

fn opens(cluster: &str, ticket: &RangeTicket) -> OpenRangeRequest {
    OpenRangeRequest {
        kind: Some(open_range_request::Kind::Open(OpenRange {
            cluster: cluster.to_owned(),
            ticket: Some(wire::ticket(ticket)),
            at_least: 11,
            credit: 1 << 30,
        })),
    }
}

#[tokio::test]
async fn rows_are_sent_to_a_node_of_the_previous_version() {
    let (leading, _) = watch::channel(None);
    let mut leader = Leader::start(&leading).await;
    let ticket = ticket(&mut leader).await;
    let address = format!("http://{}", leader.address);
    let client = PeerRangesClient::connect(address).await.unwrap();
    let mut client = client.max_decoding_message_size(usize::MAX);
    let (requests, outbound) = mpsc::channel(4);
    requests.send(opens("c1", &ticket)).await.unwrap();
    let opening = client.open(ReceiverStream::new(outbound));
    let (responses, rows) = tokio::join!(opening, leader.open(30));
    let mut responses = responses.unwrap().into_inner();
    let taking = async {
        let mut kinds = Vec::new();
        while let Some(response) = with_timeout("a response", responses.message())
            .await
            .unwrap()
        {
            kinds.push(response.kind.unwrap());
        }
        kinds
    };
    let (kinds, ()) = tokio::join!(taking, read_all(rows));
    let rows = batches()
        .into_iter()
        .map(|batch| Kind::Rows(wire::rows(batch)));
    let wanted = std::iter::once(Kind::OpenedAt(30)).chain(rows);
    let wanted: Vec<_> = wanted.chain([Kind::End(End {})]).collect();
    assert_eq!(kinds, wanted);
}

#[tokio::test]
async fn an_invalid_open_request_and_a_node_shutdown_are_reported() {
    let (leading, _) = watch::channel(None);
    let mut leader = Leader::start(&leading).await;
    let ticket = ticket(&mut leader).await;
    let address = format!("http://{}", leader.address);
    let mut client = PeerRangesClient::connect(address).await.unwrap();
    let credit = OpenRangeRequest {
        kind: Some(open_range_request::Kind::Credit(1)),
    };
    for request in [opens("another", &ticket), credit] {
        let responses = client.open(tokio_stream::iter([request])).await;
        let mut responses = responses.unwrap().into_inner();
        let first = with_timeout("a response", responses.message())
            .await
            .unwrap();
        assert!(matches!(first.unwrap().kind, Some(Kind::Failure(_))));
        let last = with_timeout("the end", responses.message()).await;
        assert_eq!(last.unwrap(), None);
    }
    let (requests, outbound) = mpsc::channel(4);
    requests.send(opens("c1", &ticket)).await.unwrap();
    let opening = client.open(ReceiverStream::new(outbound));
    let (responses, _rows) = tokio::join!(opening, leader.open(30));
    let mut responses = responses.unwrap().into_inner();
    assert!(
        with_timeout("a response", responses.message())
            .await
            .unwrap()
            .is_some()
    );
    leader.stop.cancel();
    let last = with_timeout("the end", responses.message()).await;
    assert_eq!(
        last.unwrap(),
        None,
        "the stream ends without a final message"
    );
}
