//! The `pgcapture.Agent` service: serves dumps to existing gateways from this node's dump sources.
//!
//! Such a gateway expects one agent per database, so a request names only a table. Most deployments
//! have one source per node, and its replicas are read. With several sources, a call selects one
//! with the metadata key [`SOURCE_KEY`], or with a host name that starts with the source name
//! (`shop.agents.internal`). Otherwise, the source whose replica has the table is used. An agent
//! configured with `pulsar2pg` reads the database that it writes, unless the call names a source.
//!
//! | status | meaning |
//! | --- | --- |
//! | `NOT_FOUND` | no such table, or no such source |
//! | `PERMISSION_DENIED` | the source's stream is not in the caller's `streams` |
//! | `UNAVAILABLE` | the replica is unreachable, or has no position yet |
//! | `FAILED_PRECONDITION` | the replica has not reached `min_lsn`, or the table cannot be dumped |
//! | `ABORTED` | no dumper is ready: the source has no replica |

mod configure;

use std::{borrow::Cow, pin::Pin, sync::Arc};

use futures_util::{Stream, StreamExt as _, stream};
use http::uri::Authority;
use pgcapture_actors::{
    consensus::Consensus,
    dump::{
        DumpControllerHandle, DumpError, OpenedRows, RangeSpec, ReadTarget, RowBatch, RowReader,
        current_dump_sources,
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
    dumps::reject,
};

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.Agent";

/// Metadata key that selects a source.
pub const SOURCE_KEY: &str = "pgcapture-source";

/// Maximum concurrent calls; further calls wait. Each call uses one connection to a replica. The Go
/// agent has a single connection.
const CALLS_MAX: usize = 4;

/// Maximum response size of `Dump`. Larger ranges need `StreamDump`, which does not buffer the
/// range.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The `Agent` gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AgentService {
    consensus: Arc<dyn Consensus>,
    reader: Arc<dyn RowReader>,
    dumps: DumpControllerHandle,
    calls: Arc<Semaphore>,
    configurer: Option<Arc<Configurer>>,
}

/// An open range and its concurrency permit.
struct Reading {
    opened: OpenedRows,
    _permit: OwnedSemaphorePermit,
}

impl AgentService {
    /// Serves rows from the replicas in the cluster state.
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

    /// Enables `Agent.Configure`, which lets callers choose what is captured.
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
            let what = format!("page range {first}-{last} of {table} is reversed");
            return Err(reject(&codes::dump::PAGES_BACKWARDS, what).into_status());
        }
        // Queue the call, as the Go agent does. A rejection would make the gateway back off for
        // seconds.
        let permit = Arc::clone(&self.calls).acquire_owned().await;
        let permit = permit.map_err(|_| not_ready("the node is shutting down".to_owned()))?;
        let (pages, at_least) = (PageRange { first, last }, after(request.min_lsn));
        let state = Arc::clone(&self.consensus.state().borrow());
        let named = named_source(&state, &metadata, extensions.get::<Authority>())?;
        let configurer = self.configurer.as_ref().filter(|_| named.is_none());
        if let Some(database) = configurer.and_then(|it| it.applied_database()) {
            if !streams.allows_stream(database.id()) {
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
        let order = RangeSpec {
            // An external gateway's dump has no ID on this node.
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
        // Gateways skip a table that is not found, so return `NOT_FOUND` only if every source was
        // checked.
        let rejection = without_replica.or(missing);
        let idle = "the node has no source, and is not configured with pulsar2pg";
        found.ok_or_else(|| rejection.unwrap_or_else(|| not_ready(idle.to_owned())))
    }

    /// Chooses the replica to read from, preferring healthy replicas and then the least busy.
    async fn target(&self, state: &State, source: &Source) -> Result<ReadTarget, Status> {
        let statuses = self.dumps.replicas().await.unwrap_or_default();
        let rank = |replica: &&Replica| {
            let status = statuses.iter().find(|status| status.name == replica.name);
            let is_bad = |health: &ReplicaHealth| {
                matches!(
                    health,
                    ReplicaHealth::Unusable { .. } | ReplicaHealth::Lagging { .. }
                )
            };
            status.map(|status| (is_bad(&status.health), status.running_count))
        };
        let current = current_dump_sources(state, source);
        let current = || current.iter().map(Cow::as_ref);
        let replica = current().filter(|it| !it.is_logical()).min_by_key(rank);
        // Always choose the same logical replica. Otherwise, page numbers would refer to different
        // rows in different calls.
        let replica = replica.or_else(|| current().next());
        let replica = replica.ok_or_else(|| {
            let name = &source.name;
            let next = codes::dump::NO_REPLICA.next.replace("SOURCE", name);
            not_ready(format!("source {name} has no replica; {next}"))
        })?;
        Ok(ReadTarget {
            replica: replica.clone(),
            source: source.clone(),
            needs_source: false,
        })
    }

    /// Resolves a table name to the single physical table that stores its rows.
    async fn heap(&self, target: &ReadTarget, table: &TableName) -> Result<Heap, DumpError> {
        let mut found = self
            .reader
            .resolve_tables(target, &[table.to_string()])
            .await?;
        if let Some(problem) = found.problems.pop() {
            return Err(problem);
        }
        match (found.tables.pop(), found.tables.is_empty()) {
            (Some(found), true) => Ok(found.heap),
            (Some(_), false) => {
                let what = format!(
                    "{table} is partitioned; specify one of its leaf partitions for a page range"
                );
                Err(reject(&codes::dump::BAD_REQUEST, what))
            }
            (None, _) => {
                let what = format!("table {table} does not exist");
                Err(reject(&codes::dump_source::TABLE_MISSING, what))
            }
        }
    }
}

/// Converts `min_lsn` to the LSN that the snapshot must have reached. `min_lsn` is the last
/// transaction that the gateway delivered, which the rows must include, or 0 for none.
fn after(min_lsn: u64) -> Lsn {
    Lsn(min_lsn.saturating_add(u64::from(min_lsn > 0)))
}

/// Returns the source that a call selects through its metadata or its host name.
fn named_source<'a>(
    state: &'a State,
    metadata: &MetadataMap,
    authority: Option<&Authority>,
) -> Result<Option<&'a Source>, Status> {
    let named = metadata.get(SOURCE_KEY);
    if let Some(name) = named.and_then(|name| name.to_str().ok()) {
        let source = state.source(name);
        let source = source.map_err(|rejection| coded(&codes::node::NOT_FOUND, rejection))?;
        return Ok(Some(source));
    }
    let host = authority.and_then(|authority| authority.host().split('.').next());
    Ok(host.and_then(|host| state.definition(host)))
}

/// Returns the sources that have a database or a replica.
fn sources_with_rows(state: &State) -> Vec<&Source> {
    let sources = state.definitions();
    let has_rows = |it: &&Source| {
        it.has_database()
            || state
                .dump_sources()
                .any(|replica| replica.source == it.name)
    };
    sources.filter(has_rows).collect()
}

/// Keeps the sources whose stream the caller may use. The other sources are not even searched for
/// the table.
fn allowed_sources<'a>(
    mut sources: Vec<&'a Source>,
    streams: &Streams,
) -> Result<Vec<&'a Source>, Status> {
    let has_any = !sources.is_empty();
    sources.retain(|source| streams.allows_stream(&source.stream));
    if has_any && sources.is_empty() {
        return Err(not_allowed("the stream of this source"));
    }
    Ok(sources)
}

fn is_missing(error: &DumpError) -> bool {
    error.error_code.code == codes::dump_source::TABLE_MISSING.code
}

fn ambiguous(sources: &[&Source], table: &TableName) -> Status {
    let names: Vec<&str> = sources.iter().map(|it| it.name.as_str()).collect();
    let what = format!(
        "more than one source ({}) has a table {table}; start the gateway's AgentURL with the source's name, \
         as in NAME.agents.internal:10000, or send metadata {SOURCE_KEY}: NAME",
        names.join(", ")
    );
    Status::new(Code::FailedPrecondition, what)
}

fn not_ready(what: String) -> Status {
    Status::new(Code::Aborted, format!("no dumper is ready: {what}"))
}

/// Decodes the changes of a batch, in order.
fn changes(batch: &RowBatch) -> impl Iterator<Item = Result<Change, Status>> + use<> {
    let bytes = batch.bytes.clone();
    batch.rows.clone().into_iter().map(move |(offset, length)| {
        let defect = || Status::new(Code::Internal, "cannot decode a row");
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

    /// Adds a source that is captured into a topic, and returns a status report. See the
    /// `configure` module.
    async fn configure(
        &self,
        request: Request<AgentConfigRequest>,
    ) -> Result<Response<AgentConfigResponse>, Status> {
        let Some(configurer) = &self.configurer else {
            let what = "configure this node with `pgcapture source add` and `pgcapture replica add`, or with \
                        the pgcapture.admin.v1 services";
            return Err(Status::new(Code::Unimplemented, what));
        };
        let report = configurer
            .configure(request.into_inner().parameters)
            .await?;
        Ok(Response::new(AgentConfigResponse {
            report: Some(report),
        }))
    }

    /// Returns all rows of a range in one response.
    async fn dump(
        &self,
        request: Request<AgentDumpRequest>,
    ) -> Result<Response<AgentDumpResponse>, Status> {
        let mut reading = self.open(request).await?;
        let mut change = Vec::new();
        let mut length = 0_usize;
        while let Some(batch) = next(&mut reading).await? {
            length = length.saturating_add(batch.bytes.len());
            if length > RESPONSE_BYTES_MAX {
                let what = format!(
                    "the range exceeds {RESPONSE_BYTES_MAX} bytes; request fewer pages, or use StreamDump"
                );
                return Err(reject(&codes::dump::BAD_REQUEST, what).into_status());
            }
            for decoded in changes(&batch) {
                change.push(decoded?);
            }
        }
        Ok(Response::new(AgentDumpResponse { change }))
    }

    /// Streams the rows of a range, reading them as the client consumes them.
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
