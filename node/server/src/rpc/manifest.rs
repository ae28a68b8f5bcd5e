//! The `pgcapture.admin.v1.ManifestService` service, for `pgcapture apply` and `pgcapture export`.
//!
//! The CLI computes the plan and runs it through the other admin services. This service only adds
//! what those cannot report or do.

use std::{path::PathBuf, sync::Arc};

use pgcapture_actors::{causes::with_causes, gateway::GatewayHandle};
use pgcapture_cluster::{owners::SubscriptionOwners, resolver::subscription_of};
use pgcapture_engine::{cluster::Origin, codes, delivery::capture_options};
use pgcapture_proto::admin::v1::{
    CreateConsumerRequest, CreateConsumerResponse, GetManifestContextRequest,
    GetManifestContextResponse, InspectSourceRequest, InspectSourceResponse, SinkKind,
    manifest_service_server::ManifestService,
};
use pgcapture_sinks::{
    definition::KINDS,
    sink::{Kind, OptionKind},
};
use tonic::{Request, Response, Status};

use super::{
    coded,
    forward::{Forward, at_owner::AtOwner},
};
use crate::{
    replicas::Replicas,
    sinks::{StoredSink, check_not_reserved, details},
    sources::Sources,
};

/// Service name for health checks and reflection.
pub(crate) const SERVICE_NAME: &str = "pgcapture.admin.v1.ManifestService";

/// The manifest gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ManifestsService {
    pub(crate) data_dir: PathBuf,
    pub(crate) forward: Forward,
    pub(crate) owners: SubscriptionOwners,
    pub(crate) sources: Arc<Sources>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) gateway: GatewayHandle,
}

fn sink_kind(kind: &Kind) -> SinkKind {
    let names = |is_wanted: fn(OptionKind) -> bool| -> Vec<String> {
        let wanted = kind.options.iter().filter(|(_, it)| is_wanted(*it));
        wanted.map(|(name, _)| (*name).to_owned()).collect()
    };
    SinkKind {
        schemes: kind.schemes.iter().map(|it| (*it).to_owned()).collect(),
        options: names(|_| true),
        secret_options: names(|it| it == OptionKind::Secret),
    }
}

#[tonic::async_trait]
impl ManifestService for ManifestsService {
    async fn get_manifest_context(
        &self,
        _: Request<GetManifestContextRequest>,
    ) -> Result<Response<GetManifestContextResponse>, Status> {
        let state = self.forward.state();
        let automatic = state.sources.values();
        let automatic = automatic.filter(|source| source.origin == Origin::Config);
        let upgrades = state.sources.keys().filter_map(|source| {
            Some((source.clone(), state.upgrade(source).ok()?.replica.clone()))
        });
        let sinks = StoredSink::all(&state).map(|sink| (sink.name.clone(), details(&sink)));
        Ok(Response::new(GetManifestContextResponse {
            configured_sources: self.sources.configured_names.clone(),
            configured_replicas: self.replicas.configured_names.clone(),
            automatic_sources: automatic.map(|source| source.name.clone()).collect(),
            upgrade_replicas: upgrades.collect(),
            sinks: sinks.collect(),
            sink_kinds: KINDS.iter().copied().map(sink_kind).collect(),
            data_dir: self.data_dir.display().to_string(),
        }))
    }

    async fn inspect_source(
        &self,
        request: Request<InspectSourceRequest>,
    ) -> Result<Response<InspectSourceResponse>, Status> {
        let name = &request.get_ref().name;
        // Forward to the source's owner, which has the database password.
        if let Some(owner) = self.forward.owner(&request, name) {
            let method = "ManifestService/InspectSource";
            return self.forward.send(&owner, method, &request).await;
        }
        let settings = self.sources.database_settings(name).await?;
        Ok(Response::new(InspectSourceResponse {
            plugin: settings.plugin.unwrap_or_default(),
            captures_ddl: settings.captures_ddl,
        }))
    }

    async fn create_consumer(
        &self,
        request: Request<CreateConsumerRequest>,
    ) -> Result<Response<CreateConsumerResponse>, Status> {
        let CreateConsumerRequest { uri, start } = request.get_ref();
        let start =
            capture_options::start(start).map_err(|what| coded(&codes::node::BAD_REQUEST, what))?;
        let id = subscription_of(uri);
        check_not_reserved(&self.forward.state(), &id)?;
        let named = self.gateway.check_name(&id).await;
        named.map_err(|error| coded(error.error_code(), with_causes(&error)))?;
        let method = "ManifestService/CreateConsumer";
        let routed = self
            .forward
            .at_owner(&self.owners, method, &request, &id, true);
        let _held = match routed.await? {
            AtOwner::Remote(response) => return Ok(response),
            AtOwner::Local(held) => held,
        };
        let created = self.gateway.create(&id, start).await;
        let created = created.map_err(|error| coded(error.error_code(), with_causes(&error)))?;
        if created {
            tracing::info!(consumer = uri, "an operator created a consumer");
        }
        Ok(Response::new(CreateConsumerResponse { created }))
    }
}
