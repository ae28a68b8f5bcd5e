//! `pgcapture.admin.v1.Replicas` on any node: what a replica that follows does is known by the node that runs its
//! source, and its password is kept there.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, future::join_all};
use pgcapture_proto::admin::v1::{
    AddReplicaRequest, AddReplicaResponse, GetReplicaRequest, ListReplicasRequest,
    ListReplicasResponse, PauseReplicaRequest, RemoveReplicaRequest, RemoveReplicaResponse,
    Replica, ResumeReplicaRequest, VerifyReplicaRequest, replicas_client::ReplicasClient,
    replicas_server::Replicas,
};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::{Forward, Target, is_away, is_marked, part};
use crate::rpc::replicas::{FOLLOWER, ReplicasService, Verifying, name_of};

/// What the nodes agree on reaches each within milliseconds; one that lags behind is not waited for.
const HEARD_MAX: Duration = Duration::from_secs(2);

/// Room for the report of a comparison of several hundred thousand tables.
const REPORT_BYTES_MAX: usize = 64 << 20;

/// The service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ForwardingReplicas {
    /// What this node answers by itself.
    pub local: ReplicasService,
    /// The way to others.
    pub forward: Forward,
}

/// Sends a request to the target, if there is one, or answers it here.
macro_rules! answer {
    ($self:ident, $target:expr, $request:ident, $method:ident) => {
        match $target {
            Some(target) => {
                let call = |mut replicas: ReplicasClient<_>, request| async move {
                    replicas.$method(request).await
                };
                $self.forward.replicas(&target, $request, call).await
            }
            None => $self.local.$method($request).await,
        }
    };
}

impl ForwardingReplicas {
    /// Waits until this node knows a replica that another one has added: its client asks for it next.
    async fn hear_of(&self, name: &str) {
        let mut state = self.forward.consensus.state();
        let heard = state.wait_for(|state| state.follower(name).is_ok());
        if timeout(HEARD_MAX, heard).await.is_err() {
            tracing::debug!(
                replica = name,
                "this node has not heard of a new replica yet"
            );
        }
    }

    /// Returns who serves a replica that follows; `None`: this node, or it does not follow.
    fn server<T>(&self, request: &Request<T>, name: &str) -> Option<Target> {
        let source = self.forward.state().follower(name).ok()?.source.clone();
        self.forward.owner(request, &source)
    }
}

#[tonic::async_trait]
impl Replicas for ForwardingReplicas {
    async fn add_replica(
        &self,
        request: Request<AddReplicaRequest>,
    ) -> Result<Response<AddReplicaResponse>, Status> {
        let definition = request.get_ref().definition.as_ref();
        let definition = definition.filter(|definition| definition.kind == FOLLOWER);
        let owner = definition.and_then(|it| self.forward.owner(&request, &it.source));
        let is_elsewhere = owner.is_some();
        let added = answer!(self, owner, request, add_replica)?;
        if let Some(replica) = added.get_ref().replica.as_ref().filter(|_| is_elsewhere) {
            self.hear_of(name_of(replica)).await;
        }
        Ok(added)
    }

    async fn list_replicas(
        &self,
        request: Request<ListReplicasRequest>,
    ) -> Result<Response<ListReplicasResponse>, Status> {
        let is_part = is_marked(&request);
        let wanted = request.get_ref().clone();
        let mut answer = self.local.list_replicas(request).await?;
        if is_part {
            return Ok(answer);
        }
        let state = self.forward.state();
        let followers = state.added_sixth.followers.values();
        let owners = followers.filter_map(|it| self.forward.owner_in(&state, &it.source));
        let owners: BTreeSet<Target> = owners.collect();
        let parts = join_all(owners.iter().map(|owner| {
            let call = |mut replicas: ReplicasClient<_>, request| async move {
                replicas.list_replicas(request).await
            };
            self.forward.replicas(owner, part(wanted.clone()), call)
        }));
        for (owner, told) in owners.iter().zip(parts.await) {
            let told = match told {
                Ok(told) => told.into_inner().replicas,
                // What is agreed on is shown all the same.
                Err(status) => {
                    tracing::debug!(node = owner.name, %status, "no word of its replicas");
                    continue;
                }
            };
            let is_theirs = |replica: &&mut Replica| {
                let follower = state.follower(name_of(replica)).ok();
                let server = follower.and_then(|it| self.forward.owner_in(&state, &it.source));
                server.as_ref() == Some(owner)
            };
            for replica in answer.get_mut().replicas.iter_mut().filter(is_theirs) {
                let newer = told.iter().find(|told| name_of(told) == name_of(replica));
                if let Some(newer) = newer {
                    replica.clone_from(newer);
                }
            }
        }
        Ok(answer)
    }

    async fn get_replica(
        &self,
        request: Request<GetReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        let server = self.server(&request, &request.get_ref().name);
        let again = Request::new(request.get_ref().clone());
        match answer!(self, server, request, get_replica) {
            Err(status) if is_away(&status) => self.local.get_replica(again).await,
            answer => answer,
        }
    }

    async fn remove_replica(
        &self,
        request: Request<RemoveReplicaRequest>,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let server = self.server(&request, &request.get_ref().name);
        let again = Request::new(request.get_ref().clone());
        match answer!(self, server, request, remove_replica) {
            Err(status) if is_away(&status) => self.local.remove_replica(again).await,
            answer => answer,
        }
    }

    type VerifyReplicaStream = Verifying;

    async fn verify_replica(
        &self,
        request: Request<VerifyReplicaRequest>,
    ) -> Result<Response<Verifying>, Status> {
        let Some(server) = self.server(&request, &request.get_ref().name) else {
            return self.local.verify_replica(request).await;
        };
        let call = |replicas: ReplicasClient<_>, request| async move {
            let mut replicas = replicas.max_decoding_message_size(REPORT_BYTES_MAX);
            replicas.verify_replica(request).await
        };
        let answers = self.forward.replicas(&server, request, call).await?;
        let until = self.local.stop.clone().cancelled_owned();
        Ok(Response::new(
            answers.into_inner().take_until(until).boxed(),
        ))
    }

    async fn pause_replica(
        &self,
        request: Request<PauseReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        self.local.pause_replica(request).await
    }

    async fn resume_replica(
        &self,
        request: Request<ResumeReplicaRequest>,
    ) -> Result<Response<Replica>, Status> {
        self.local.resume_replica(request).await
    }
}
