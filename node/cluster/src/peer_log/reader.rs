//! A reader of a change log on another node.
//!
//! A task immediately moves incoming messages to a queue, so that a slow reader's data does not
//! stay in the shared connection. The reader's credit window bounds the queue.

use std::time::Duration;

use pgcapture_actors::{
    log::{LogError, LogReader, Start},
    memory::MemoryBudget,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::log::batch::Batch;
use pgcapture_proto::peer::v1::{
    OpenLog, ReadLogAnswer, ReadLogRequest, read_log_answer, read_log_request,
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    credit::{MESSAGES_WAITING_MAX, OwedCredit, READ_WINDOW_BYTES, charge},
    peer::Peer,
    wire,
};

/// The capacity of the queue of outgoing credits and probes. A full queue only delays them.
const REQUESTS_WAITING_MAX: usize = 8;

/// After receiving nothing for this long, a reader returns all credit to report that it has
/// consumed everything. Under load, the regular credit portions report its progress often enough.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct RemoteReader {
    peer: Peer,
    requests: mpsc::Sender<ReadLogRequest>,
    arrived: mpsc::Receiver<Result<Incoming, LogError>>,
    owed: OwedCredit,
    /// The sequence number of the last probe sent.
    probe: u64,
    _task: Task<()>,
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Incoming {
    Batch(Batch),
    /// All batches that were durable when the node received this probe have arrived.
    Reached(u64),
}

impl RemoteReader {
    /// Opens a reader, and returns once the node has found the start position. With `throttle`,
    /// batches count against the budget as they arrive.
    pub(super) async fn open(
        mut peer: Peer,
        start: Start,
        throttle: Option<(MemoryBudget, OwnedSemaphorePermit)>,
    ) -> Result<Self, LogError> {
        let (requests, responses) = open_stream(&mut peer, start, READ_WINDOW_BYTES).await?;
        let (memory, permit) = throttle.unzip();
        let (sender, arrived) = mpsc::channel(MESSAGES_WAITING_MAX);
        let intake = receive_loop(peer.clone(), responses, sender, memory);
        let task = spawn(TaskKind::PeerReader, &peer.name.source, intake);
        Ok(Self {
            peer,
            requests,
            arrived,
            owed: OwedCredit::default(),
            probe: 0,
            _task: task,
            _permit: permit,
        })
    }

    fn accept(&mut self, batch: Batch) -> Batch {
        self.owed.take(batch.entries.len());
        if let Some(portion) = self.owed.portion() {
            self.grant(portion);
        }
        batch
    }

    fn grant(&mut self, bytes: u64) {
        let credit = ReadLogRequest {
            kind: Some(read_log_request::Kind::Credit(bytes)),
        };
        if self.requests.try_send(credit).is_ok() {
            self.owed.granted(bytes);
        }
    }

    /// Waits for the next message. If none arrives for a while, returns all owed credit, so that
    /// the other node learns that everything was consumed.
    async fn arrived(&mut self) -> Result<Incoming, LogError> {
        if let Some(owed) = self.owed.all() {
            match timeout(IDLE_TIMEOUT, self.arrived.recv()).await {
                Ok(arrived) => return self.or_ended(arrived),
                Err(_) => self.grant(owed),
            }
        }
        let arrived = self.arrived.recv().await;
        self.or_ended(arrived)
    }

    fn or_ended(&self, arrived: Option<Result<Incoming, LogError>>) -> Result<Incoming, LogError> {
        arrived.unwrap_or_else(|| Err(self.peer.unavailable("the stream ended")))
    }
}

#[async_trait::async_trait]
impl LogReader for RemoteReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Incoming::Batch(batch) = self.arrived().await? {
                return Ok(self.accept(batch));
            }
        }
    }

    /// Sends a probe to the node if no batch is queued locally. Returns `None` only after all
    /// batches that were durable on that node when the call began.
    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        while let Ok(arrived) = self.arrived.try_recv() {
            if let Incoming::Batch(batch) = arrived? {
                return Ok(Some(self.accept(batch)));
            }
        }
        let Ok(permit) = self.requests.reserve().await else {
            // The stream has ended, and the error is in the queue.
            return self.next().await.map(Some);
        };
        self.probe += 1;
        permit.send(ReadLogRequest {
            kind: Some(read_log_request::Kind::Probe(self.probe)),
        });
        loop {
            match self.arrived().await? {
                Incoming::Batch(batch) => return Ok(Some(self.accept(batch))),
                Incoming::Reached(probe) if probe >= self.probe => return Ok(None),
                Incoming::Reached(_) => {}
            }
        }
    }
}

/// Opens a stream with `credit`, and returns once the node has found the start position.
async fn open_stream(
    peer: &mut Peer,
    start: Start,
    credit: u64,
) -> Result<(mpsc::Sender<ReadLogRequest>, Streaming<ReadLogAnswer>), LogError> {
    let (requests, outbound) = mpsc::channel(REQUESTS_WAITING_MAX);
    let open = read_log_request::Kind::Open(OpenLog {
        log: Some(peer.name.clone()),
        credit,
        start: Some(wire::start(start)),
    });
    let open = ReadLogRequest { kind: Some(open) };
    if requests.try_send(open).is_err() {
        return Err(peer.unavailable("the newly created request queue is full"));
    }
    let response = peer.client.read_log(ReceiverStream::new(outbound)).await;
    let mut responses = response
        .map_err(|status| peer.rpc_error(&status))?
        .into_inner();
    match next(peer, &mut responses).await? {
        read_log_answer::Kind::Opened(_) => {}
        read_log_answer::Kind::Refusal(rejection) => {
            return Err(wire::to_error(&peer.node, rejection));
        }
        read_log_answer::Kind::Batch(_) | read_log_answer::Kind::Reached(_) => {
            return Err(
                peer.unavailable("the node sent data before confirming that the reader was opened")
            );
        }
    }
    Ok((requests, responses))
}

/// Reads as many batches as `credit` allows over a new stream, and returns those that have entries. The result is empty
/// if `start` is at the tail.
pub(super) async fn fetch(peer: Peer, start: Start, credit: u64) -> Result<Vec<Batch>, LogError> {
    let mut caller = peer.clone();
    let opened = open_stream(&mut caller, start, credit);
    let (requests, mut responses) = peer.with_timeout(opened).await?;
    let probe = ReadLogRequest {
        kind: Some(read_log_request::Kind::Probe(1)),
    };
    if requests.send(probe).await.is_err() {
        tracing::debug!("the stream has ended; its responses give the reason");
    }
    let (mut batches, mut spent) = (Vec::new(), 0);
    while spent < credit {
        match next(&peer, &mut responses).await? {
            read_log_answer::Kind::Batch(batch) => {
                let batch = wire::to_batch(batch);
                spent += charge(batch.entries.len());
                batches.push(batch);
            }
            read_log_answer::Kind::Reached(_) => break,
            read_log_answer::Kind::Opened(_) => {}
            // Return the valid batches first. The next fetch gets the error again.
            read_log_answer::Kind::Refusal(_) if !batches.is_empty() => break,
            read_log_answer::Kind::Refusal(rejection) => {
                return Err(wire::to_error(&peer.node, rejection));
            }
        }
    }
    // Let the node end the stream. HTTP/2 closes a connection on which too many streams are reset.
    drop(requests);
    while let Ok(Some(_)) = responses.message().await {}
    batches.retain(|batch| batch.span.is_some());
    if batches.is_empty() && spent > 0 {
        return Err(peer.unavailable("the node sent only batches without entries"));
    }
    Ok(batches)
}

/// The receive task: queues incoming messages until the stream ends or the reader is dropped.
async fn receive_loop(
    peer: Peer,
    mut responses: Streaming<ReadLogAnswer>,
    sender: mpsc::Sender<Result<Incoming, LogError>>,
    memory: Option<MemoryBudget>,
) {
    loop {
        let arrived = match next(&peer, &mut responses).await {
            Ok(read_log_answer::Kind::Opened(_)) => continue,
            Ok(read_log_answer::Kind::Batch(batch)) => {
                let mut batch = wire::to_batch(batch);
                if let Some(memory) = &memory {
                    batch.entries = memory.track(batch.entries);
                }
                Ok(Incoming::Batch(batch))
            }
            Ok(read_log_answer::Kind::Reached(probe)) => Ok(Incoming::Reached(probe)),
            Ok(read_log_answer::Kind::Refusal(rejection)) => {
                Err(wire::to_error(&peer.node, rejection))
            }
            Err(error) => Err(error),
        };
        let is_end = arrived.is_err();
        if sender.send(arrived).await.is_err() || is_end {
            return;
        }
    }
}

async fn next(
    peer: &Peer,
    responses: &mut Streaming<ReadLogAnswer>,
) -> Result<read_log_answer::Kind, LogError> {
    let response = responses.message().await;
    let response = response.map_err(|status| peer.rpc_error(&status))?;
    let response = response.ok_or_else(|| peer.unavailable("the node closed the stream"))?;
    let kind = response.kind;
    let kind = kind.ok_or_else(|| {
        peer.unavailable("the node sent a response that this version does not recognize")
    })?;
    if !matches!(kind, read_log_answer::Kind::Refusal(_)) {
        peer.check(response.log.as_ref())?;
    }
    Ok(kind)
}
