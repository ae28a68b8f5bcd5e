//! The `pgcapture.peer.v1.PeerLog` service: serves this node's change logs to the other nodes.
//!
//! A source's change log is served while the cluster state assigns the source to this node under
//! the requested epoch. When that changes, every stream ends with a *not the owner* error. If the
//! caller has learned of an assignment before this node, the call waits.
//!
//! Entries that this node still holds as a previous owner are served to any node that lacks them.
//! Batch streams respect the reader's credit and do not copy data.

use std::{pin::Pin, sync::Arc, time::Duration};

use futures_util::{Stream, stream};
use pgcapture_actors::log::{ChangeLog, LogError, LogHealth, LogReader, Start, Tail};
use pgcapture_cluster::{
    logs::Logs,
    peer_log::{
        credit::Allowance,
        readers::{ReaderPlace, RemoteReaders},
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

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.peer.v1.PeerLog";

/// How long a call waits for this node to catch up with the caller's cluster state and open the
/// change log. A Raft entry normally arrives within milliseconds.
const KNOWLEDGE_MAX: Duration = Duration::from_secs(1);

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
struct Served {
    log: Arc<dyn ChangeLog>,
    name: LogName,
    watched: Watched,
}

/// Detects when this node may no longer serve a change log.
struct Watched {
    node: String,
    state: watch::Receiver<Arc<State>>,
    logs: watch::Receiver<u64>,
    stop: CancellationToken,
}

impl PeerLogService {
    /// Finds the requested change log. Waits briefly if the caller's cluster state is newer than
    /// this node's.
    async fn find(&self, name: Option<LogName>) -> Result<Served, LogRefusal> {
        let name = name.ok_or_else(|| malformed("the request does not specify a change log"))?;
        if name.cluster != self.cluster {
            return Err(LogRefusal {
                kind: Some(log_refusal::Kind::OtherCluster(self.cluster.clone())),
            });
        }
        let mut watched = Watched {
            node: self.node.clone(),
            state: self.state.clone(),
            logs: self.logs.changes(),
            stop: self.stop.clone(),
        };
        if name.held {
            let held = self.logs.held(&name.source, &self.state).await;
            let log = held.map_err(|error| wire::refusal(&error))?;
            return Ok(Served { log, name, watched });
        }
        let found = tokio::time::timeout(KNOWLEDGE_MAX, self.look(&name, &mut watched)).await;
        match found {
            Ok(Ok(log)) => Ok(Served { log, name, watched }),
            Ok(Err(refusal)) => Err(refusal),
            Err(_) => match watched.lost(&name) {
                Some(refusal) => Err(refusal),
                None => Err(closed("the change log is not open yet")),
            },
        }
    }

    async fn look(
        &self,
        name: &LogName,
        watched: &mut Watched,
    ) -> Result<Arc<dyn ChangeLog>, LogRefusal> {
        loop {
            watched.logs.borrow_and_update();
            let known = Arc::clone(&watched.state.borrow_and_update());
            let place = known.log_place(&name.source);
            let known = known.route(&name.source, &self.node).epoch();
            let is_behind = known.unwrap_or_default() < Epoch(name.epoch);
            if !is_behind {
                if let Some(refusal) = watched.lost(name) {
                    return Err(refusal);
                }
                if let Some(log) = self.logs.get_at(&name.source, place) {
                    return Ok(log);
                }
            }
            let lives = tokio::select! {
                changed = watched.state.changed() => changed.is_ok(),
                changed = watched.logs.changed() => changed.is_ok(),
                () = self.stop.cancelled() => false,
            };
            if !lives {
                return Err(closed("the node is stopping"));
            }
        }
    }
}

impl Watched {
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
        let refusal = tokio::select! {
            changed = changed => changed.ok().and_then(|state| lost(&state, node, name)),
            () = self.stop.cancelled() => None,
        };
        refusal.unwrap_or_else(|| closed("the node is stopping"))
    }
}

fn lost(state: &State, node: &str, name: &LogName) -> Option<LogRefusal> {
    if name.held {
        return None;
    }
    let route = state.route(&name.source, node);
    if let Route::Here { epoch } = &route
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
    wire::refusal(&LogError::Closed {
        reason: reason.to_owned(),
    })
}

/// State of a `WatchLog` stream.
struct Watching {
    served: Served,
    tail: watch::Receiver<Tail>,
    health: watch::Receiver<LogHealth>,
    is_told: bool,
}

impl Watching {
    /// Returns the current state on the first call. Later calls wait for a change.
    async fn next(mut self) -> Option<(LogNews, Option<Self>)> {
        let Served { name, watched, .. } = &mut self.served;
        if self.is_told {
            let refusal = tokio::select! {
                biased;
                refusal = watched.until_lost(name) => Some(refusal),
                changed = self.tail.changed() => changed.is_err().then(|| closed("it was closed")),
                changed = self.health.changed() => changed.is_err().then(|| closed("it was closed")),
            };
            if let Some(refusal) = refusal {
                let name = name.clone();
                return Some((news(name, log_news::Kind::Refusal(refusal)), None));
            }
        }
        self.is_told = true;
        // Mark both values as seen, so that any later change produces a new update.
        let tail = *self.tail.borrow_and_update();
        let health = self.health.borrow_and_update().clone();
        let mut extent = self.served.log.extent();
        extent.tail = tail;
        let state = wire::state(&extent, &health);
        let told = news(self.served.name.clone(), log_news::Kind::State(state));
        Some((told, Some(self)))
    }
}

fn news(name: LogName, kind: log_news::Kind) -> LogNews {
    LogNews {
        log: Some(name),
        kind: Some(kind),
    }
}

/// State of a `ReadLog` stream: the reader and the caller's credit.
struct Reading {
    served: Served,
    reader: Box<dyn LogReader>,
    requests: Streaming<ReadLogRequest>,
    allowance: Allowance,
    place: ReaderPlace,
    /// A pending probe, answered once all durable entries have been sent.
    probe: Option<u64>,
}

/// The result of one read step.
enum Sent {
    Answer(read_log_answer::Kind),
    Refusal(LogRefusal),
    /// The caller disconnected.
    End,
}

impl Reading {
    async fn next(mut self) -> Option<(ReadLogAnswer, Option<Self>)> {
        let sent = self.step().await;
        let log = Some(self.served.name.clone());
        match sent {
            Sent::Answer(kind) => {
                let kind = Some(kind);
                Some((ReadLogAnswer { log, kind }, Some(self)))
            }
            Sent::Refusal(refusal) => {
                let kind = Some(read_log_answer::Kind::Refusal(refusal));
                Some((ReadLogAnswer { log, kind }, None))
            }
            Sent::End => None,
        }
    }

    async fn step(&mut self) -> Sent {
        loop {
            let Served { name, watched, .. } = &mut self.served;
            let is_open = self.allowance.is_open();
            let (reader, probe) = (&mut self.reader, &mut self.probe);
            let read = async {
                match *probe {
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
                            self.place.credited(bytes);
                        }
                        Some(read_log_request::Kind::Probe(number)) => self.probe = Some(number),
                        Some(read_log_request::Kind::Open(_)) => {
                            return Sent::Refusal(malformed("the stream was opened twice"));
                        }
                        None => return Sent::End,
                    }
                    continue;
                }
                refusal = watched.until_lost(name) => return Sent::Refusal(refusal),
                read = read, if is_open => read,
            };
            match (read, self.probe) {
                (Ok(Some(batch)), _) => {
                    self.allowance.spend(batch.entries.len());
                    let last = batch.span.map_or(self.place.at(), |(_, last)| last);
                    self.place.sent(last, batch.entries.len());
                    return Sent::Answer(read_log_answer::Kind::Batch(wire::batch(batch)));
                }
                (Ok(None), Some(number)) => {
                    self.probe = None;
                    return Sent::Answer(read_log_answer::Kind::Reached(number));
                }
                (Ok(None), None) => {}
                (Err(error), _) => return Sent::Refusal(wire::refusal(&error)),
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
    async fn open(&self, mut requests: Streaming<ReadLogRequest>) -> Result<Reading, LogRefusal> {
        let open = opening(&mut requests).await?;
        let start = open.start.as_ref();
        let start =
            start.ok_or_else(|| malformed("the request does not specify a start position"))?;
        let start = wire::to_start(start);
        let served = self.find(open.log).await?;
        // Register the reader first, so that the entries it needs are not removed in the meantime.
        let place = self
            .readers
            .enter(&served.name.source, has_all_to(&served, start));
        let reader = served.log.open_reader(start).await;
        let reader = reader.map_err(|error| wire::refusal(&error))?;
        Ok(Reading {
            served,
            reader,
            requests,
            allowance: Allowance::new(open.credit),
            place,
            probe: None,
        })
    }
}

/// Returns the checkpoint up to which a reader that starts at `start` needs no entries.
fn has_all_to(served: &Served, start: Start) -> Checkpoint {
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

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl PeerLog for PeerLogService {
    type WatchLogStream = Answers<LogNews>;
    type ReadLogStream = Answers<ReadLogAnswer>;

    async fn watch_log(
        &self,
        request: Request<WatchLogRequest>,
    ) -> Result<Response<Self::WatchLogStream>, Status> {
        let name = request.into_inner().log;
        let watching = match self.find(name.clone()).await {
            Ok(served) => Watching {
                tail: served.log.tail(),
                health: served.log.health(),
                served,
                is_told: false,
            },
            Err(refusal) => {
                let refused = news(name.unwrap_or_default(), log_news::Kind::Refusal(refusal));
                return Ok(Response::new(Box::pin(stream::iter([Ok(refused)]))));
            }
        };
        let told = stream::unfold(Some(watching), |watching| async move {
            let (told, rest) = watching?.next().await?;
            Some((Ok(told), rest))
        });
        Ok(Response::new(Box::pin(told)))
    }

    async fn read_log(
        &self,
        request: Request<Streaming<ReadLogRequest>>,
    ) -> Result<Response<Self::ReadLogStream>, Status> {
        let reading = match self.open(request.into_inner()).await {
            Ok(reading) => reading,
            Err(refusal) => {
                let refused = ReadLogAnswer {
                    log: None,
                    kind: Some(read_log_answer::Kind::Refusal(refusal)),
                };
                return Ok(Response::new(Box::pin(stream::iter([Ok(refused)]))));
            }
        };
        let opened = ReadLogAnswer {
            log: Some(reading.served.name.clone()),
            kind: Some(read_log_answer::Kind::Opened(LogOpened {})),
        };
        let batches = stream::unfold(Some(reading), |reading| async move {
            let (answer, rest) = reading?.next().await?;
            Some((Ok(answer), rest))
        });
        let answers = futures_util::StreamExt::chain(stream::iter([Ok(opened)]), batches);
        Ok(Response::new(Box::pin(answers)))
    }

    async fn ask_progress(
        &self,
        request: Request<AskProgressRequest>,
    ) -> Result<Response<AskProgressAnswer>, Status> {
        let AskProgressRequest { log, lsn } = request.into_inner();
        let refusal = match self.find(log.clone()).await {
            Ok(served) => {
                served.log.ask_progress(Lsn(lsn));
                None
            }
            Err(refusal) => Some(refusal),
        };
        Ok(Response::new(AskProgressAnswer { log, refusal }))
    }
}
