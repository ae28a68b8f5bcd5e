//! gRPC clients for the node's own services. Calls stay within the process.

use std::{
    convert::Infallible,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use http::{Extensions, HeaderValue, Request, Response};
use pgcapture_api::{replica::ReplicaView, sink::SinkView, snapshot::Snapshot};
use pgcapture_engine::codes;
use pgcapture_proto::{
    admin::v1::{
        ClusterStatus, GetClusterRequest, ListConsumersRequest, ListConsumersResponse,
        ListReplicasRequest, ListSinksRequest, ListSourcesRequest, ListSourcesResponse, Replica,
        Sink, admin_client::AdminClient, cluster_client::ClusterClient,
        doctor_service_client::DoctorServiceClient, dumps_client::DumpsClient,
        replicas_client::ReplicasClient, sink_service_client::SinkServiceClient,
        upgrades_client::UpgradesClient,
    },
    pgcapture::db_log_gateway_client::DbLogGatewayClient,
    status::status,
};
use tonic::{body::Body, service::Routes};
use tower::Service;

use crate::error::Error;

/// Default timeout of a call. If another node is frozen, a list call can wait for it twice, two seconds each time.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(6);

/// Added to the local timeout, so that a forwarded call times out first. Its error names the unresponsive node.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(500);

/// Maximum size of a response, and so of a row that the console can show.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The node's gRPC services with one caller's credentials. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Api {
    routes: Routes,
    credentials: Extensions,
    timeout: Duration,
}

impl Api {
    /// `credentials` are added to every request, so that the node can authorize it.
    #[must_use]
    pub const fn new(routes: Routes, credentials: Extensions) -> Self {
        Self {
            routes,
            credentials,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    pub(crate) fn admin(&self) -> AdminClient<Self> {
        AdminClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(crate) fn cluster(&self) -> ClusterClient<Self> {
        ClusterClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(crate) fn doctor(&self) -> DoctorServiceClient<Self> {
        DoctorServiceClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(crate) fn dumps(&self) -> DumpsClient<Self> {
        DumpsClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(crate) fn replicas(&self) -> ReplicasClient<Self> {
        ReplicasClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(crate) fn sinks(&self) -> SinkServiceClient<Self> {
        SinkServiceClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(crate) fn upgrades(&self) -> UpgradesClient<Self> {
        UpgradesClient::new(self.clone())
    }

    pub(crate) fn gateway(&self) -> DbLogGatewayClient<Self> {
        DbLogGatewayClient::new(self.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Fetches the members and the sources, which need no quorum.
    pub(crate) async fn members_and_sources(
        &self,
    ) -> Result<(ClusterStatus, ListSourcesResponse), Error> {
        let (mut cluster, mut admin) = (self.cluster(), self.admin());
        let (cluster, sources) = tokio::try_join!(
            cluster.get_cluster(GetClusterRequest {}),
            admin.list_sources(ListSourcesRequest {}),
        )?;
        Ok((cluster.into_inner(), sources.into_inner()))
    }

    /// Fetches the status of everything. With `allow_stale`, no call waits for a quorum.
    pub(crate) fn lists(&self, allow_stale: bool) -> BoxFuture<'_, Result<Lists, Error>> {
        Box::pin(async move {
            let (mut admin, mut sinks, mut replicas) =
                (self.admin(), self.sinks(), self.replicas());
            let (core, consumers, sinks, replicas) = tokio::join!(
                self.members_and_sources(),
                admin.list_consumers(ListConsumersRequest {
                    allow_stale,
                    ..ListConsumersRequest::default()
                }),
                sinks.list_sinks(ListSinksRequest {}),
                replicas.list_replicas(ListReplicasRequest::default()),
            );
            let (cluster, sources) = core?;
            Ok(Lists {
                cluster,
                sources,
                consumers: consumers
                    .map(tonic::Response::into_inner)
                    .map_err(Error::from),
                sinks: sinks.map(|it| it.into_inner().sinks).map_err(Error::from),
                replicas: replicas
                    .map(|it| it.into_inner().replicas)
                    .map_err(Error::from),
            })
        })
    }
}

/// The responses from which a [`Snapshot`] is built.
#[derive(Clone, Debug)]
pub(crate) struct Lists {
    pub(crate) cluster: ClusterStatus,
    pub(crate) sources: ListSourcesResponse,
    pub(crate) consumers: Result<ListConsumersResponse, Error>,
    pub(crate) sinks: Result<Vec<Sink>, Error>,
    pub(crate) replicas: Result<Vec<Replica>, Error>,
}

impl From<Lists> for Snapshot {
    fn from(lists: Lists) -> Self {
        Self {
            cluster: lists.cluster,
            sources: lists.sources,
            consumers: lists.consumers.map_err(Error::into_diagnostic),
            sinks: lists
                .sinks
                .map(views::<_, SinkView>)
                .map_err(Error::into_diagnostic),
            replicas: lists
                .replicas
                .map(views::<_, ReplicaView>)
                .map_err(Error::into_diagnostic),
        }
    }
}

pub(crate) fn views<T, V: From<T>>(items: Vec<T>) -> Vec<V> {
    items.into_iter().map(V::from).collect()
}

impl Service<Request<Body>> for Api {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The routes are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let timeout = self.timeout;
        request.extensions_mut().extend(self.credentials.clone());
        // A node passes this deadline on when it forwards the call.
        if let Ok(millis) = HeaderValue::try_from(format!("{}m", timeout.as_millis())) {
            request.headers_mut().insert("grpc-timeout", millis);
        }
        let response = self.routes.call(request);
        Box::pin(async move {
            match tokio::time::timeout(timeout + TIMEOUT_MARGIN, response).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(never)) => match never {},
                Err(_) => {
                    let text = format!("no response within {} s", timeout.as_secs());
                    let next =
                        "the request may still complete, so check the result before you retry";
                    Ok(status(codes::node::OWNER_UNREACHABLE.code, text, next).into_http())
                }
            }
        })
    }
}
