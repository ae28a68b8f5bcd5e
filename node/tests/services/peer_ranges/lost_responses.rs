//! Requests whose response is lost must not leave a range held forever.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{
        Delivered, DumpError, GiveUpReason, OpenedRange, RangeSource, RangeTicket,
        scripted::{RangeOutcome, ScriptedRanges, failure, script},
    },
};
use pgcapture_engine::lsn::Lsn;
use tokio::sync::watch;

use super::harness::{Leader, id, member, pull};
use crate::wait::with_timeout;

/// How a `finish` call fails.
#[derive(Clone, Copy, Debug)]
enum Finish {
    /// The handler dies, so no response is sent.
    NoResponse,
    /// The result cannot be stored.
    Rejected,
}

/// A controller whose `finish` calls fail.
#[derive(Debug)]
struct Unfinished(Arc<ScriptedRanges>, Finish);

#[async_trait]
impl RangeSource for Unfinished {
    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes()
    }

    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        self.0.pull(id).await
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        self.0.open(ticket, at_least).await
    }

    async fn finish(&self, _: RangeTicket, _: Delivered) -> Result<(), DumpError> {
        match self.1 {
            Finish::NoResponse => panic!("the answer is lost"),
            Finish::Rejected => Err(failure("the disk is full")),
        }
    }

    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        self.0.give_up(ticket, reason).await;
    }
}

async fn leader(leading: &watch::Sender<Option<String>>, finish: Finish) -> Leader {
    let script = script();
    let ranges = Arc::new(Unfinished(Arc::clone(&script.ranges), finish));
    let leader = Leader::start_with(leading, script, ranges).await;
    leading.send_replace(Some(leader.address.to_string()));
    leader
}

#[tokio::test]
async fn a_lost_finish_response_releases_all_of_the_nodes_ranges() {
    let (leading, _) = watch::channel(None);
    let mut leader = leader(&leading, Finish::NoResponse).await;
    let ranges = member(&leading, "b:1");
    leader.schedule();
    leader.schedule();
    let (first, second) = (pull(&ranges).await, pull(&ranges).await);
    let reported = ranges.finish(first.clone(), Delivered::default()).await;
    reported.unwrap_err();
    for _ in 0..2 {
        let ended = leader.ended().await;
        let is_free = matches!(ended, RangeOutcome::GivenUp(_, GiveUpReason::Disconnected));
        assert!(is_free, "{ended:?}");
    }
    // The ranges held under the old membership are no longer valid, and the member rejoins.
    for ticket in [first, second] {
        let late = ranges.finish(ticket, Delivered::default()).await;
        late.unwrap_err();
    }
    leader.schedule();
    pull(&ranges).await;
}

#[tokio::test]
async fn a_rejected_finish_releases_its_range() {
    let (leading, _) = watch::channel(None);
    let mut leader = leader(&leading, Finish::Rejected).await;
    let ranges = member(&leading, "b:1");
    leader.schedule();
    leader.schedule();
    let (first, second) = (pull(&ranges).await, pull(&ranges).await);
    let rejected = ranges.finish(first.clone(), Delivered::default()).await;
    let rejected = rejected.unwrap_err();
    assert!(rejected.message.contains("the disk is full"), "{rejected}");
    let again = ranges.finish(first, Delivered::default()).await;
    let again = again.unwrap_err();
    assert!(again.message.contains("has already ended"), "{again}");
    // The membership continues: the other range is still held, and it is the only one released on
    // disconnect.
    drop(ranges);
    match with_timeout("the end", leader.script.ended()).await {
        Some(RangeOutcome::GivenUp(number, GiveUpReason::Disconnected)) => {
            assert_eq!(number, second.number);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(leader.script.ranges.pull(&id()).await.unwrap(), None);
}
