//! The `pgcapture.admin.v1.Replicas` service: dump sources and logical replicas.
//!
//! Each method unpacks a request, calls the node's replica managers, and builds a response.
//! Responses never contain a password.
//!
//! Only the node that owns a logical replica's source has the replica's status and password, so
//! those requests are forwarded to that node.

mod verify;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use pgcapture_actors::dump::DumpControllerHandle;
use pgcapture_config::{config::ReplicaSection, units::Span};
use pgcapture_engine::{
    apply::initial_copy,
    cluster::{self, ConflictRule, Follower, FollowerAction},
    codes,
    dump::{ReplicaHealth, ReplicaStatus},
};
use pgcapture_proto::admin::v1::{
    AddReplicaRequest, AddReplicaResponse, ChangeReplicaRequest, CopyProgress, FollowerProgress,
    GetReplicaRequest, ListReplicasRequest, ListReplicasResponse, PauseReplicaRequest,
    RecopyTablesRequest, RecopyTablesResponse, RemoveReplicaRequest, RemoveReplicaResponse,
    Replica, ReplicaDefinition as WireDefinition, ResumeReplicaRequest, SkipChangeRequest,
    SkipChangeResponse, TableCopy, Trouble, VerifyReplicaRequest, replicas_client::ReplicasClient,
    replicas_server::Replicas as ReplicasRpc,
};
use tokio::time::timeout;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Request, Response, Status};

use super::{
    admin::{definition::reference, response},
    auth::redactor,
    forward::{Forward, Target, is_forwarded},
    micros, run_operation,
    verification::{REPORT_BYTES_MAX, VerifyStream},
};
use crate::{
    followers::{CheckSettings, FollowerSpec, Followers, row_check_omits},
    replicas::{ReplicaDefinition, Replicas},
    sources::{SourceError, parse_optional},
};

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.admin.v1.Replicas";

/// Time to wait for a committed change to reach this node. That normally takes milliseconds, so a
/// lagging node gives up instead of waiting longer.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The API's replica kind for a logical replica that pgcapture writes.
const FOLLOWER: &str = "follower";

/// The replicas gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ReplicasService {
    /// The dump sources.
    pub replicas: Arc<Replicas>,
    /// The logical replicas.
    pub followers: Arc<Followers>,
    /// Provides the health of the dump sources.
    pub dumps: DumpControllerHandle,
    pub forward: Forward,
    /// Operations in progress. Shutdown waits for them.
    pub operations: TaskTracker,
    /// Cancels verifications when the node stops.
    pub stop: CancellationToken,
}

fn name_of(replica: &Replica) -> &str {
    let definition = replica.definition.as_ref();
    definition.map_or("", |definition| &definition.name)
}

fn table_copy(table: initial_copy::TableCopy) -> TableCopy {
    TableCopy {
        table: table.name,
        bytes: table.bytes,
        bytes_done: table.bytes_done,
    }
}

impl ReplicasService {
    /// Returns the status of each dump source by name. Empty while the controller is unavailable,
    /// so that the definitions can still be listed.
    async fn statuses(&self) -> BTreeMap<String, ReplicaStatus> {
        let statuses = self.dumps.replicas().await.unwrap_or_default().into_iter();
        statuses
            .map(|status| (status.name.clone(), status))
            .collect()
    }

    fn fill(
        &self,
        replica: &cluster::Replica,
        statuses: &BTreeMap<String, ReplicaStatus>,
    ) -> Replica {
        let unknown = ReplicaHealth::Unknown;
        let status = statuses.get(&replica.name);
        let health = status.map_or(&unknown, |status| &status.health);
        Replica {
            definition: Some(WireDefinition {
                name: replica.name.clone(),
                source: replica.source.clone(),
                url: replica.url.clone(),
                password: reference(replica.password.as_ref()),
                kind: replica.kind.as_str().to_owned(),
                max_ranges: replica.ranges_max,
                max_lag_micros: micros(replica.lag_max),
                bytes_per_second: self.replicas.rate(&replica.name),
                ..WireDefinition::default()
            }),
            created_at: response::unix_micros(replica.created_at),
            state: health.as_str().to_owned(),
            lag_micros: health.lag().map_or(0, micros),
            running_ranges: status.map_or(0, |status| status.running_count),
            trouble: diagnostic(health),
            follower: None,
        }
    }

    async fn add_follower(
        &self,
        request: Request<AddReplicaRequest>,
    ) -> Result<Response<AddReplicaResponse>, Status> {
        let wanted = request.get_ref().definition.clone().unwrap_or_default();
        if let Some(owner) = self.forward.owner(&request, &wanted.source) {
            let forwarded = self.forward.send(&owner, "Replicas/AddReplica", &request);
            let added: Response<AddReplicaResponse> = forwarded.await?;
            if let Some(replica) = &added.get_ref().replica {
                self.wait_until_visible(name_of(replica)).await;
            }
            return Ok(added);
        }

        let mut spec = FollowerSpec::new(
            &wanted.name,
            &wanted.source,
            &wanted.url,
            &wanted.password,
            &wanted.tables,
            &wanted.on_conflict,
        )?;
        spec.is_whole = wanted.whole_schema;
        let checks = CheckSettings {
            schema: parse_optional(&wanted.schema_check)?.map(Some),
            rows: parse_optional(&wanted.row_check)?.map(Some),
        };
        let (followers, dry_run) = (Arc::clone(&self.followers), request.get_ref().dry_run);
        let added = run_operation(&self.operations, async move {
            let added = followers.add(spec, dry_run).await?;
            if added.follower.is_some() && !dry_run {
                followers.set_checks(&wanted.name, checks).await?;
            }
            Ok::<_, SourceError>(added)
        });
        let added = added.await?;
        Ok(Response::new(AddReplicaResponse {
            checks: added.checks.into_iter().map(response::check).collect(),
            replica: added.follower.map(|it| self.fill_follower(&it)),
        }))
    }

    /// Waits until a replica that another node added appears in the local cluster state, because
    /// the client requests it next.
    async fn wait_until_visible(&self, name: &str) {
        let mut state = self.forward.consensus.state();
        let propagated = state.wait_for(|state| state.follower(name).is_ok());
        if timeout(PROPAGATION_TIMEOUT, propagated).await.is_err() {
            tracing::debug!(
                replica = name,
                "the new replica is not in this node's cluster state yet"
            );
        }
    }

    /// Returns the node that runs a logical replica. Returns `None` if that is this node, or if
    /// `name` is not a logical replica.
    fn follower_owner<T>(&self, request: &Request<T>, name: &str) -> Option<Target> {
        let source = self.forward.state().follower(name).ok()?.source.clone();
        self.forward.owner(request, &source)
    }

    /// Replaces this node's view of each logical replica with that of the node that runs it.
    async fn merge_from_owners(&self, wanted: ListReplicasRequest, replicas: &mut [Replica]) {
        let state = self.forward.state();
        let sources = state.followers.values().map(|it| &it.source);
        let owners = self.forward.owners_in(&state, sources);
        let method = "Replicas/ListReplicas";
        for (node, reported) in self.forward.send_all(&owners, method, wanted).await {
            let reported = match reported {
                Ok(ListReplicasResponse { replicas }) => replicas,
                // Keep the definitions from the cluster state.
                Err(status) => {
                    tracing::debug!(node, %status, "cannot get replica status from the node");
                    continue;
                }
            };
            let is_theirs = |replica: &&mut Replica| {
                let follower = state.follower(name_of(replica)).ok();
                follower.is_some_and(|it| state.owner(&it.source) == Some(&node))
            };
            for replica in replicas.iter_mut().filter(is_theirs) {
                if let Some(newer) = reported
                    .iter()
                    .find(|reported| name_of(reported) == name_of(replica))
                {
                    replica.clone_from(newer);
                }
            }
        }
    }

    /// Fails unless `name` is a logical replica. A dump source gets a more specific error than an
    /// unknown name.
    fn check_follows(&self, name: &str) -> Result<(), Status> {
        if self.followers.find(name).is_some() {
            return Ok(());
        }
        self.replicas.get(name)?;
        let text = format!("replica \"{name}\" is only a dump source, not a logical replica");
        Err(SourceError::Invalid { text }.into())
    }

    async fn act_on_follower(
        &self,
        name: String,
        action: FollowerAction,
    ) -> Result<Response<Replica>, Status> {
        self.check_follows(&name)?;
        let followers = Arc::clone(&self.followers);
        let done = async move { followers.act(&name, action).await };
        let done = run_operation(&self.operations, done);
        Ok(Response::new(self.fill_follower(&done.await?)))
    }

    async fn remove_follower(
        &self,
        follower: Follower,
        dry_run: bool,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let mut actions = Followers::removal_plan(&follower);
        if !dry_run {
            let followers = Arc::clone(&self.followers);
            let removed = async move { followers.remove(&follower).await };
            let left = run_operation(&self.operations, removed).await?;
            actions.extend(left.map(|it| format!("{} {}", it.code, it.text)));
        }
        Ok(Response::new(RemoveReplicaResponse { actions }))
    }

    pub(super) fn fill_follower(&self, follower: &Follower) -> Replica {
        let (status, state) = (self.followers.status(follower), self.forward.state());
        let copy = status.copy.map(|copy| CopyProgress {
            step: copy.step.as_str().to_owned(),
            tables: copy.tables,
            tables_done: copy.tables_done,
            bytes: copy.bytes,
            bytes_done: copy.bytes_done,
            eta_micros: copy.remaining.map_or(0, micros),
            running: copy.running.into_values().map(table_copy).collect(),
        });
        Replica {
            definition: Some(WireDefinition {
                name: follower.name.clone(),
                source: follower.source.clone(),
                url: follower.url.clone(),
                password: reference(follower.password.as_ref()),
                kind: FOLLOWER.to_owned(),
                tables: follower.tables.clone(),
                on_conflict: follower.on_conflict.as_str().to_owned(),
                whole_schema: follower.is_whole,
                schema_check: state.schema_check(&follower.name).unwrap_or("").to_owned(),
                row_check: state.row_check(&follower.name).unwrap_or("").to_owned(),
                ..WireDefinition::default()
            }),
            created_at: response::unix_micros(follower.created_at),
            state: status.state.as_str().to_owned(),
            lag_micros: micros(status.lag),
            running_ranges: 0,
            trouble: status.diagnostic.map(response::diagnostic),
            follower: Some(FollowerProgress {
                copy,
                applied: status.applied.map(response::position),
                transactions: status.transaction_count,
                changes: status.change_count,
                conflicts: status.conflict_count,
                rows_checked_at: state
                    .rows_checked_at(&follower.name)
                    .map_or(0, response::unix_micros),
                row_check_omits: row_check_omits(&state, &follower.name)
                    .unwrap_or("")
                    .to_owned(),
            }),
        }
    }
}

fn definition(wanted: Option<WireDefinition>) -> Result<ReplicaDefinition, SourceError> {
    let wanted = wanted.unwrap_or_default();
    let lag = u64::try_from(wanted.max_lag_micros).unwrap_or(0);
    let section = ReplicaSection {
        source: wanted.source,
        url: wanted.url,
        password: None,
        kind: match wanted.kind.as_str() {
            "" => cluster::ReplicaKind::Standby.as_str().to_owned(),
            _ => wanted.kind,
        },
        max_ranges: match wanted.max_ranges {
            0 => cluster::DEFAULT_RANGES_MAX,
            ranges => ranges,
        },
        max_lag: match lag {
            0 => Span(cluster::DEFAULT_LAG_MAX),
            micros => Span(Duration::from_micros(micros)),
        },
        rate: None,
    };
    let mut definition = ReplicaDefinition::new(&wanted.name, section, &wanted.password)?;
    definition.rate = wanted.bytes_per_second;
    Ok(definition)
}

#[tonic::async_trait]
impl ReplicasRpc for ReplicasService {
    async fn add_replica(
        &self,
        request: Request<AddReplicaRequest>,
    ) -> Result<Response<AddReplicaResponse>, Status> {
        let kind = request.get_ref().definition.as_ref().map(|it| &it.kind);
        if kind.is_some_and(|kind| kind == FOLLOWER) {
            return self.add_follower(request).await;
        }
        let request = request.into_inner();
        let wanted = definition(request.definition)?;
        let replicas = Arc::clone(&self.replicas);
        let added = run_operation(&self.operations, async move {
            replicas.add(wanted, request.dry_run).await
        });
        let added = added.await?;
        let statuses = self.statuses().await;
        let replica = added.replica.as_ref();
        Ok(Response::new(AddReplicaResponse {
            checks: added.checks.into_iter().map(response::check).collect(),
            replica: replica.map(|replica| self.fill(replica, &statuses)),
        }))
    }

    async fn list_replicas(
        &self,
        request: Request<ListReplicasRequest>,
    ) -> Result<Response<ListReplicasResponse>, Status> {
        let statuses = self.statuses().await;
        let source = &request.get_ref().source;
        let replicas = self.replicas.list(source);
        let replicas = replicas.iter().map(|replica| self.fill(replica, &statuses));
        let followers = self.followers.list(source);
        let followers = followers.iter().map(|it| self.fill_follower(it));
        let mut replicas: Vec<Replica> = replicas.chain(followers).collect();
        replicas.sort_by(|a, b| name_of(a).cmp(name_of(b)));
        let redact = redactor(&request);
        if !is_forwarded(&request) {
            self.merge_from_owners(request.into_inner(), &mut replicas)
                .await;
        }
        redact(&mut replicas);
        Ok(Response::new(ListReplicasResponse { replicas }))
    }

    async fn get_replica(
        &self,
        request: Request<GetReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        let name = &request.get_ref().name;
        // A command that has added the replica through another node takes NOT_FOUND for a removal.
        if self.followers.find(name).is_none() && self.replicas.get(name).is_err() {
            self.forward.catch_up(&request, Duration::ZERO).await;
        }
        let server = self.follower_owner(&request, name);
        let forwarded = self
            .forward
            .try_send(server, "Replicas/GetReplica", &request);
        let mut replica = match (forwarded.await, self.followers.find(name)) {
            (Some(response), _) => response?.into_inner(),
            (None, Some(follower)) => self.fill_follower(&follower),
            (None, None) => self.fill(&self.replicas.get(name)?, &self.statuses().await),
        };
        redactor(&request)(&mut replica);
        Ok(Response::new(replica))
    }

    async fn remove_replica(
        &self,
        request: Request<RemoveReplicaRequest>,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let server = self.follower_owner(&request, &request.get_ref().name);
        let forwarded = self
            .forward
            .try_send(server, "Replicas/RemoveReplica", &request);
        if let Some(response) = forwarded.await {
            return response;
        }
        let request = request.into_inner();
        if let Some(follower) = self.followers.find(&request.name) {
            return self.remove_follower(follower, request.dry_run).await;
        }
        let actions = self.replicas.removal_plan(&request.name)?;
        if !request.dry_run {
            let replicas = Arc::clone(&self.replicas);
            let removed = async move { replicas.remove(&request.name).await };
            run_operation(&self.operations, removed).await?;
        }
        Ok(Response::new(RemoveReplicaResponse { actions }))
    }

    type VerifyReplicaStream = VerifyStream;

    async fn verify_replica(
        &self,
        request: Request<VerifyReplicaRequest>,
    ) -> Result<Response<VerifyStream>, Status> {
        let responses = if let Some(server) = self.follower_owner(&request, &request.get_ref().name)
        {
            let call = |channel, request| async {
                let client = ReplicasClient::new(channel);
                let mut client = client.max_decoding_message_size(REPORT_BYTES_MAX);
                client.verify_replica(request).await
            };
            let responses = self.forward.call(&server, request, call).await?;
            responses.into_inner().boxed()
        } else {
            self.check_follows(&request.get_ref().name)?;
            verify::run(Arc::clone(&self.followers), request.into_inner())?
        };
        let until = self.stop.clone().cancelled_owned();
        Ok(Response::new(responses.take_until(until).boxed()))
    }

    async fn pause_replica(
        &self,
        request: Request<PauseReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        let name = request.into_inner().name;
        self.act_on_follower(name, FollowerAction::Pause).await
    }

    async fn resume_replica(
        &self,
        request: Request<ResumeReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        let name = request.into_inner().name;
        self.act_on_follower(name, FollowerAction::Resume).await
    }

    async fn skip_change(
        &self,
        request: Request<SkipChangeRequest>,
    ) -> Result<Response<SkipChangeResponse>, Status> {
        if let Some(owner) = self.follower_owner(&request, &request.get_ref().name) {
            return self
                .forward
                .send(&owner, "Replicas/SkipChange", &request)
                .await;
        }
        let name = request.into_inner().name;
        self.check_follows(&name)?;
        let followers = Arc::clone(&self.followers);
        let skipped = run_operation(&self.operations, async move {
            Box::pin(followers.skip(&name)).await
        })
        .await?;
        Ok(Response::new(SkipChangeResponse { skipped }))
    }

    async fn recopy_tables(
        &self,
        request: Request<RecopyTablesRequest>,
    ) -> Result<Response<RecopyTablesResponse>, Status> {
        if let Some(owner) = self.follower_owner(&request, &request.get_ref().name) {
            return self
                .forward
                .send(&owner, "Replicas/RecopyTables", &request)
                .await;
        }
        let RecopyTablesRequest { name, tables } = request.into_inner();
        self.check_follows(&name)?;
        let followers = Arc::clone(&self.followers);
        let requested = async move { Box::pin(followers.recopy(&name, &tables)).await };
        let tables = run_operation(&self.operations, requested).await?;
        let tables = tables.iter().map(ToString::to_string).collect();
        Ok(Response::new(RecopyTablesResponse { tables }))
    }

    async fn change_replica(
        &self,
        request: Request<ChangeReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        let ChangeReplicaRequest {
            name,
            on_conflict,
            schema_check,
            row_check,
        } = request.into_inner();
        let checks = CheckSettings {
            schema: schema_check.as_deref().map(parse_optional).transpose()?,
            rows: row_check.as_deref().map(parse_optional).transpose()?,
        };
        let rule: Option<ConflictRule> = match checks.is_empty() {
            true => Some(on_conflict.parse().map_err(SourceError::invalid)?),
            false => parse_optional(&on_conflict)?,
        };
        self.check_follows(&name)?;
        let (followers, forward) = (Arc::clone(&self.followers), self.forward.clone());
        let changed = async move {
            if let Some(rule) = rule {
                followers.set_conflict_rule(&name, rule).await?;
            }
            followers.set_checks(&name, checks).await?;
            Ok::<_, SourceError>(forward.state().follower(&name)?.clone())
        };
        let changed = run_operation(&self.operations, changed).await?;
        Ok(Response::new(self.fill_follower(&changed)))
    }
}

/// Returns the reason why ranges cannot be read from a replica, if any.
fn diagnostic(health: &ReplicaHealth) -> Option<Trouble> {
    let (code, text) = match health {
        ReplicaHealth::Unknown | ReplicaHealth::Ready { .. } => return None,
        ReplicaHealth::Lagging { lag } => (
            codes::dump_source::REPLICA_LAGGING.code,
            format!("{:.1} s behind", lag.as_secs_f64()),
        ),
        ReplicaHealth::Busy { what, .. } => ("", format!("its own workload has priority: {what}")),
        ReplicaHealth::Unusable { code, what } => (code.as_str(), what.clone()),
    };
    let next = codes::find(code)
        .map_or("no action needed; dumps continue automatically", |known| {
            known.next
        });
    Some(Trouble {
        code: code.to_owned(),
        text,
        next: next.to_owned(),
    })
}
