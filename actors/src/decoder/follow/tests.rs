//! Tests of streaming from a scripted walsender over a real socket.
//!
//! The clock is paused and advances only when a test advances it, so that delays can be asserted
//! exactly.

use std::sync::Arc;

use actix::Arbiter;
use pgcapture_engine::{
    checkpoint::Epoch,
    decode::{
        decoder::{Decoder as PgoutputDecoder, DecoderOptions},
        value_format::RequestedFormat,
    },
    log::batch::Batch,
    slot::{
        fence::{AgentName, ClusterId},
        mode::{SlotModeOptions, SlotModeSwitch},
        progress::Progress,
        reader_choice::{ReaderChoice, ReaderMode},
    },
};
use tokio::time::advance;
use tokio_util::sync::CancellationToken;

use super::{
    walsender::{Listening, Walsender, keepalive, transaction},
    *,
};
use crate::{
    agent::{AgentSpec, AgentStatus, Lease},
    decoder::{
        actor::Decoder, meter::DecodeMeter, progress_requests::ProgressRequests, slot_reader::Probe,
    },
    log::{
        ChangeLog as _, LogReader, Start,
        memory::{MemoryLog, MemoryLogOptions},
    },
    publisher::Publisher,
    supervise::{Alive, Task},
};

const MILLI: Duration = Duration::from_millis(1);

/// More than enough bytes per 4 ms for a stream to count as fast.
const FAST_BYTES: usize = 64 << 10;

/// Runs a test on a single-threaded actor system in which only [`advance`] moves the clock.
fn with_paused_clock(test: impl Future<Output = ()>) {
    let system = actix_rt::System::with_tokio_rt(|| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().start_paused(true).build().unwrap()
    });
    system.block_on(async {
        // A paused clock auto-advances when all tasks are idle, even if they wait for a socket. A
        // running blocking task prevents that.
        let (release, held) = std::sync::mpsc::channel::<()>();
        let hold = tokio::task::spawn_blocking(move || held.recv().is_err());
        test.await;
        drop(release);
        assert!(hold.await.unwrap());
    });
}

/// Test harness: a scripted walsender, a slot reader that streams from it, and the change log.
struct Harness {
    walsender: Walsender,
    log: Arc<MemoryLog>,
    reader: Box<dyn LogReader>,
    status: watch::Receiver<AgentStatus>,
    drain: CancellationToken,
    follower: Task<Result<(), AgentError>>,
    _folder: tempfile::TempDir,
}

impl Harness {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let listening = Listening::new(folder.path());
        let log = MemoryLog::new(MemoryLogOptions::default());
        let writer = log.open_writer(Epoch(1)).await.unwrap();
        let (alive, _dropped) = Alive::pair();
        let publisher = Publisher::start(&Arbiter::current(), writer, Lease::permanent(), alive);
        let options = DecoderOptions {
            row_bytes_max: 1 << 20,
        };
        let decoder = PgoutputDecoder::new(options, None, Lsn::ZERO);
        // Consumers hold nothing back, so the reader never probes for a server shutdown.
        let (confirm, confirmable) = watch::channel(Lsn(1 << 40));
        let (status_tx, status) = watch::channel(AgentStatus::default());
        let drain = CancellationToken::new();
        let reader = SlotReader {
            progress_requests: ProgressRequests::new(log.requested_progress()),
            meter: DecodeMeter::new("test", *decoder.counters()),
            decoder: Arc::new(Decoder::start("test", decoder, confirm)),
            memory: Default::default(),
            keys: Default::default(),
            guard: Default::default(),
            old_rows: Default::default(),
            stale_before: watch::channel(Lsn::ZERO).1,
            progress: Progress::new(None, Lsn::ZERO, Default::default()),
            mode: SlotModeSwitch::new(SlotModeOptions::default()),
            choice: ReaderChoice::new(ReaderMode::Slot, 0),
            publisher,
            tail: log.tail(),
            confirmable,
            sync: watch::channel(SyncRole::None).1,
            status: Arc::new(status_tx),
            drain: drain.clone(),
            started: Instant::now(),
            server_end: Lsn::ZERO,
            history: History::default(),
            takeover_lsn: Lsn::ZERO,
            first_start: None,
            started_at: Lsn::ZERO,
            name: Arc::new(AgentName::new("n1", Epoch(1), ClusterId::default())),
            walsender: None,
            probe: Probe::default(),
            spec: Arc::new(AgentSpec::example()),
            form: RequestedFormat {
                is_binary: true,
                is_converted: true,
            },
            pglogical: None,
            translated: pgcapture_engine::decode::pglogical::Translated::default(),
            must_copy_until: Lsn::ZERO,
            config: listening.config.clone(),
            host: Arc::new(listening.config.clone()),
        };
        let (_decoder, follower) = reader.start();
        Self {
            walsender: listening.accept().await,
            reader: log.open_reader(Start::Earliest).await.unwrap(),
            log,
            status,
            drain,
            follower,
            _folder: folder,
        }
    }

    /// Sends a transaction and waits until it has been decoded.
    async fn commit(&mut self, lsn: Lsn, bytes: usize) {
        let count = self.status.borrow().transaction_count;
        self.walsender.send(&[transaction(lsn, bytes)]).await;
        let is_seen = |status: &AgentStatus| status.transaction_count > count;
        self.status.wait_for(is_seen).await.unwrap();
    }

    /// Makes the stream count as fast by sending transactions at LSNs 1 to 3.
    async fn make_stream_fast(&mut self) {
        self.commit(Lsn(1), 1).await;
        // A slow stream is not held: the batch arrives although the clock is paused.
        assert_eq!(commits(&self.batch().await), [1]);
        // The rate is computed at the first read of a window, which may contain only a small part
        // of the data.
        for lsn in [2, 3] {
            advance(4 * MILLI).await;
            self.commit(Lsn(lsn), FAST_BYTES).await;
        }
        advance(HOLD_MAX).await;
        assert_eq!(self.wait_for_position_after(Lsn(3)).await, Lsn(4));
        self.reader = self.log.open_reader(Start::Latest).await.unwrap();
    }

    /// Waits until the change log reports a position after `before`, and returns that position.
    async fn wait_for_position_after(&self, before: Lsn) -> Lsn {
        let mut tail = self.log.tail();
        let reported = tail.wait_for(|tail| tail.resume_lsn > before).await;
        reported.unwrap().resume_lsn
    }

    /// Waits for the next batch of the change log.
    async fn batch(&mut self) -> Batch {
        self.reader.next().await.unwrap()
    }

    async fn drained(mut self) {
        self.drain.cancel();
        self.follower.join().await.unwrap().unwrap();
    }
}

/// Returns the commit LSNs of the transactions in a batch.
fn commits(batch: &Batch) -> Vec<u64> {
    let mut lsns: Vec<_> = batch
        .iter()
        .map(|entry| entry.unwrap().checkpoint.lsn.0)
        .collect();
    lsns.dedup();
    lsns
}

#[test]
fn several_keepalives_in_one_read_all_reach_the_log() {
    with_paused_clock(async {
        let harness = Harness::new().await;
        let both = [keepalive(Lsn(1_000), false), keepalive(Lsn(2_000), false)];
        harness.walsender.send(&both).await;
        assert_eq!(harness.wait_for_position_after(Lsn::ZERO).await, Lsn(1_000));
        // The second keepalive is delayed only by the progress interval.
        advance(pgcapture_engine::slot::progress::PROGRESS_INTERVAL).await;
        harness
            .walsender
            .send(&[keepalive(Lsn(2_000), false)])
            .await;
        assert_eq!(
            harness.wait_for_position_after(Lsn(1_000)).await,
            Lsn(2_000)
        );
        // A keepalive that requests a reply is not delayed.
        let both = [keepalive(Lsn(3_000), true), keepalive(Lsn(4_000), true)];
        harness.walsender.send(&both).await;
        assert_eq!(
            harness.wait_for_position_after(Lsn(3_000)).await,
            Lsn(4_000)
        );
        harness.drained().await;
    });
}

#[test]
fn a_fast_stream_is_buffered_briefly_into_one_batch() {
    with_paused_clock(async {
        let mut harness = Harness::new().await;
        harness.make_stream_fast().await;
        harness.commit(Lsn(10), 1).await;
        advance(HOLD_MAX - MILLI).await;
        harness.commit(Lsn(20), 1).await;
        assert_eq!(harness.log.tail().borrow().resume_lsn, Lsn(4), "held");
        // The second transaction does not restart the hold timer.
        advance(MILLI).await;
        assert_eq!(commits(&harness.batch().await), [10, 20]);
        // A full batch does not wait.
        harness.commit(Lsn(30), 512 << 10).await;
        assert_eq!(commits(&harness.batch().await), [30]);
        harness.drained().await;
    });
}

#[test]
fn buffered_entries_are_flushed_before_a_keepalive_and_on_drain() {
    with_paused_clock(async {
        let mut harness = Harness::new().await;
        harness.make_stream_fast().await;
        harness.commit(Lsn(10), 1).await;
        harness.walsender.send(&[keepalive(Lsn(50), true)]).await;
        assert_eq!(commits(&harness.batch().await), [10]);
        assert_eq!(harness.wait_for_position_after(Lsn(11)).await, Lsn(50));
        harness.commit(Lsn(60), 1).await;
        let log = Arc::clone(&harness.log);
        assert_eq!(log.tail().borrow().resume_lsn, Lsn(50), "held");
        harness.drained().await;
        assert_eq!(log.tail().borrow().resume_lsn, Lsn(61));
    });
}

#[test]
fn buffering_stops_when_the_stream_slows_down() {
    with_paused_clock(async {
        let mut harness = Harness::new().await;
        harness.make_stream_fast().await;
        advance(100 * MILLI).await;
        // The rate is measured over a window, so the read that ends the window is still held.
        harness.commit(Lsn(10), 1).await;
        advance(HOLD_MAX).await;
        assert_eq!(commits(&harness.batch().await), [10]);
        harness.commit(Lsn(20), 1).await;
        assert_eq!(commits(&harness.batch().await), [20]);
        harness.drained().await;
    });
}
