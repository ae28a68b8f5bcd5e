//! The `pgcapture.admin.v1.Admin` service, used by the CLI and the console.
//!
//! Each method unpacks a request, calls the sources or the gateway, and builds a response.
//! Responses never contain a password: the cluster state stores none, and passwords are stripped
//! from URLs first.
//!
//! A request about a source is forwarded to the node that owns it. Lists are merged from all
//! owners. If an owner does not respond, its entries are marked as unreachable, never omitted.

mod consumers;
pub(super) mod definition;
mod last_seen;
mod merge;
pub(super) mod response;
mod types;
mod wal;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use pgcapture_actors::gateway::GatewayHandle;
use pgcapture_cluster::{
    logs::Logs,
    owners::SubscriptionOwners,
    resolver::{subscription_of, uri_of},
};
use pgcapture_engine::{
    cluster::{PROTOCOL_JOB_SPECS, PROTOCOL_LOGICAL_REPLICAS, PROTOCOL_READER_MODE},
    lsn::Lsn,
};
use pgcapture_proto::admin::v1::{
    AddSourceRequest, ChangeSourceRequest, ChangeSourceResponse, Consumer, ExplainOidsRequest,
    ExplainOidsResponse, Failover, GetConsumerRequest, GetNodeRequest, GetSetupRequest,
    GetSetupResponse, GetSourceRequest, GetStreamRequest, ListConsumersRequest,
    ListConsumersResponse, ListSourcesRequest, ListSourcesResponse, ListStreamsRequest,
    ListStreamsResponse, Node, PauseSourceRequest, PlanSourceRequest, RemoveConsumerRequest,
    RemoveConsumerResponse, RemoveSourceRequest, RemoveSourceResponse, ResumeSourceRequest,
    SeekConsumerRequest, SeekConsumerResponse, SetDdlCaptureRequest, SetDdlCaptureResponse, Source,
    SourcePlan, Stream, admin_server::Admin,
};
use prost::Message;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Code, Request, Response, Status};

use self::merge::PeerLists;
use super::{
    auth::check_stream,
    forward::{Forward, Part, Target, at_owner::AtOwner, is_forwarded, is_unreachable},
    micros, run_operation,
};
use crate::{
    events::Events,
    metadata::SourceMetadata,
    sinks::{Sinks, check_not_reserved},
    sources::{FIRST_STATUS_TIMEOUT, SourceError, Sources},
    upgrades::Upgrades,
};

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.admin.v1.Admin";

/// Poll interval for the status of a new source on another node. An agent starts in some tens of
/// milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Static information about this node.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    pub name: String,
    /// Start time, in microseconds since the Unix epoch.
    pub started_at: i64,
    pub data_dir: PathBuf,
    /// Bound address of the gRPC listener.
    pub listen: SocketAddr,
    /// Bound address of the HTTP listener.
    pub metrics: SocketAddr,
}

/// The admin gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AdminService {
    pub info: Arc<NodeInfo>,
    /// Whether the node accepts sessions.
    pub ready: watch::Receiver<bool>,
    /// Provides the cluster state and forwards requests to other nodes.
    pub forward: Forward,
    pub events: Events,
    /// Subscription ownership.
    pub owners: SubscriptionOwners,
    pub sources: Arc<Sources>,
    pub(crate) metadata: Arc<SourceMetadata>,
    /// Removes a source's upgrade and logical replicas when the source is removed.
    pub upgrades: Arc<Upgrades>,
    /// Removes a source's sinks when the source is removed.
    pub(crate) sinks: Arc<Sinks>,
    pub logs: Arc<Logs>,
    pub gateway: GatewayHandle,
    /// Operations in progress. Shutdown waits for them.
    pub operations: TaskTracker,
}

impl AdminService {
    fn source_response(&self, name: &str) -> Result<Response<Source>, Status> {
        let state = self.forward.state();
        let source = state.record(name).map_err(SourceError::from)?;
        Ok(Response::new(response::source(
            &self.sources,
            &state,
            &source,
        )))
    }

    /// Adds the last failover from this node's event history, if this node owns the source.
    fn add_last_failover(&self, source: &mut Source) {
        if source.owner != self.forward.node || source.last_failover.is_some() {
            return;
        }
        let name = source.definition.as_ref().map_or("", |it| it.name.as_str());
        source.last_failover = self.events.last_failover(name).map(|last| Failover {
            at: last.at,
            from: last.from,
            to: self.forward.node.clone(),
            took_micros: micros(last.took),
        });
    }

    /// Polls a source that was just assigned to another node, until that node reads it or reports a
    /// problem.
    ///
    /// The timeout is the same as for a local source. The owner may not know about the source yet.
    async fn first_status(
        &self,
        name: String,
        added: Response<Source>,
    ) -> Result<Response<Source>, Status> {
        let (started, mut known) = (Instant::now(), added);
        loop {
            let request = Request::new(GetSourceRequest {
                name: name.clone(),
                refresh_server_end: false,
            });
            match self.get_source(request).await {
                Ok(response) => known = response,
                // The source has been added even if this poll fails.
                Err(status) => {
                    tracing::debug!(name, %status, "the status of a new source is not available yet");
                }
            }
            let status = known.get_ref().status.as_ref();
            let is_settled =
                status.is_some_and(|status| status.state != "starting" || status.trouble.is_some());
            if is_settled || started.elapsed() >= FIRST_STATUS_TIMEOUT {
                return Ok(known);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests each source owner's part of a list.
    async fn query_owners<T: Message, R: Message + Default>(
        &self,
        method: &str,
        message: T,
    ) -> Vec<Part<R>> {
        let state = self.forward.state();
        let owners = self.forward.owners_in(&state, state.sources.keys());
        self.forward.send_all(&owners, method, message).await
    }

    /// Returns the remote owner of each subscription of `stream`, keyed by uri, and the list of
    /// those owners. An empty `stream` selects all streams.
    fn owners(&self, stream: &str) -> (BTreeMap<String, String>, Vec<Target>) {
        let state = self.forward.state();
        let wanted = state
            .subscription_owners
            .iter()
            .filter(|(id, _)| stream.is_empty() || id.stream == stream);
        let remote = wanted.filter_map(|(id, owner)| {
            let target = self.forward.target_in(&state, owner)?;
            Some((uri_of(id), target))
        });
        let remote: Vec<(String, Target)> = remote.collect();
        let targets: BTreeSet<Target> = remote.iter().map(|(_, target)| target.clone()).collect();
        let owner_of = remote.into_iter().map(|(uri, target)| (uri, target.name));
        (owner_of.collect(), targets.into_iter().collect())
    }

    /// Returns the owner of each stream that another node owns.
    fn owners_of_streams(&self) -> BTreeMap<String, String> {
        let state = self.forward.state();
        let sources = state.sources.values();
        let owned = sources.filter_map(|source| {
            let owner = self.forward.owner_in(&state, &source.name)?;
            Some((source.stream.clone(), owner.name))
        });
        owned.collect()
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn get_node(&self, _: Request<GetNodeRequest>) -> Result<Response<Node>, Status> {
        let reasons = self.sources.problems();
        Ok(Response::new(Node {
            name: self.info.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_at: self.info.started_at,
            ready: *self.ready.borrow(),
            data_dir: self.info.data_dir.display().to_string(),
            listen: self.info.listen.to_string(),
            metrics: self.info.metrics.to_string(),
            reasons: reasons.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn plan_source(
        &self,
        request: Request<PlanSourceRequest>,
    ) -> Result<Response<SourcePlan>, Status> {
        let PlanSourceRequest {
            definition: wanted,
            take_slot,
            ddl,
        } = request.into_inner();
        let definition = definition::read(wanted, take_slot, &ddl)?;
        let plan = self.sources.plan(&definition).await?;
        Ok(Response::new(response::plan(&definition, plan)))
    }

    async fn add_source(
        &self,
        request: Request<AddSourceRequest>,
    ) -> Result<Response<Source>, Status> {
        let AddSourceRequest {
            definition: wanted,
            take_slot,
            ddl,
        } = request.into_inner();
        let definition = definition::read(wanted, take_slot, &ddl)?;
        let sources = Arc::clone(&self.sources);
        // The guard is dropped with the call, so a client disconnect cancels the wait for the slot.
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let added = async move { sources.add(definition, &cancel).await };
        let name = run_operation(&self.operations, added).await?.name;
        let added = self.source_response(&name)?;
        match self.forward.owner_in(&self.forward.state(), &name) {
            Some(_) => self.first_status(name, added).await,
            None => Ok(added),
        }
    }

    async fn list_sources(
        &self,
        request: Request<ListSourcesRequest>,
    ) -> Result<Response<ListSourcesResponse>, Status> {
        let state = self.forward.state();
        let sources = state.records();
        let sources = sources.map(|source| response::source(&self.sources, &state, &source));
        let mut sources: Vec<Source> = sources.map(response::without_tables).collect();
        sources
            .iter_mut()
            .for_each(|source| self.add_last_failover(source));
        let mut unreachable = Vec::new();
        if !is_forwarded(&request) {
            let parts = self.query_owners("Admin/ListSources", ListSourcesRequest {});
            let reported = PeerLists::new(parts.await, |list: ListSourcesResponse| list.sources);
            merge::sources(&mut sources, &reported);
            unreachable = reported.unreachable;
        }
        Ok(Response::new(ListSourcesResponse {
            sources,
            unreachable,
        }))
    }

    async fn get_source(
        &self,
        request: Request<GetSourceRequest>,
    ) -> Result<Response<Source>, Status> {
        let name = &request.get_ref().name;
        let response = match self.forward.owner(&request, name) {
            None if request.get_ref().refresh_server_end => {
                let end = self.sources.server_end(name).await?;
                let mut response = self.source_response(name)?;
                response
                    .get_mut()
                    .status
                    .get_or_insert_default()
                    .server_end_lsn = end.0;
                Ok(response)
            }
            None => self.source_response(name),
            Some(owner) => match self.forward.send(&owner, "Admin/GetSource", &request).await {
                // Fall back to the cluster state, which this node also has.
                Err(status) if is_unreachable(&status) => {
                    let mut response = self.source_response(name)?;
                    merge::unreachable_source(response.get_mut());
                    return Ok(response);
                }
                response => response,
            },
        };
        let mut source = response?.into_inner();
        self.add_last_failover(&mut source);
        Ok(Response::new(source))
    }

    async fn pause_source(
        &self,
        request: Request<PauseSourceRequest>,
    ) -> Result<Response<Source>, Status> {
        // Pausing is idempotent and stored in the cluster state, so any node can commit it and a
        // later owner honours it.
        let owner = self.forward.owner(&request, &request.get_ref().name);
        let forwarded = self.forward.try_send(owner, "Admin/PauseSource", &request);
        if let Some(response) = forwarded.await {
            return response;
        }
        let (sources, name) = (Arc::clone(&self.sources), request.into_inner().name);
        let paused = run_operation(&self.operations, async move {
            sources.set_paused(&name, true).await
        });
        self.source_response(&paused.await?.name)
    }

    async fn resume_source(
        &self,
        request: Request<ResumeSourceRequest>,
    ) -> Result<Response<Source>, Status> {
        if let Some(owner) = self.forward.owner(&request, &request.get_ref().name) {
            let forwarded = self.forward.send(&owner, "Admin/ResumeSource", &request);
            return forwarded.await;
        }
        let (sources, request) = (Arc::clone(&self.sources), request.into_inner());
        if request.accept_gap {
            let upgrades = &self.upgrades;
            upgrades.check_no_unknown_switchover(&request.name).await?;
        }
        let resumed = run_operation(&self.operations, async move {
            let source = sources.set_paused(&request.name, false).await?;
            if request.accept_gap {
                sources.accept_gap(&request.name).await?;
            } else {
                sources.retry_decoding(&request.name);
            }
            Ok::<_, SourceError>(source)
        });
        self.source_response(&resumed.await?.name)
    }

    async fn remove_source(
        &self,
        request: Request<RemoveSourceRequest>,
    ) -> Result<Response<RemoveSourceResponse>, Status> {
        if let Some(owner) = self.forward.owner(&request, &request.get_ref().name) {
            let forwarded = self.forward.send(&owner, "Admin/RemoveSource", &request);
            return forwarded.await;
        }
        let request = request.into_inner();
        let mut actions = self
            .sources
            .removal_plan(&request.name, request.keep_slot)?;
        actions.extend(self.upgrades.release_plan(&request.name));
        actions.extend(self.sinks.removal_plan(&request.name));
        if !request.dry_run {
            let (sources, gateway) = (Arc::clone(&self.sources), self.gateway.clone());
            let consensus = Arc::clone(&self.forward.consensus);
            let (upgrades, sinks) = (Arc::clone(&self.upgrades), Arc::clone(&self.sinks));
            let left = run_operation(&self.operations, async move {
                let source = sources.detach(&request.name, request.keep_slot).await?;
                let left = Box::pin(upgrades.release(&source, request.keep_slot)).await?;
                Box::pin(sinks.remove_all(&source.name)).await?;
                consumers::remove_all(&gateway, consensus.as_ref(), &source.stream).await?;
                sources.forget(&source).await.map(|()| left)
            })
            .await?;
            actions.extend(left);
        }
        Ok(Response::new(RemoveSourceResponse { actions }))
    }

    async fn change_source(
        &self,
        request: Request<ChangeSourceRequest>,
    ) -> Result<Response<ChangeSourceResponse>, Status> {
        // An owner of an older version would ignore the log backend, the reader and the options.
        let is_supported =
            |is_unset: bool, since| is_unset || self.forward.state().protocol() >= since;
        let wanted = request.get_ref();
        let has_no_options = wanted.options.is_empty() && wanted.unset_options.is_empty();
        let owner = self.forward.owner(&request, &wanted.name).filter(|_| {
            is_supported(wanted.log.is_empty(), PROTOCOL_LOGICAL_REPLICAS)
                && is_supported(wanted.reader.is_empty(), PROTOCOL_READER_MODE)
                && is_supported(has_no_options, PROTOCOL_JOB_SPECS)
        });
        let forwarded = self.forward.try_send(owner, "Admin/ChangeSource", &request);
        match forwarded.await {
            // Commit the change from this node. An unreachable or older owner picks it up from the
            // cluster state.
            None => {}
            Some(Err(status)) if status.code() == Code::Unimplemented => {}
            Some(response) => return response,
        }
        let (request, sources) = (request.into_inner(), Arc::clone(&self.sources));
        let (name, dry_run) = (request.name.clone(), request.dry_run);
        let change = definition::read_change(request)?;
        let changed = run_operation(&self.operations, async move {
            sources.change(change, dry_run).await
        });
        let changed = changed.await?;
        let source = if changed.is_done && !dry_run {
            Some(self.source_response(&name)?.into_inner())
        } else {
            None
        };
        Ok(Response::new(response::changed(changed, source)))
    }

    async fn set_ddl_capture(
        &self,
        request: Request<SetDdlCaptureRequest>,
    ) -> Result<Response<SetDdlCaptureResponse>, Status> {
        // Forward to the source's owner, which has the database password.
        if let Some(owner) = self.forward.owner(&request, &request.get_ref().name) {
            let forwarded = self.forward.send(&owner, "Admin/SetDdlCapture", &request);
            return forwarded.await;
        }
        let (request, sources) = (request.into_inner(), Arc::clone(&self.sources));
        let sql = run_operation(&self.operations, async move {
            sources
                .set_ddl_capture(&request.name, request.captured, request.dry_run)
                .await
        });
        Ok(Response::new(SetDdlCaptureResponse { sql: sql.await? }))
    }

    async fn get_setup(
        &self,
        request: Request<GetSetupRequest>,
    ) -> Result<Response<GetSetupResponse>, Status> {
        let waits_for = self.sources.setup_waits_for(&request.into_inner().name);
        let waits_for = waits_for.iter().map(response::open_transaction).collect();
        Ok(Response::new(GetSetupResponse { waits_for }))
    }

    async fn list_streams(
        &self,
        request: Request<ListStreamsRequest>,
    ) -> Result<Response<ListStreamsResponse>, Status> {
        let counts = consumers::counts(&self.gateway).await?;
        let state = self.forward.state();
        let streams = state.sources.values();
        let streams = streams.map(|source| response::stream(&self.logs, source, &counts));
        let mut streams: Vec<Stream> = streams.collect();
        let mut unreachable = Vec::new();
        if !is_forwarded(&request) {
            let parts = self.query_owners("Admin/ListStreams", ListStreamsRequest {});
            let reported = PeerLists::new(parts.await, |list: ListStreamsResponse| list.streams);
            merge::streams(&mut streams, &self.owners_of_streams(), &reported);
            unreachable = reported.unreachable;
        }

        Ok(Response::new(ListStreamsResponse {
            streams,
            unreachable,
        }))
    }

    async fn get_stream(
        &self,
        request: Request<GetStreamRequest>,
    ) -> Result<Response<Stream>, Status> {
        let name = &request.get_ref().name;
        check_stream(&request, name)?;
        if let Some(owner) = self.forward.owner_of_stream(&request, name) {
            return self.forward.send(&owner, "Admin/GetStream", &request).await;
        }
        let counts = match request.get_ref().omit_consumer_count {
            true => BTreeMap::new(),
            false => consumers::counts(&self.gateway).await?,
        };
        let state = self.forward.state();
        let source = consumers::known_stream(&state, name)?;
        Ok(Response::new(response::stream(&self.logs, source, &counts)))
    }

    async fn explain_oids(
        &self,
        request: Request<ExplainOidsRequest>,
    ) -> Result<Response<ExplainOidsResponse>, Status> {
        let stream = &request.get_ref().stream;
        check_stream(&request, stream)?;
        if let Some(owner) = self.forward.owner_of_stream(&request, stream) {
            let forwarded = self.forward.send(&owner, "Admin/ExplainOids", &request);
            return forwarded.await;
        }
        let request = request.into_inner();
        let source = consumers::known_stream(&self.forward.state(), &request.stream)?.clone();
        let database = match request.lsn {
            Some(lsn) => self.metadata.origin(&source.name, Lsn(lsn).incarnation())?,
            None => Some(self.sources.connection_of(&source)?),
        };
        let explained = match database {
            Some(config) => types::explain(&config, &request.references).await?,
            None => ExplainOidsResponse::default(),
        };
        Ok(Response::new(explained))
    }

    async fn list_consumers(
        &self,
        request: Request<ListConsumersRequest>,
    ) -> Result<Response<ListConsumersResponse>, Status> {
        let stream = &request.get_ref().stream;
        if request.get_ref().last_seen_only {
            return Ok(Response::new(ListConsumersResponse {
                consumers: last_seen::own(&self.gateway, stream),
                unreachable: Vec::new(),
            }));
        }
        let state = self.forward.state();
        let mut consumers = consumers::list(&self.gateway, &state, request.get_ref()).await?;
        let mut unreachable = Vec::new();
        if !is_forwarded(&request) {
            let (owner_of, owners) = self.owners(stream);
            let parts =
                self.forward
                    .send_all(&owners, "Admin/ListConsumers", request.get_ref().clone());
            let reported =
                PeerLists::new(parts.await, |list: ListConsumersResponse| list.consumers);
            (consumers, unreachable) = merge::consumers(consumers, &owner_of, reported);
            last_seen::fill(&self.forward, stream, &mut consumers).await;
        }
        Ok(Response::new(ListConsumersResponse {
            consumers,
            unreachable,
        }))
    }

    async fn get_consumer(
        &self,
        request: Request<GetConsumerRequest>,
    ) -> Result<Response<Consumer>, Status> {
        let uri = &request.get_ref().uri;
        // If the subscription owner is unreachable, the committed position is still in the cluster
        // state, but the session count is unknown.
        let owner = self
            .forward
            .subscription_owner(&request, &subscription_of(uri));
        let forwarded = self.forward.try_send(owner, "Admin/GetConsumer", &request);
        if let Some(response) = forwarded.await {
            return response;
        }

        let mut consumer = consumers::get(&self.gateway, &self.forward.state(), uri).await?;
        let stream = consumer.stream.clone();
        last_seen::fill(&self.forward, &stream, std::slice::from_mut(&mut consumer)).await;
        Ok(Response::new(consumer))
    }

    async fn seek_consumer(
        &self,
        request: Request<SeekConsumerRequest>,
    ) -> Result<Response<SeekConsumerResponse>, Status> {
        let id = subscription_of(&request.get_ref().uri);
        check_not_reserved(&self.forward.state(), &id)?;
        consumers::check_name(&self.gateway, &id).await?;
        let (method, will_change) = ("Admin/SeekConsumer", !request.get_ref().dry_run);
        let routed = self
            .forward
            .at_owner(&self.owners, method, &request, &id, will_change);
        let _held = match routed.await? {
            AtOwner::Remote(response) => return Ok(response),
            AtOwner::Local(held) => held,
        };
        let moved =
            consumers::seek(&self.gateway, &self.forward.state(), request.into_inner()).await?;
        Ok(Response::new(moved))
    }

    async fn remove_consumer(
        &self,
        request: Request<RemoveConsumerRequest>,
    ) -> Result<Response<RemoveConsumerResponse>, Status> {
        let id = subscription_of(&request.get_ref().uri);
        check_not_reserved(&self.forward.state(), &id)?;
        let (method, will_change) = ("Admin/RemoveConsumer", !request.get_ref().dry_run);
        let routed = self
            .forward
            .at_owner(&self.owners, method, &request, &id, will_change);
        let _held = match routed.await? {
            AtOwner::Remote(response) => return Ok(response),
            AtOwner::Local(held) => held,
        };
        let consensus = self.forward.consensus.as_ref();
        let removed = consumers::remove(&self.gateway, consensus, request.into_inner()).await?;
        Ok(Response::new(removed))
    }
}
