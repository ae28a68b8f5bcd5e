//! The benchmark consumer: reads Capture streams in a separate process.
//!
//! It acknowledges each message individually, as legacy clients do, or once per batch. It checks
//! that checkpoints strictly increase, so that lost or duplicated messages cannot distort a result.

use std::{
    any::Any,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, bail, ensure};
use bytes::{Bytes, BytesMut};
use clap::ValueEnum;
use futures_util::{FutureExt as _, StreamExt as _, future::try_join_all, stream};
use hdrhistogram::Histogram;
use pgcapture_engine::lsn::PgTime;
use pgcapture_proto::pgcapture::{
    CaptureAck, CaptureMessage, CaptureRequest, Change, capture_request,
    db_log_gateway_client::DbLogGatewayClient, field,
};
use prost_types::{ListValue, Value, value::Kind};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Barrier, Semaphore, SemaphorePermit, mpsc},
    task::coop::unconstrained,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use super::{
    child::{self, Child},
    frames::{self, ACKS_QUEUE_MAX, IDLE_TIMEOUT, Stream},
    measure::{self, Cost},
};

/// The `kind` of this child process's task.
pub(super) const KIND: &str = "consume";

/// Maximum acknowledgements per queue entry. This covers about 40 KB of narrow rows.
const ACK_BATCH_MAX: usize = 256;

/// Maximum message size that the generated client accepts.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The PostgreSQL epoch, 2000-01-01, as Unix time.
const POSTGRES_EPOCH: Duration = Duration::from_micros(PgTime(0).unix_micros().cast_unsigned());

/// Upper bound of the latency histogram, in microseconds.
const LATENCY_MAX: u64 = 60_000_000;

/// Time that a slow consumer spends on each change.
const SLOW_PAUSE: Duration = Duration::from_millis(10);

/// Maximum number of streams opened concurrently. A node closes a session that waits too long to be
/// admitted.
const OPENING_MAX: usize = 25;

/// The consumers in one process. Each has its own connection.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ConsumerSet {
    /// Read as fast as possible. The process responds with one [`Done`] for all consumers.
    Fast(Vec<ConsumerSpec>),
    /// Pause after each change, until the process is stopped.
    Slow(Vec<ConsumerSpec>),
}

impl ConsumerSet {
    /// Starts the consumer process and waits until all streams are open.
    pub(super) async fn start(&self) -> anyhow::Result<Child> {
        let mut child = Child::start(KIND, serde_json::to_value(self)?).await?;
        let (Self::Fast(orders) | Self::Slow(orders)) = self;
        for _ in orders {
            let () = child.response().await?;
        }
        Ok(child)
    }
}

/// Lets consumers open their streams a few at a time and then start reading together.
struct Gate {
    opening: Semaphore,
    all: Barrier,
}

/// One consumer's permit from the [`Gate`].
struct GatePermit<'a> {
    permit: Option<SemaphorePermit<'a>>,
    all: &'a Barrier,
}

impl Gate {
    async fn turn(&self) -> anyhow::Result<GatePermit<'_>> {
        Ok(GatePermit {
            permit: Some(self.opening.acquire().await?),
            all: &self.all,
        })
    }
}

impl GatePermit<'_> {
    /// Call after receiving data, which proves that the session is open. The first call waits for
    /// the other consumers.
    async fn received(&mut self) {
        if let Some(permit) = self.permit.take() {
            drop(permit);
            self.all.wait().await;
        }
    }
}

/// Parameters of one consumer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConsumerSpec {
    pub(super) address: String,
    pub(super) uri: String,
    /// Number of changes to receive.
    pub(super) changes: u64,
    /// Changes per message; 0 disables batching.
    pub(super) batch: u32,
    pub(super) client: ClientKind,
    /// If set, measure latency from each row's first timestamp, starting at this change number.
    pub(super) latency_from: Option<u64>,
    pub(super) wants: Selection,
}

impl ConsumerSpec {
    /// Reads `changes` changes from the start of the change log, unbatched, with the generated
    /// client.
    pub(super) fn new(address: &str, uri: &str, changes: u64) -> Self {
        Self {
            address: address.to_owned(),
            uri: uri.to_owned(),
            changes,
            batch: 0,
            client: ClientKind::Generated,
            latency_from: None,
            wants: Selection::Log,
        }
    }

    /// Starts a consumer and waits until its stream is open. It responds with [`Done`] when
    /// finished.
    pub(super) async fn start(self) -> anyhow::Result<Child> {
        ConsumerSet::Fast(vec![self]).start().await
    }
}

/// The messages that a consumer subscribes to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Selection {
    /// Every change in the change log.
    Log,
    /// New changes to this table.
    Live(String),
    /// Dumped rows of this table, which have no checkpoint of their own.
    Rows(String),
}

impl Selection {
    /// Returns the parameters of the Capture stream.
    pub(super) fn parameters(&self) -> Vec<(&'static str, Value)> {
        match self {
            Self::Log => vec![("Start", "earliest".to_owned().into())],
            Self::Live(table) | Self::Rows(table) => {
                let values = vec![table.clone().into()];
                let tables = Some(Kind::ListValue(ListValue { values }));
                vec![
                    ("Start", "latest".to_owned().into()),
                    ("Tables", Value { kind: tables }),
                ]
            }
        }
    }
}

/// The client implementation of the benchmark consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(super) enum ClientKind {
    /// The generated tonic client, which decodes every change and sends each acknowledgement as a
    /// message.
    Generated,
    /// A minimal frame parser that reads only the checkpoint, to isolate the node's cost.
    Raw,
}

/// The response sent once everything has been received and acknowledged.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Done {
    /// Time from the request to the last acknowledgement, and this process's CPU time.
    pub(super) cost: Cost,
    /// Latencies in milliseconds: p50, p99 and maximum.
    pub(super) latency: Option<[f64; 3]>,
}

/// Entry point of the consumer process.
pub(super) async fn run(crowd: &ConsumerSet) -> anyhow::Result<()> {
    let (ConsumerSet::Fast(orders) | ConsumerSet::Slow(orders)) = crowd;
    let gate = Gate {
        opening: Semaphore::new(OPENING_MAX),
        all: Barrier::new(orders.len()),
    };
    if matches!(crowd, ConsumerSet::Slow(_)) {
        return tokio::select! {
            read = try_join_all(orders.iter().map(|order| slow(order, &gate))) => match read {
                Ok(_) => Ok(()),
                // Respond even on failure, to avoid a deadlock: the runtime waits for the thread
                // that reads stdin, and the parent waits for a response.
                Err(error) => child::respond(&format!("{error:#}")).and(Err(error)),
            },
            ended = child::parent_ended() => ended,
        };
    }
    let started = Instant::now();
    let reading = try_join_all(orders.iter().map(|order| fast(order, &gate)));
    let read = match orders.len() {
        1 => reading.await?,
        // The consumers share one task, and the first few would exhaust its cooperative budget on
        // every poll.
        _ => unconstrained(reading).await?,
    };
    let cost = Cost {
        seconds: started.elapsed().as_secs_f64(),
        cpu_seconds: measure::own_cpu().as_secs_f64(),
    };
    let latency = read.first().and_then(|(tally, _)| tally.latency());
    child::respond(&Done { cost, latency })?;
    // Keep the streams open: the last acknowledgements are still in flight, and a dump finishes
    // only when they arrive.
    child::parent_ended().await?;
    drop(read);
    Ok(())
}

/// Reads all expected changes. Also returns a value that keeps the stream open.
async fn fast(order: &ConsumerSpec, gate: &Gate) -> anyhow::Result<(Tally, Box<dyn Any>)> {
    let turn = gate.turn().await?;
    let channel = frames::connect(&order.address).await?;
    let mut parameters = order.wants.parameters();
    parameters.push(("BatchSize", f64::from(order.batch).into()));
    let init = frames::init(&order.uri, parameters);
    let mut tally = Tally::new(order)?;
    let open: Box<dyn Any> = match order.client {
        ClientKind::Raw => Box::new(raw(channel, init, turn, &mut tally).await?),
        ClientKind::Generated => Box::new(generated(channel, init, turn, &mut tally).await?),
    };
    Ok((tally, open))
}

/// Consumes changes one at a time, so that each acknowledgement frees room for one more. This is
/// the most expensive pattern for a node.
async fn slow(order: &ConsumerSpec, gate: &Gate) -> anyhow::Result<()> {
    let mut turn = gate.turn().await?;
    let init = frames::init(&order.uri, order.wants.parameters());
    let mut stream = Stream::open(frames::connect(&order.address).await?, &init).await?;
    let mut tally = Tally::new(order)?;
    stream.receive().await?;
    turn.received().await;
    child::respond(&())?;
    while !tally.is_done() {
        let message = stream.message().await?;
        sleep(SLOW_PAUSE).await;
        let delivered = frames::parse_message(&message)?;
        tally.count(delivered.position()?, delivered.changes)?;
        stream.acknowledge(delivered).await?;
    }
    Ok(())
}

async fn raw(
    channel: Channel,
    init: CaptureRequest,
    mut turn: GatePermit<'_>,
    tally: &mut Tally,
) -> anyhow::Result<Stream> {
    let mut stream = Stream::open(channel, &init).await?;
    child::respond(&())?;
    while !tally.is_done() {
        stream.receive().await?;
        turn.received().await;
        let mut acks = BytesMut::new();
        while let Some(message) = stream.next() {
            let delivered = frames::parse_message(&message)?;
            tally.count(delivered.position()?, delivered.changes)?;
            delivered.acknowledge(&mut acks);
        }
        if !acks.is_empty() {
            stream.send(acks.freeze()).await?;
        }
    }
    Ok(stream)
}

async fn generated(
    channel: Channel,
    init: CaptureRequest,
    mut turn: GatePermit<'_>,
    tally: &mut Tally,
) -> anyhow::Result<(mpsc::Sender<Vec<CaptureRequest>>, Streaming<CaptureMessage>)> {
    let mut client = DbLogGatewayClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let (requests, outbound) = mpsc::channel(ACKS_QUEUE_MAX);
    requests.send(vec![init]).await?;
    let outbound = ReceiverStream::new(outbound).flat_map(stream::iter);
    let mut stream = client.capture(outbound).await?.into_inner();
    child::respond(&())?;
    while !tally.is_done() {
        let message = timeout(IDLE_TIMEOUT, stream.message()).await;
        let mut received = message.context("timed out waiting for a message on the stream")??;
        turn.received().await;
        // Each message gets its own acknowledgement. The acknowledgements for messages that arrived
        // together are queued as one entry, which saves hand-offs between threads.
        let mut acks = Vec::new();
        loop {
            acks.push(take(received.context("the stream ended")?, tally)?);
            if acks.len() >= ACK_BATCH_MAX || tally.is_done() {
                break;
            }
            match stream.message().now_or_never() {
                Some(next) => received = next?,
                None => break,
            }
        }
        requests.send(acks).await.context("the stream ended")?;
    }
    Ok((requests, stream))
}

/// Counts the changes in a message and returns its acknowledgement.
fn take(mut message: CaptureMessage, tally: &mut Tally) -> anyhow::Result<CaptureRequest> {
    let batch = message.batch.take();
    let changes = batch.as_ref().map_or(1, |batch| batch.messages.len());
    let is_batch = batch.is_some();
    if let Some(last) = batch.and_then(|mut batch| batch.messages.pop()) {
        message = last;
    }
    let checkpoint = message.checkpoint.context("no checkpoint in the message")?;
    let position = (checkpoint.lsn, u64::from(checkpoint.seq));
    tally.count(position, u64::try_from(changes)?)?;
    tally.record(message.change.as_ref())?;
    let ack = CaptureAck {
        checkpoint: Some(checkpoint),
        cumulative: is_batch,
        ..CaptureAck::default()
    };
    Ok(CaptureRequest {
        r#type: Some(capture_request::Type::Ack(ack)),
    })
}

/// Counters for the changes received so far.
#[derive(Debug)]
struct Tally {
    wanted: u64,
    changes: u64,
    is_dump: bool,
    last: (u64, u64),
    latency_from: u64,
    latencies: Option<Histogram<u64>>,
}

impl Tally {
    fn new(order: &ConsumerSpec) -> anyhow::Result<Self> {
        let histogram = || Histogram::new_with_max(LATENCY_MAX, 3);
        Ok(Self {
            wanted: order.changes,
            changes: 0,
            is_dump: matches!(order.wants, Selection::Rows(_)),
            last: (0, 0),
            latency_from: order.latency_from.unwrap_or_default(),
            latencies: order.latency_from.map(|_| histogram()).transpose()?,
        })
    }

    const fn is_done(&self) -> bool {
        self.changes >= self.wanted
    }

    fn count(&mut self, position: (u64, u64), changes: u64) -> anyhow::Result<()> {
        ensure!(
            self.is_dump == (position.0 == 0),
            "received an unexpected kind of message at {position:?}"
        );
        ensure!(
            self.is_dump || position > self.last,
            "position {position:?} came after {:?}",
            self.last
        );
        self.last = position;
        self.changes += changes;
        Ok(())
    }

    /// Records the latency of a change, if latency is being measured.
    fn record(&mut self, change: Option<&Change>) -> anyhow::Result<()> {
        if let Some(latencies) = &mut self.latencies {
            let change = change.context("no change in the message")?;
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
            let age = now.saturating_sub(written_at(change)?);
            if self.changes > self.latency_from {
                latencies.saturating_record(u64::try_from(age.as_micros())?);
            }
        }
        Ok(())
    }

    fn latency(&self) -> Option<[f64; 3]> {
        let latencies = self.latencies.as_ref()?;
        let highest = latencies.max();
        let [p50, p99] = [0.5, 0.99].map(|part| latencies.value_at_quantile(part));
        Some([p50, p99, highest].map(measure::micros_as_ms))
    }
}

/// Returns the `changed_at` column of a benchmark row as Unix time.
pub(super) fn written_at(change: &Change) -> anyhow::Result<Duration> {
    let mut fields = change.new.iter();
    let written = fields.find(|field| field.name == "changed_at");
    let Some(field::Value::Binary(bytes)) = written.and_then(|field| field.value.as_ref()) else {
        bail!("a row has no timestamp");
    };
    let micros = u64::from_be_bytes(
        Bytes::as_ref(bytes)
            .try_into()
            .context("the timestamp is not eight bytes long")?,
    );
    Ok(POSTGRES_EPOCH + Duration::from_micros(micros))
}
