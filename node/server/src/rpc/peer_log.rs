//! The `pgcapture.peer.v1.PeerLog` service: serves this node's change logs to the other nodes.
//!
//! A source's change log is served while the cluster state assigns the source to this node under
//! the requested epoch. When that changes, every stream ends with a *not the owner* error. If the
//! caller has learned of an assignment before this node, the call waits.
//!
//! Entries that this node still holds as a previous owner are served to any node that lacks them.
//! Batch streams respect the reader's credit and wait for the memory that the node sets aside for
//! them. [`LogServer`] sends them without a copy.

mod server;

use std::{pin::Pin, sync::Arc, time::Duration};

use futures_util::{Stream, stream};
use pgcapture_actors::{
    log::{ChangeLog, LogError, LogHealth, LogReader, Start, Tail},
    memory::MemoryBudget,
};
use pgcapture_cluster::{
    logs::Logs,
    peer_log::{
        credit::Allowance,
        readers::{ReaderTracker, RemoteReaders},
        wire,
    },
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Route, State},
    lsn::Lsn,
};
use pgcapture_proto::peer::v1::{
    AskProgressAnswer, AskProgressRequest, LogName, LogNews, LogOpened, LogRefusal, OpenLog,
    ReadLogAnswer, ReadLogRequest, WatchLogRequest, log_news, log_refusal,
    peer_log_server::PeerLog, read_log_answer, read_log_request,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

pub use self::server::LogServer;

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.peer.v1.PeerLog";

/// How long a call waits for this node to catch up with the caller's cluster state and open the
/// change log. A Raft entry normally arrives within milliseconds.
const STATE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A stream that has had no credit for this long releases the rows that it has read ahead.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The `PeerLog` gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PeerLogService {
    /// Name of this node.
    pub node: String,
    /// The cluster ID.
    pub cluster: String,
    /// The cluster state.
    pub state: watch::Receiver<Arc<State>>,
    pub logs: Arc<Logs>,
    /// Tracks the readers on other nodes.
    pub readers: RemoteReaders,
    /// Ends the streams when the node stops.
    pub stop: CancellationToken,
}

/// A local change log, with the watch on this node's ownership of it.
struct ServedLog {
    log: Arc<dyn ChangeLog>,
    name: LogName,
    watched: OwnershipWatch,
}

/// Detects when this node may no longer serve a change log.
struct OwnershipWatch {
    node: String,
    state: watch::Receiver<Arc<State>>,
    logs: watch::Receiver<u64>,
    stop: CancellationToken,
}

impl PeerLogService {
    /// Finds the requested change log. Waits briefly if the caller's cluster state is newer than
    /// this node's.
    async fn find(&self, name: Option<LogName>) -> Result<ServedLog, LogRefusal> {
        let name = name.ok_or_else(|| malformed("the request does not specify a change log"))?;
        if name.cluster != self.cluster {
            return Err(LogRefusal {
                kind: Some(log_refusal::Kind::OtherCluster(self.cluster.clone())),
            });
        }
        let mut watched = OwnershipWatch {
            node: self.node.clone(),
            state: self.state.clone(),
            logs: self.logs.changes(),
            stop: self.stop.clone(),
        };
        if name.held {
            let held = self.logs.local_copy(&name.source, &self.state).await;
            let log = held.map_err(|error| wire::rejection(&error))?;
            return Ok(ServedLog { log, name, watched });
        }
        let found = tokio::time::timeout(
            STATE_CATCH_UP_TIMEOUT,
            self.wait_for_log(&name, &mut watched),
        )
        .await;
        match found {
            Ok(Ok(log)) => Ok(ServedLog { log, name, watched }),
            Ok(Err(rejection)) => Err(rejection),
            Err(_) => match watched.lost(&name) {
                Some(rejection) => Err(rejection),
                None => Err(closed("the change log is not open yet")),
            },
        }
    }

    async fn wait_for_log(
        &self,
        name: &LogName,
        watched: &mut OwnershipWatch,
    ) -> Result<Arc<dyn ChangeLog>, LogRefusal> {
        loop {
            watched.logs.borrow_and_update();
            let known = Arc::clone(&watched.state.borrow_and_update());
            let backend = known.log_backend(&name.source);
            let known = known.route(&name.source, &self.node).epoch();
            let is_behind = known.unwrap_or_default() < Epoch(name.epoch);
            if !is_behind {
                if let Some(rejection) = watched.lost(name) {
                    return Err(rejection);
                }
                if let Some(log) = self.logs.get_at(&name.source, backend) {
                    return Ok(log);
                }
            }
            let is_running = tokio::select! {
                changed = watched.state.changed() => changed.is_ok(),
                changed = watched.logs.changed() => changed.is_ok(),
                () = self.stop.cancelled() => false,
            };
            if !is_running {
                return Err(closed("the node is stopping"));
            }
        }
    }
}

impl OwnershipWatch {
    /// Returns a rejection if this node does not own the source under the requested epoch.
    fn lost(&self, name: &LogName) -> Option<LogRefusal> {
        lost(&self.state.borrow(), &self.node, name)
    }

    /// Waits until this node loses ownership or stops.
    async fn until_lost(&mut self, name: &LogName) -> LogRefusal {
        let node = &self.node;
        let changed = self
            .state
            .wait_for(|state| lost(state, node, name).is_some());
        let rejection = tokio::select! {
            changed = changed => changed.ok().and_then(|state| lost(&state, node, name)),
            () = self.stop.cancelled() => None,
        };
        rejection.unwrap_or_else(|| closed("the node is stopping"))
    }
}

fn lost(state: &State, node: &str, name: &LogName) -> Option<LogRefusal> {
    if name.held {
        return None;
    }
    let route = state.route(&name.source, node);
    if let Route::Local { epoch } = &route
        && epoch.0 == name.epoch
    {
        return None;
    }
    let owner = state.owner(&name.source).unwrap_or_default();
    Some(wire::not_owner(route.epoch().unwrap_or_default(), owner))
}

fn malformed(what: &str) -> LogRefusal {
    LogRefusal {
        kind: Some(log_refusal::Kind::Malformed(what.to_owned())),
    }
}

fn closed(reason: &str) -> LogRefusal {
    wire::rejection(&LogError::Closed {
        reason: reason.to_owned(),
    })
}

/// State of a `WatchLog` stream.
struct WatchState {
    served: ServedLog,
    tail: watch::Receiver<Tail>,
    health: watch::Receiver<LogHealth>,
    sent_first: bool,
}

impl WatchState {
    /// Returns the current state on the first call. Later calls wait for a change.
    async fn next(mut self) -> Option<(LogNews, Option<Self>)> {
        let ServedLog { name, watched, .. } = &mut self.served;
        if self.sent_first {
            let rejection = tokio::select! {
                biased;
                rejection = watched.until_lost(name) => Some(rejection),
                changed = self.tail.changed() => changed.is_err().then(|| closed("it was closed")),
                changed = self.health.changed() => changed.is_err().then(|| closed("it was closed")),
            };
            if let Some(rejection) = rejection {
                let name = name.clone();
                return Some((news(name, log_news::Kind::Refusal(rejection)), None));
            }
        }
        self.sent_first = true;
        // Mark both values as seen, so that any later change produces a new update.
        let tail = *self.tail.borrow_and_update();
        let health = self.health.borrow_and_update().clone();
        let mut extent = self.served.log.extent();
        extent.tail = tail;
        let state = wire::state(&extent, &health);
        let reported = news(self.served.name.clone(), log_news::Kind::State(state));
        Some((reported, Some(self)))
    }
}

fn news(name: LogName, kind: log_news::Kind) -> LogNews {
    LogNews {
        log: Some(name),
        kind: Some(kind),
    }
}

/// State of a `ReadLog` stream: the reader and the caller's credit.
struct ReadState {
    served: ServedLog,
    /// `None` after a stall, until credit arrives.
    reader: Option<Box<dyn LogReader>>,
    /// The last entry that was sent.
    last_sent: Option<Checkpoint>,
    memory: MemoryBudget,
    requests: Streaming<ReadLogRequest>,
    allowance: Allowance,
    registration: ReaderTracker,
    /// A pending probe, answered once all durable entries have been sent.
    probe: Option<u64>,
}

/// The result of one read step.
enum ReadStep {
    Response(read_log_answer::Kind),
    Rejection(LogRefusal),
    /// The caller disconnected.
    End,
}

impl ReadState {
    async fn next(mut self) -> Option<(ReadLogAnswer, Option<Self>)> {
        let sent = self.step().await;
        let log = Some(self.served.name.clone());
        match sent {
            ReadStep::Response(kind) => {
                let kind = Some(kind);
                Some((ReadLogAnswer { log, kind }, Some(self)))
            }
            ReadStep::Rejection(rejection) => {
                let kind = Some(read_log_answer::Kind::Refusal(rejection));
                Some((ReadLogAnswer { log, kind }, None))
            }
            ReadStep::End => None,
        }
    }

    async fn step(&mut self) -> ReadStep {
        loop {
            let ServedLog { log, name, watched } = &mut self.served;
            let is_open = self.allowance.is_open();
            let may_stall = !is_open && self.reader.is_some() && self.last_sent.is_some();
            let (reader, probe, memory) = (&mut self.reader, self.probe, &self.memory);
            let resume_at = self.last_sent.map_or(Start::Earliest, Start::After);
            let read = async {
                let reader = match reader {
                    Some(reader) => reader,
                    None => reader.insert(log.open_throttled_reader(resume_at, memory).await?),
                };
                match probe {
                    Some(_) => reader.try_next().await,
                    None => reader.next().await.map(Some),
                }
            };
            let read = tokio::select! {
                biased;
                request = self.requests.message() => {
                    let request = request.ok().flatten();
                    match request.and_then(|request| request.kind) {
                        Some(read_log_request::Kind::Credit(bytes)) => {
                            self.allowance.grant(bytes);
                            self.registration.credited(bytes);
                        }
                        Some(read_log_request::Kind::Probe(number)) => self.probe = Some(number),
                        Some(read_log_request::Kind::Open(_)) => {
                            return ReadStep::Rejection(malformed("the stream was opened twice"));
                        }
                        None => return ReadStep::End,
                    }
                    continue;
                }
                rejection = watched.until_lost(name) => return ReadStep::Rejection(rejection),
                read = read, if is_open => read,
                () = tokio::time::sleep(STALL_TIMEOUT), if may_stall => {
                    self.reader = None;
                    continue;
                }
            };
            match (read, self.probe) {
                (Ok(Some(batch)), _) => {
                    self.allowance.spend(batch.entries.len());
                    self.last_sent = batch.span.map(|(_, last)| last).or(self.last_sent);
                    let last = batch.span.map_or(self.registration.at(), |(_, last)| last);
                    self.registration.sent(last, batch.entries.len());
                    return ReadStep::Response(read_log_answer::Kind::Batch(wire::batch(batch)));
                }
                (Ok(None), Some(number)) => {
                    self.probe = None;
                    return ReadStep::Response(read_log_answer::Kind::Reached(number));
                }
                (Ok(None), None) => {}
                (Err(error), _) => return ReadStep::Rejection(wire::rejection(&error)),
            }
        }
    }
}

/// Reads the opening request of a stream.
async fn opening(requests: &mut Streaming<ReadLogRequest>) -> Result<OpenLog, LogRefusal> {
    let first = requests.message().await;
    match first.ok().flatten().and_then(|request| request.kind) {
        Some(read_log_request::Kind::Open(open)) => Ok(open),
        Some(read_log_request::Kind::Credit(_) | read_log_request::Kind::Probe(_)) | None => {
            Err(malformed("the first request must be an open request"))
        }
    }
}

impl PeerLogService {
    async fn open(&self, mut requests: Streaming<ReadLogRequest>) -> Result<ReadState, LogRefusal> {
        let open = opening(&mut requests).await?;
        let start = open.start.as_ref();
        let start =
            start.ok_or_else(|| malformed("the request does not specify a start position"))?;
        let start = wire::to_start(start);
        let served = self.find(open.log).await?;
        // Register the reader first, so that the entries it needs are not removed in the meantime.
        let registration = self
            .readers
            .register(&served.name.source, start_checkpoint(&served, start));
        let memory = self.logs.peer_memory().clone();
        let reader = served.log.open_throttled_reader(start, &memory).await;
        let reader = reader.map_err(|error| wire::rejection(&error))?;
        Ok(ReadState {
            served,
            reader: Some(reader),
            last_sent: None,
            memory,
            requests,
            allowance: Allowance::new(open.credit),
            registration,
            probe: None,
        })
    }
}

/// Returns the checkpoint up to which a reader that starts at `start` needs no entries.
fn start_checkpoint(served: &ServedLog, start: Start) -> Checkpoint {
    let before = |at: Checkpoint| Checkpoint::new(Lsn(at.lsn.0.saturating_sub(1)), 0);
    match start {
        Start::After(checkpoint) => checkpoint,
        Start::Latest => served.log.tail().borrow().last.unwrap_or_default(),
        Start::AtLsn(lsn) => before(Checkpoint::new(lsn, 0)),
        Start::Earliest | Start::AtTime(_) => {
            before(served.log.extent().earliest.unwrap_or_default())
        }
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl PeerLog for PeerLogService {
    type WatchLogStream = ResponseStream<LogNews>;
    type ReadLogStream = ResponseStream<ReadLogAnswer>;

    async fn watch_log(
        &self,
        request: Request<WatchLogRequest>,
    ) -> Result<Response<Self::WatchLogStream>, Status> {
        let name = request.into_inner().log;
        let watching = match self.find(name.clone()).await {
            Ok(served) => WatchState {
                tail: served.log.tail(),
                health: served.log.health(),
                served,
                sent_first: false,
            },
            Err(rejection) => {
                let rejected = news(name.unwrap_or_default(), log_news::Kind::Refusal(rejection));
                return Ok(Response::new(Box::pin(stream::iter([Ok(rejected)]))));
            }
        };
        let reported = stream::unfold(Some(watching), |watching| async move {
            let (reported, rest) = watching?.next().await?;
            Some((Ok(reported), rest))
        });
        Ok(Response::new(Box::pin(reported)))
    }

    async fn read_log(
        &self,
        request: Request<Streaming<ReadLogRequest>>,
    ) -> Result<Response<Self::ReadLogStream>, Status> {
        let reading = match self.open(request.into_inner()).await {
            Ok(reading) => reading,
            Err(rejection) => {
                let rejected = ReadLogAnswer {
                    log: None,
                    kind: Some(read_log_answer::Kind::Refusal(rejection)),
                };
                return Ok(Response::new(Box::pin(stream::iter([Ok(rejected)]))));
            }
        };
        let opened = ReadLogAnswer {
            log: Some(reading.served.name.clone()),
            kind: Some(read_log_answer::Kind::Opened(LogOpened {})),
        };
        let batches = stream::unfold(Some(reading), |reading| async move {
            let (response, rest) = reading?.next().await?;
            Some((Ok(response), rest))
        });
        let responses = futures_util::StreamExt::chain(stream::iter([Ok(opened)]), batches);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn ask_progress(
        &self,
        request: Request<AskProgressRequest>,
    ) -> Result<Response<AskProgressAnswer>, Status> {
        let AskProgressRequest { log, lsn } = request.into_inner();
        let rejection = match self.find(log.clone()).await {
            Ok(served) => {
                served.log.request_progress(Lsn(lsn));
                None
            }
            Err(rejection) => Some(rejection),
        };
        Ok(Response::new(AskProgressAnswer {
            log,
            refusal: rejection,
        }))
    }
}
