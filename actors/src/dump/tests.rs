//! Dump tests from the request to the last recorded range, with a scripted reader and an in-memory
//! cluster state.
//!
//! The clock is paused, so timers fire immediately and in order.

mod commands;
mod faults;
mod nodes;
mod script;

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    cluster::{DumpAction, DumpOptions, DumpState},
    dump::{DumpId, Extent, PageRange},
    lsn::Lsn,
};
use tokio::task::LocalSet;

use self::script::{Fault, MemoryConsensus, Script};
use super::*;

/// A test node: the dump handle, the reader's script and the cluster state.
struct Node {
    dumps: DumpControllerHandle,
    script: Arc<Script>,
    consensus: Arc<MemoryConsensus>,
}

impl Node {
    /// Starts a node with source `shop`, a table `orders` of `pages_end` pages, and the named dump
    /// sources.
    async fn start(pages_end: u32, replicas: &[&str]) -> Self {
        let script = Arc::new(Script::new(pages_end));
        let cluster = Arc::new(MemoryConsensus::new(replicas));
        let node = Self::on(&script, &cluster);
        node.wait_for_health_probes().await;
        node
    }

    fn on(script: &Arc<Script>, cluster: &Arc<MemoryConsensus>) -> Self {
        let reader: Arc<dyn RowReader> = Arc::clone(script) as _;
        let consensus: Arc<dyn crate::consensus::Consensus> = Arc::clone(cluster) as _;
        Self {
            dumps: DumpControllerHandle::start(consensus, reader),
            script: Arc::clone(script),
            consensus: Arc::clone(cluster),
        }
    }

    /// Kills the node and restarts it from the cluster state.
    async fn kill(self) -> Self {
        self.dumps.kill();
        let node = Self::on(&self.script, &self.consensus);
        node.wait_for_health_probes().await;
        node
    }

    async fn wait_for_health_probes(&self) {
        let mut changes = self.dumps.changes();
        loop {
            let replicas = self.dumps.replicas().await.unwrap();
            if replicas
                .iter()
                .all(|replica| replica.health.as_str() != "unknown")
            {
                return;
            }
            changes.changed().await.unwrap();
        }
    }

    async fn create(&self) -> DumpId {
        self.dumps.create(request(small())).await.unwrap()
    }

    /// Waits for a range.
    async fn pull(&self) -> RangeTicket {
        let mut changes = self.dumps.changes();
        loop {
            changes.mark_unchanged();
            if let Some(ticket) = self.dumps.pull(&shop()).await.unwrap() {
                return ticket;
            }
            changes.changed().await.unwrap();
        }
    }

    /// Reads a range to its end and returns the number of rows.
    async fn read(&self, ticket: &RangeTicket) -> Result<u64, DumpError> {
        let mut opened = self.dumps.open(ticket, Lsn(1)).await?;
        let mut row_count = 0;
        loop {
            match opened.rows.recv().await {
                Some(RowEvent::Rows(batch)) => row_count += batch.rows.len() as u64,
                Some(RowEvent::End) => return Ok(row_count),
                Some(RowEvent::Failed(error)) => return Err(error),
                None => return Err(worker::died()),
            }
        }
    }

    async fn finish(&self, ticket: RangeTicket, row_count: u64) -> Result<(), DumpError> {
        let bytes = row_count * 8_192;
        let delivered = Delivered { row_count, bytes };
        self.dumps.finish(ticket, delivered).await
    }

    /// Serves ranges like a session until the dump ends. Returns the finished extents.
    async fn serve(&self, id: DumpId) -> Vec<Extent> {
        let mut extents = Vec::new();
        let mut state = self.consensus.state();
        while !state.borrow_and_update().dumps[&id].has_ended() {
            let ticket = tokio::select! {
                ticket = self.pull() => ticket,
                changed = state.changed() => {
                    changed.unwrap();
                    continue;
                }
            };
            match self.read(&ticket).await {
                Ok(row_count) => {
                    let extent = ticket.extent;
                    if self.finish(ticket, row_count).await.is_ok() {
                        extents.push(extent);
                    }
                }
                Err(error) => {
                    self.dumps
                        .give_up(ticket, GiveUpReason::Failed(error))
                        .await;
                }
            }
        }
        extents
    }

    fn dump(&self, id: DumpId) -> Arc<pgcapture_engine::cluster::Dump> {
        Arc::clone(&self.consensus.state().borrow().dumps[&id])
    }

    fn state_of(&self, id: DumpId) -> DumpState {
        self.dump(id).state
    }
}

fn shop() -> SubscriptionId {
    SubscriptionId {
        stream: "shop".to_owned(),
        consumer: "shop".to_owned(),
    }
}

/// Options for ranges of eight pages, two at a time.
fn small() -> DumpOptions {
    DumpOptions {
        range_bytes: 64 << 10,
        ..DumpOptions::default()
    }
}

fn request(options: DumpOptions) -> DumpRequest {
    DumpRequest {
        uri: "shop".to_owned(),
        subscription: shop(),
        tables: vec![TableRequest {
            pattern: "public.orders".to_owned(),
            pages: Vec::new(),
        }],
        options,
    }
}

fn pages(first: u32, last: u32) -> Extent {
    Extent::Pages(PageRange { first, last })
}

const SWEEP: Extent = Extent::Sweep { since_xid: 700 };

async fn on_local_set(test: impl Future<Output = ()>) {
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn a_dump_is_read_range_by_range_swept_and_finished() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let mut watch = node.dumps.watch(id).await.unwrap();
        let extents = node.serve(id).await;
        let wanted = [pages(0, 7), pages(8, 15), pages(16, u32::MAX), SWEEP];
        assert_eq!(extents, wanted);
        assert_eq!(node.state_of(id), DumpState::Finished);
        let last = watch
            .wait_for(|status| status.state == DumpState::Finished)
            .await
            .unwrap()
            .clone();
        assert_eq!(
            (last.progress.row_count, last.progress.pages_done),
            (24, 24)
        );
        assert!(
            watch.changed().await.is_err(),
            "no status may follow the final status"
        );
        for order in node.script.orders() {
            assert!(
                order.at_least >= Lsn(50),
                "read before the planned LSN: {order:?}"
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_connects_later_still_gets_the_dump() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        let id = node.create().await;
        let status = node.dumps.status(id).await.unwrap();
        let waits = Some(pgcapture_engine::dump::WaitReason::Consumer);
        assert_eq!(status.waits_for, waits);
        tokio::time::sleep(Duration::from_hours(1)).await;
        node.serve(id).await;
        assert_eq!(node.state_of(id), DumpState::Finished);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_the_asking_subscription_is_served_and_others_cost_nothing() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        node.create().await;
        node.pull().await;
        let other = SubscriptionId {
            consumer: "other".to_owned(),
            ..shop()
        };
        assert_eq!(node.dumps.pull(&other).await.unwrap(), None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn recorded_ranges_are_never_repeated_after_a_crash_at_any_step() {
    // `step` is the number of steps that the node runs before it is killed.
    for step in 0..40 {
        on_local_set(async {
            let mut node = Node::start(20, &["r1"]).await;
            let id = node.create().await;
            let mut recorded: Vec<Extent> = Vec::new();
            while !node.dump(id).has_ended() {
                let mut steps_left = step;
                // Each run must be able to finish at least one range, or the dump would never end.
                while !node.dump(id).has_ended() {
                    let ticket = node.pull().await;
                    let extent = ticket.extent;
                    assert!(!recorded.contains(&extent), "{extent} ran again");
                    let (first, second) = (steps_left == 1, steps_left == 2);
                    steps_left = if steps_left == 0 { 0 } else { steps_left - 1 };
                    if first {
                        break;
                    }
                    let row_count = node.read(&ticket).await.unwrap();
                    if second {
                        break;
                    }
                    node.finish(ticket, row_count).await.unwrap();
                    recorded.push(extent);
                }
                if node.dump(id).has_ended() {
                    break;
                }
                node = node.kill().await;
                // After the restart, finish one more range.
                let ticket = node.pull().await;
                let extent = ticket.extent;
                assert!(!recorded.contains(&extent), "{extent} ran again");
                node.finish(ticket, 1).await.unwrap();
                recorded.push(extent);
            }
            assert_eq!(node.state_of(id), DumpState::Finished);
            node.dumps.kill();
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_explicit_ranges_are_each_delivered_once() {
    on_local_set(async {
        let node = Node::start(10_000, &["r1"]).await;
        let table = script::orders_name();
        let ranges: Vec<_> = (0..10_000)
            .map(|page| ScheduledRange {
                table: table.clone(),
                pages: PageRange {
                    first: page,
                    last: page,
                },
            })
            .collect();
        let id = node.dumps.schedule("shop", &shop(), &ranges).await.unwrap();
        let mut count = 0;
        let proposals_before = node.consensus.proposal_count();
        while !node.dump(id).has_ended() {
            // An empty pull returns immediately, so yield to let other tasks run.
            tokio::task::yield_now().await;
            let tickets = [
                node.dumps.pull(&shop()).await,
                node.dumps.pull(&shop()).await,
            ];
            let finishing = tickets.map(|ticket| async {
                match ticket.unwrap() {
                    Some(ticket) => node.finish(ticket, 1).await.map(|()| 1).unwrap(),
                    None => 0,
                }
            });
            let [first, second] = finishing;
            let (first, second) = tokio::join!(first, second);
            count += first + second;
        }
        assert_eq!(count, 10_001, "10,000 ranges and the sweep");
        assert!(node.consensus.proposal_count() - proposals_before <= 10_001);
        assert_eq!(node.dump(id).tables[0].done.ranges().len(), 1);
    })
    .await;
}
