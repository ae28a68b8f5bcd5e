//! `pgcapture.Agent`: existing rows for existing gateways, read from our replicas.
//!
//! An old gateway asks one agent a database; it names a table and nothing else. A node has one
//! source in most houses: its replicas are read. With more than one source the call says which by
//! the metadata key [`SOURCE_KEY`], or by the host that it is made to, whose name begins with the source's
//! (`shop.agents.internal`); else it is the one that has a replica with such a table. An agent that was configured with
//! `pulsar2pg` reads the database that it writes, unless the call names a source.
//!
//! | status | meaning |
//! | --- | --- |
//! | `NOT_FOUND` | no such table, or no such source |
//! | `PERMISSION_DENIED` | the source's stream is not in the caller's `streams` |
//! | `UNAVAILABLE` | the replica cannot be reached, or has no position yet |
//! | `FAILED_PRECONDITION` | the replica is behind `min_lsn`, or the table cannot be dumped |
//! | `ABORTED` | no dumper is ready: the source has no replica |

mod configure;

use std::{borrow::Cow, pin::Pin, sync::Arc};

use futures_util::{Stream, StreamExt as _, stream};
use http::uri::Authority;
use pgcapture_actors::{
    consensus::Consensus,
    dump::{
        DumpControllerHandle, DumpError, OpenedRows, RangeOrder, ReadTarget, RowBatch, RowReader,
    },
};
use pgcapture_engine::{
    cluster::{Replica, Source, State},
    codes,
    dump::{DumpId, Extent, Heap, PageRange, ReplicaHealth, TableName},
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::{
    AgentConfigRequest, AgentConfigResponse, AgentDumpRequest, AgentDumpResponse, Change, Message,
    agent_server::Agent, message,
};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Request, Response, Status, metadata::MetadataMap};

pub(crate) use self::configure::Configurer;
use super::{
    IntoStatus as _,
    auth::{allowed_streams, not_allowed, roles::Streams},
    coded,
    dumps::refuse,
};

/// Name of the service in health and reflection.
pub const SERVICE_NAME: &str = "pgcapture.Agent";

/// Metadata key by which a call names a source.
pub const SOURCE_KEY: &str = "pgcapture-source";

/// Calls served at once; each is a connection to a replica. The Go agent has one. Others wait.
const CALLS_MAX: usize = 4;

/// The largest answer of `Dump`; larger ranges are for `StreamDump`, which holds nothing.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AgentService {
    consensus: Arc<dyn Consensus>,
    reader: Arc<dyn RowReader>,
    dumps: DumpControllerHandle,
    calls: Arc<Semaphore>,
    configurer: Option<Arc<Configurer>>,
}

/// A range that is read, and the right to read it.
struct Reading {
    opened: OpenedRows,
    _permit: OwnedSemaphorePermit,
}

impl AgentService {
    /// Serves rows of the replicas that the state knows.
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        reader: Arc<dyn RowReader>,
        dumps: DumpControllerHandle,
    ) -> Self {
        Self {
            consensus,
            reader,
            dumps,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            configurer: None,
        }
    }

    /// Lets callers say what is captured.
    #[must_use]
    pub(crate) fn configured_by(self, configurer: Arc<Configurer>) -> Self {
        let configurer = Some(configurer);
        Self { configurer, ..self }
    }

    async fn open(&self, request: Request<AgentDumpRequest>) -> Result<Reading, Status> {
        let streams = allowed_streams(&request);
        let (metadata, extensions, request) = request.into_parts();
        let info = request.info.unwrap_or_default();
        let (first, last) = (info.page_begin, info.page_end);
        let table = TableName {
            schema: info.schema,
            table: info.table,
        };
        if first > last {
            let what = format!("pages {first}-{last} of {table} run backwards");
            return Err(refuse(&codes::dump::PAGES_BACKWARDS, what).into_status());
        }
        // They wait in line, as at an agent of the Go program: a refusal costs a gateway a pause of seconds.
        let permit = Arc::clone(&self.calls).acquire_owned().await;
        let permit = permit.map_err(|_| not_ready("the node stops".to_owned()))?;
        let (pages, at_least) = (PageRange { first, last }, after(request.min_lsn));
        let state = Arc::clone(&self.consensus.state().borrow());
        let named = named_source(&state, &metadata, extensions.get::<Authority>())?;
        let configurer = self.configurer.as_ref().filter(|_| named.is_none());
        if let Some(database) = configurer.and_then(|it| it.applied_database()) {
            if !streams.know(database.id()) {
                return Err(not_allowed("the topic that this agent applies"));
            }
            let opened = database.open(&table, pages, at_least).await;
            return Ok(Reading {
                opened: opened.map_err(DumpError::into_status)?,
                _permit: permit,
            });
        }
        let sources = named.map_or_else(|| sources_with_rows(&state), |source| vec![source]);
        let sources = allowed_sources(sources, &streams)?;
        let (target, heap) = self.find(&state, &sources, &table).await?;
        let order = RangeOrder {
            // A foreign gateway's dump has no number here.
            dump: DumpId::default(),
            heap,
            extent: Extent::Pages(pages),
            at_least,
            bytes_per_second: None,
            keys: None,
        };
        let opened = self.reader.open(&target, &order).await;
        Ok(Reading {
            opened: opened.map_err(DumpError::into_status)?,
            _permit: permit,
        })
    }

    /// Finds the table, and a replica to read it from.
    async fn find(
        &self,
        state: &State,
        sources: &[&Source],
        table: &TableName,
    ) -> Result<(ReadTarget, Heap), Status> {
        let (mut found, mut missing, mut without_replica) = (None, None, None);
        for &source in sources {
            let target = match self.target(state, source).await {
                Ok(target) => target,
                Err(status) => {
                    without_replica = Some(status);
                    continue;
                }
            };
            match self.heap(&target, table).await {
                Ok(_) if found.is_some() => return Err(ambiguous(sources, table)),
                Ok(heap) => found = Some((target, heap)),
                Err(error) if is_missing(&error) => missing = Some(error.into_status()),
                Err(error) => return Err(error.into_status()),
            }
        }
        // Gateways skip a table that is not found, so that answer needs a look at every source.
        let refusal = without_replica.or(missing);
        let idle = "the node has no source, and is not configured with pulsar2pg";
        found.ok_or_else(|| refusal.unwrap_or_else(|| not_ready(idle.to_owned())))
    }

    /// The replica to read: a ready one of the source, the least busy first.
    async fn target(&self, state: &State, source: &Source) -> Result<ReadTarget, Status> {
        let statuses = self.dumps.replicas().await.unwrap_or_default();
        let rank = |replica: &&Replica| {
            let status = statuses.iter().find(|status| status.name == replica.name);
            let is_bad = |health: &ReplicaHealth| {
                matches!(
                    health,
                    ReplicaHealth::Unusable { .. } | ReplicaHealth::Behind { .. }
                )
            };
            status.map(|status| (is_bad(&status.health), status.running_count))
        };
        let physical = state
            .replicas_of(&source.name)
            .filter(|it| !it.is_logical());
        let replica = physical.min_by_key(rank).map(Cow::Borrowed);
        // Of logical ones always the same, or page numbers would mean other rows from call to call.
        let replica = replica.or_else(|| state.all_readable().find(|it| it.source == source.name));
        let replica = replica.ok_or_else(|| {
            let name = &source.name;
            not_ready(format!(
                "source {name} has no replica; pgcapture replica add NAME --source {name} --url URL"
            ))
        })?;
        Ok(ReadTarget {
            replica: replica.into_owned(),
            source: source.clone(),
        })
    }

    /// The heap that the name leads to.
    async fn heap(&self, target: &ReadTarget, table: &TableName) -> Result<Heap, DumpError> {
        let mut found = self.reader.look(target, &[table.to_string()]).await?;
        if let Some(problem) = found.problems.pop() {
            return Err(problem);
        }
        match (found.tables.pop(), found.tables.is_empty()) {
            (Some(found), true) => Ok(found.heap),
            (Some(_), false) => {
                let what = format!("{table} is partitioned: pages belong to one of its leaves");
                Err(refuse(&codes::dump::BAD_REQUEST, what))
            }
            (None, _) => {
                let what = format!("table {table} does not exist");
                Err(refuse(&codes::existing_rows::TABLE_MISSING, what))
            }
        }
    }
}

/// A gateway names the last transaction that it has delivered, which must be in the rows; 0 for none.
fn after(min_lsn: u64) -> Lsn {
    Lsn(min_lsn.saturating_add(u64::from(min_lsn > 0)))
}

/// Returns the source that a call names by its metadata or by the host that it dials.
fn named_source<'a>(
    state: &'a State,
    metadata: &MetadataMap,
    authority: Option<&Authority>,
) -> Result<Option<&'a Source>, Status> {
    let named = metadata.get(SOURCE_KEY);
    if let Some(name) = named.and_then(|name| name.to_str().ok()) {
        let source = state.source(name);
        let source = source.map_err(|refusal| coded(&codes::node::NOT_FOUND, refusal))?;
        return Ok(Some(source));
    }
    let host = authority.and_then(|authority| authority.host().split('.').next());
    Ok(host.and_then(|host| state.sources.get(host)))
}

/// Returns the sources that have a database or a replica.
fn sources_with_rows(state: &State) -> Vec<&Source> {
    let sources = state.sources.values();
    let has_rows = |it: &&Source| {
        it.has_database()
            || state
                .all_readable()
                .any(|replica| replica.source == it.name)
    };
    sources.filter(has_rows).collect()
}

/// Keeps the sources whose stream the caller may use. The others are not even asked whether they have a table.
fn allowed_sources<'a>(
    mut sources: Vec<&'a Source>,
    streams: &Streams,
) -> Result<Vec<&'a Source>, Status> {
    let has_any = !sources.is_empty();
    sources.retain(|source| streams.know(&source.stream));
    if has_any && sources.is_empty() {
        return Err(not_allowed("the stream of this source"));
    }
    Ok(sources)
}

fn is_missing(error: &DumpError) -> bool {
    error.explanation.code == codes::existing_rows::TABLE_MISSING.code
}

fn ambiguous(sources: &[&Source], table: &TableName) -> Status {
    let names: Vec<&str> = sources.iter().map(|it| it.name.as_str()).collect();
    let what = format!(
        "more than one source ({}) has a table {table}; let the gateway's AgentURL begin with the source's name, \
         as in NAME.agents.internal:10000, or send metadata {SOURCE_KEY}: NAME",
        names.join(", ")
    );
    Status::new(Code::FailedPrecondition, what)
}

fn not_ready(what: String) -> Status {
    Status::new(Code::Aborted, format!("no dumper is ready: {what}"))
}

/// The changes of a batch, in order.
fn changes(batch: &RowBatch) -> impl Iterator<Item = Result<Change, Status>> + use<> {
    let bytes = batch.bytes.clone();
    batch.rows.clone().into_iter().map(move |(offset, length)| {
        let defect = || Status::new(Code::Internal, "a row that cannot be decoded");
        let begin = usize::try_from(offset).map_err(|_| defect())?;
        let end = begin.checked_add(usize::try_from(length).map_err(|_| defect())?);
        let range = begin..end.filter(|end| *end <= bytes.len()).ok_or_else(defect)?;
        let message = Message::decode(bytes.slice(range)).map_err(|_| defect())?;
        match message.r#type {
            Some(message::Type::Change(change)) => Ok(change),
            _ => Err(defect()),
        }
    })
}

#[tonic::async_trait]
impl Agent for AgentService {
    type StreamDumpStream = Pin<Box<dyn Stream<Item = Result<Change, Status>> + Send>>;

    /// Adds a source that is captured into a topic, and reports: see `configure`.
    async fn configure(
        &self,
        request: Request<AgentConfigRequest>,
    ) -> Result<Response<AgentConfigResponse>, Status> {
        let Some(configurer) = &self.configurer else {
            let what = "a node is configured by `pgcapture source add` and `pgcapture replica add`, or \
                        by the services pgcapture.admin.v1";
            return Err(Status::new(Code::Unimplemented, what));
        };
        let report = configurer
            .configure(request.into_inner().parameters)
            .await?;
        Ok(Response::new(AgentConfigResponse {
            report: Some(report),
        }))
    }

    /// All rows of a range in one answer.
    async fn dump(
        &self,
        request: Request<AgentDumpRequest>,
    ) -> Result<Response<AgentDumpResponse>, Status> {
        let mut reading = self.open(request).await?;
        let mut change = Vec::new();
        let mut length = 0_usize;
        while let Some(batch) = next(&mut reading).await? {
            length = length.saturating_add(batch.bytes.len());
            if length > ANSWER_BYTES_MAX {
                let what = format!(
                    "the range has more than {ANSWER_BYTES_MAX} bytes; ask for fewer pages, or \
                     use StreamDump"
                );
                return Err(refuse(&codes::dump::BAD_REQUEST, what).into_status());
            }
            for decoded in changes(&batch) {
                change.push(decoded?);
            }
        }
        Ok(Response::new(AgentDumpResponse { change }))
    }

    /// The rows of a range one by one, read as they are taken.
    async fn stream_dump(
        &self,
        request: Request<AgentDumpRequest>,
    ) -> Result<Response<Self::StreamDumpStream>, Status> {
        let reading = self.open(request).await?;
        let batches = stream::unfold(Some(reading), |reading| async move {
            let mut reading = reading?;
            match next(&mut reading).await {
                Ok(Some(batch)) => Some((Ok(batch), Some(reading))),
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        });
        let rows = batches.flat_map(|batch| {
            let rows: Vec<_> = match batch {
                Ok(batch) => changes(&batch).collect(),
                Err(status) => vec![Err(status)],
            };
            stream::iter(rows)
        });
        Ok(Response::new(Box::pin(rows)))
    }
}

async fn next(reading: &mut Reading) -> Result<Option<RowBatch>, Status> {
    reading
        .opened
        .rows
        .next()
        .await
        .map_err(DumpError::into_status)
}
