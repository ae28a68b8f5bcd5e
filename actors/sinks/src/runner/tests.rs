//! Tests of the runner's retries and acknowledgements, with a scripted target and session.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Mutex,
};

use async_trait::async_trait;
use bytes::{BufMut as _, Bytes};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{
        Dump, DumpOptions, DumpState, DumpTable, OptionChanges, Options, PageSelection,
        PlannedTable, SecretRef, TableLayout,
    },
    codes::{ErrorCode, sink},
    delivery::ledger::Capacity,
    dump::{DumpId, Heap, PageRange, TableName},
    lsn::{Lsn, PgTime},
    sink::{
        allow::Destination,
        event::{Batch, Batching, Body},
        progress::Progress,
        request::PublishedName,
        settings::{Format, Settings},
        table::Table,
    },
};
use pgcapture_proto::{
    admin::v1::TypeLayout,
    pgcapture::{self as wire, CaptureMessage, TableSchema},
};
use prost::Message as _;
use tokio::time::sleep;

use super::*;
use crate::{
    host::{Access, Subscription},
    sink::{Connector, Kind, Opened, Repairs, Sink, WriteError},
    testing,
};

/// What the target does with a write.
enum Response {
    Fails(&'static ErrorCode),
    /// Asks for a delay of one minute. The value is [`SinkError::has_progressed`].
    Throttles(bool),
    /// Stores the batch, but the response is lost.
    StoresAndFails,
    Rejects(usize),
    Stores,
    /// The target was emptied, which the sink notices as a position that is not its own.
    IsEmptied,
}

#[derive(Default)]
struct World {
    /// The session delivers one row for each LSN up to this one.
    last_lsn: u64,
    delivered: u64,
    acked: u64,
    /// The value of `delivered` at the start of each write.
    delivered_at_writes: Vec<u64>,
    responses: VecDeque<Response>,
    /// The LSNs of the rows in the target.
    rows: Vec<u64>,
    position: Option<Checkpoint>,
    progress: Options,
    /// The dump that every resync gets.
    dump: Option<Arc<Dump>>,
    denies_dump_ends: bool,
    gate: watch::Sender<Option<Lsn>>,
}

/// The host, session and target of one test.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<World>>);

/// By sink name, because `Kind::configure` is a plain function.
static TARGETS: Mutex<BTreeMap<String, Shared>> = Mutex::new(BTreeMap::new());

const KIND: Kind = Kind {
    name: "scripted",
    schemes: &[],
    formats: &[Format::Json],
    has_debezium_schema: false,
    options: &[],
    batching: Batching {
        rows: 3,
        bytes: 1 << 20,
        flush_interval: Duration::ZERO,
    },
    follows_schemas: false,
    fills_unchanged: false,
    configure: |target| {
        Ok(Box::new(
            TARGETS.lock().unwrap()[&target.names.sink].clone(),
        ))
    },
};

impl Shared {
    fn new(last_lsn: u64, responses: impl IntoIterator<Item = Response>) -> Self {
        let shared = Self::default();
        shared.world().last_lsn = last_lsn;
        shared.world().responses = responses.into_iter().collect();
        shared
    }

    fn world(&self) -> std::sync::MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }

    /// Runs the sink until it halts, or for ten minutes of the test's clock.
    async fn run(&self, options: &[(&str, &str)]) -> Status {
        let mut target = testing::target("test://host", Format::Json, options);
        target
            .options
            .insert("to".to_owned(), target.url.to_string());
        target.names.sink = std::thread::current().name().unwrap().to_owned();
        TARGETS
            .lock()
            .unwrap()
            .insert(target.names.sink.clone(), self.clone());
        let settings = Settings::parse(&target.options).unwrap();
        let definition = Definition::of_kind(
            &KIND,
            settings,
            &target.options,
            target.names,
            target.writer,
        );
        let (status, latest) = watch::channel(Status::default());
        let gate = self.world().gate.subscribe();
        tokio::select! {
            () = run(definition.unwrap(), Arc::new(self.clone()), status, gate) => {}
            () = sleep(Duration::from_secs(600)) => {}
        }
        latest.borrow().clone()
    }
}

#[async_trait]
impl Connector for Shared {
    async fn check(&self, _: &[Arc<Table>]) -> Result<Vec<String>, SinkError> {
        Ok(Vec::new())
    }

    async fn open(&self, _: Arc<dyn Repairs>) -> Result<Opened, SinkError> {
        Ok(Opened {
            sink: Box::new(self.clone()),
            position: self.world().position,
            stores_position: true,
        })
    }
}

#[async_trait]
impl Sink for Shared {
    async fn write(&mut self, batch: &Arc<Batch>) -> Result<(), WriteError> {
        let mut world = self.world();
        let delivered = world.delivered;
        world.delivered_at_writes.push(delivered);
        let failed = |code| Err(SinkError::new(code, "scripted").into());
        if world.denies_dump_ends
            && batch
                .events
                .iter()
                .any(|it| matches!(it.body, Body::DumpEnd(_)))
        {
            return failed(&sink::DENIED);
        }
        let result = match world.responses.pop_front() {
            None | Some(Response::Stores) => Ok(()),
            Some(Response::IsEmptied) => {
                world.position = None;
                return failed(&sink::FENCED);
            }
            Some(Response::StoresAndFails) => failed(&sink::UNAVAILABLE),
            Some(Response::Fails(code)) => return failed(code),
            Some(Response::Throttles(has_progressed)) => {
                let mut error = SinkError::new(&sink::UNAVAILABLE, "scripted");
                (error.retry_after, error.has_progressed) =
                    (Duration::from_secs(60), has_progressed);
                return Err(error.into());
            }
            Some(Response::Rejects(index)) => {
                let events = vec![(index, "too large".to_owned())];
                return Err(WriteError::Rejected { written: 0, events });
            }
        };
        world
            .rows
            .extend(batch.events.iter().map(|event| event.version.lsn.0));
        world.position = batch.position;
        result
    }
}

#[async_trait]
impl Subscription for Shared {
    async fn next(&mut self) -> Result<Bytes, SinkError> {
        let lsn = {
            let mut world = self.world();
            (world.delivered < world.last_lsn).then(|| {
                world.delivered += 1;
                world.delivered
            })
        };
        let Some(lsn) = lsn else {
            return std::future::pending().await;
        };
        let message = CaptureMessage {
            checkpoint: Some(wire::Checkpoint {
                lsn,
                seq: 1,
                data: Bytes::new(),
            }),
            change: Some(wire::Change::default()),
            schemas: vec![TableSchema::default()],
            ..CaptureMessage::default()
        };
        let mut frame = vec![0];
        frame.put_u32(message.encoded_len().try_into().unwrap());
        frame.extend(message.encode_to_vec());
        Ok(frame.into())
    }

    async fn ack(&mut self, ack: Ack) -> Result<(), SinkError> {
        self.world().acked = ack.checkpoint.lsn.0;
        Ok(())
    }

    async fn requeue(&mut self, _: u32, _: &str) -> Result<(), SinkError> {
        unreachable!("the session has no dump rows")
    }
}

#[async_trait]
impl Access for Shared {
    async fn allow(&self, _: &Destination) -> Result<(), SinkError> {
        Ok(())
    }

    async fn secret(&self, _: &SecretRef) -> Result<String, SinkError> {
        unreachable!("the sink has no secrets")
    }
}

#[async_trait]
impl Host for Shared {
    async fn subscribe(
        &self,
        _: prost_types::Struct,
        _: Capacity,
    ) -> Result<Box<dyn Subscription>, SinkError> {
        let mut world = self.world();
        world.delivered = world.acked;
        Ok(Box::new(self.clone()))
    }

    async fn types(&self, _: u16) -> Result<Vec<TypeLayout>, SinkError> {
        Ok(Vec::new())
    }

    async fn schemas(&self, _: &BTreeSet<TableName>) -> Result<Vec<TableSchema>, SinkError> {
        unreachable!("the target lacks no table")
    }

    async fn published_name(&self, table: &TableName) -> Result<PublishedName, SinkError> {
        Ok(PublishedName::Table(table.clone()))
    }

    fn progress(&self) -> Progress {
        Progress::parse(&self.world().progress)
    }

    async fn save(&self, changes: OptionChanges) -> Result<(), SinkError> {
        let progress = &mut self.world().progress;
        progress.retain(|name, _| !changes.contains_key(name));
        progress.extend(
            changes
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        Ok(())
    }

    async fn start_dump(&self, _: Option<&[TableName]>) -> Result<Option<DumpId>, SinkError> {
        let id = self.world().dump.as_ref().map(|it| Some(it.id));
        id.ok_or_else(|| SinkError::new(&sink::STALE, "no dump source"))
    }

    fn dump(&self, _: DumpId) -> Option<Arc<Dump>> {
        self.world().dump.clone()
    }
}

fn finished_dump(planned_at: Lsn) -> Dump {
    let name = testing::orders().name.clone();
    let mut table = DumpTable::new(PlannedTable {
        heap: Heap {
            label: name.clone(),
            name,
            oid: 1,
            filenode: 1,
        },
        wanted: PageSelection::Whole,
        layout: TableLayout {
            filenode: 1,
            pages_end: 0,
            bytes: 0,
            row_estimate: 0,
            since_xid: 0,
            planned_at,
        },
        needs_sweep: false,
    });
    table.done.insert(PageRange::ALL);
    Dump {
        id: DumpId(1),
        uri: "shop/sink.a".to_owned(),
        stream: "shop".to_owned(),
        consumer: "sink.a".to_owned(),
        source: "shop".to_owned(),
        options: DumpOptions::default(),
        created_at: PgTime(0),
        ended_at: None,
        state: DumpState::Finished,
        tables: vec![Arc::new(table)],
    }
}

fn code(status: &Status) -> Option<&str> {
    status.error.as_ref().map(|error| error.code.code)
}

#[tokio::test(start_paused = true)]
async fn every_change_is_written_once_despite_failures() {
    let shared = Shared::new(
        10,
        [
            Response::Fails(&sink::UNAVAILABLE),
            Response::StoresAndFails,
            Response::Fails(&sink::FENCED),
            Response::Fails(&sink::DENIED),
            Response::StoresAndFails,
        ],
    );
    let status = shared.run(&[]).await;
    assert_eq!(shared.world().rows, Vec::from_iter(1..=10));
    assert_eq!(shared.world().acked, 10);
    assert_eq!((status.state, code(&status)), (State::Running, None));
    assert_eq!((status.row_count, status.error_count), (10, 5));
}

#[tokio::test(start_paused = true)]
async fn changes_that_were_written_but_not_acknowledged_are_skipped() {
    let shared = Shared::new(4, []);
    shared.run(&[]).await;
    shared.world().acked = 0;
    shared.world().last_lsn = 6;
    shared.run(&[]).await;
    assert_eq!(shared.world().rows, Vec::from_iter(1..=6));
    assert!(shared.progress().requests.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_dead_target_stops_the_reader_and_halts_the_sink_at_the_retry_limit() {
    let shared = Shared::new(1_000, (0..100).map(|_| Response::Fails(&sink::TARGET_FULL)));
    let status = shared.run(&[("retry_for", "5m")]).await;
    assert_eq!(
        (status.state, code(&status)),
        (State::Halted, Some("PGC-K16"))
    );
    assert!(status.error.unwrap().message.contains("PGC-K08"));
    let world = shared.world();
    assert_eq!((world.acked, world.delivered), (0, 6));
}

#[tokio::test(start_paused = true)]
async fn a_throttling_target_sets_the_delay_and_halts_the_sink_only_if_it_takes_nothing() {
    for (has_progressed, expected) in [(true, (State::Running, 3)), (false, (State::Halted, 0))] {
        let shared = Shared::new(3, (0..5).map(|_| Response::Throttles(has_progressed)));
        let status = shared.run(&[("retry_for", "2m")]).await;
        assert_eq!((status.state, shared.world().acked), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_row_halts_the_sink_without_acknowledging_its_batch() {
    let shared = Shared::new(5, [Response::Rejects(1)]);
    let status = shared.run(&[]).await;
    assert_eq!(
        (status.state, code(&status)),
        (State::Halted, Some("PGC-K12"))
    );
    assert!(
        status
            .error
            .unwrap()
            .message
            .ends_with("at 0/2|1: too large")
    );
    assert_eq!(shared.world().acked, 0);
}

#[cfg(feature = "files")]
#[tokio::test]
async fn a_rejected_row_becomes_a_dead_letter_and_the_rest_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let options = [("dead_letter", url.as_str())];
    let shared = Shared::new(5, [Response::Rejects(1)]);
    let acknowledged = async {
        while shared.world().acked < 5 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        status = shared.run(&options) => panic!("{status:?}"),
        () = acknowledged => {}
    }
    assert_eq!(shared.world().rows, [1, 3, 4, 5]);
    let stale: Vec<_> = shared.progress().requests.into_values().collect();
    assert!(matches!(&stale[..], [it] if it.table.is_some() && !it.is_approved));
    let files = std::fs::read_dir(directory.path().join("pgcapture/dead_letters")).unwrap();
    let text: String = files
        .map(|it| std::fs::read_to_string(it.unwrap().path()).unwrap())
        .collect();
    let letter: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(letter["new"]["reason"], "too large");
    assert_eq!(
        letter["new"]["event"]["version"],
        "000000000000000200000001"
    );
}

#[tokio::test(start_paused = true)]
async fn a_target_that_lost_changes_needs_a_resync_which_does_not_block_new_changes() {
    let shared = Shared::new(4, []);
    shared.run(&[]).await;
    shared.world().position = None;
    shared.world().last_lsn = 5;
    let status = shared.run(&[]).await;
    let requests: Vec<_> = shared.progress().requests.into_values().collect();
    assert!(matches!(&requests[..], [it] if it.table.is_none() && it.is_approved));
    assert_eq!(status.resync_error.unwrap().message, "no dump source");
    assert_eq!((status.state, shared.world().acked), (State::Running, 5));
}

#[tokio::test(start_paused = true)]
async fn a_resync_whose_end_cannot_be_written_is_retried_and_does_not_block_new_changes() {
    let shared = Shared::new(4, []);
    shared.run(&[]).await;
    shared.world().position = None;
    shared.world().dump = Some(Arc::new(finished_dump(Lsn(4))));
    shared.world().denies_dump_ends = true;
    let status = shared.run(&[]).await;
    assert_eq!(status.resync_error.unwrap().code.code, "PGC-K06");
    assert_eq!(status.state, State::Running);
    assert!(shared.progress().claim.is_some());

    shared.world().last_lsn = 5;
    shared.run(&[]).await;
    assert_eq!(shared.world().acked, 5);

    shared.world().denies_dump_ends = false;
    assert_eq!(shared.run(&[]).await.resync_error, None);
    assert!(shared.progress().requests.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_resync_whose_end_keeps_failing_waits_for_a_command_after_the_retry_limit() {
    let shared = Shared::new(4, []);
    shared.run(&[]).await;
    shared.world().position = None;
    shared.world().dump = Some(Arc::new(finished_dump(Lsn(4))));
    shared.world().denies_dump_ends = true;
    let status = shared.run(&[("retry_for", "2m")]).await;
    assert_eq!(status.resync_error.unwrap().code.code, "PGC-K06");
    assert_eq!(
        (status.state, shared.progress().claim),
        (State::Running, None)
    );
    let requests: Vec<_> = shared.progress().requests.into_values().collect();
    assert!(matches!(&requests[..], [it] if !it.is_approved));
}

#[tokio::test(start_paused = true)]
async fn a_new_session_notices_a_loss_that_the_cluster_state_would_not_show() {
    let shared = Shared::new(9, [Response::Stores, Response::IsEmptied]);
    shared.run(&[]).await;
    let requests: Vec<_> = shared.progress().requests.into_values().collect();
    assert!(matches!(&requests[..], [it] if it.table.is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_closed_gate_flushes_the_earlier_changes_and_holds_the_later_ones() {
    let shared = Shared::new(9, []);
    let move_gate = async |limit: Option<u64>| {
        shared.world().gate.send_replace(limit.map(Lsn));
        sleep(Duration::from_secs(1)).await;
        let world = shared.world();
        (world.rows.clone(), world.acked)
    };
    let steps = async {
        assert_eq!(move_gate(Some(3)).await, (vec![1, 2], 2));
        assert_eq!(move_gate(Some(7)).await, (Vec::from_iter(1..7), 6));
        assert_eq!(move_gate(None).await, (Vec::from_iter(1..10), 9));
    };
    tokio::join!(biased; steps, shared.run(&[("flush_interval", "15m")]));
}

#[tokio::test(start_paused = true)]
async fn in_a_backlog_a_write_starts_before_the_next_batch_is_full() {
    let shared = Shared::new(40, []);
    shared.run(&[("batch_rows", "20")]).await;
    let world = shared.world();
    assert_eq!(world.rows, Vec::from_iter(1..=40));
    let delivered = world.delivered_at_writes[0];
    assert!((20..=22).contains(&delivered), "{delivered}");
}
