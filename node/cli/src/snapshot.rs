//! Fetches the status of a whole cluster.

use pgcapture_api::{diagnostic::DiagnosticView, replica::ReplicaView, snapshot::Snapshot};
use pgcapture_proto::admin::v1::{
    GetClusterRequest, GetSourceRequest, ListConsumersRequest, ListReplicasRequest,
    ListSourcesRequest,
};

use crate::{Failure, Global, connect, sink};

/// Selects which part of the cluster's status to fetch, and whether that needs a quorum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Scope<'a> {
    /// Only this source and its consumers, sinks and replicas.
    pub(crate) source: Option<&'a str>,
    /// Accept committed positions that the node cannot confirm with a quorum.
    pub(crate) allow_stale: bool,
}

pub(crate) async fn fetch(global: &Global, scope: Scope<'_>) -> Result<Snapshot, Failure> {
    let mut members = connect::cluster(global).await?;
    let mut admin = connect::admin(global).await?;
    let sinks = connect::sinks(global).await?;
    let mut replicas = connect::replicas(global).await?;
    let cluster = members
        .get_cluster(GetClusterRequest {})
        .await?
        .into_inner();
    let mut sources = admin
        .list_sources(ListSourcesRequest {})
        .await?
        .into_inner();
    if let Some(name) = scope.source {
        let request = GetSourceRequest {
            name: name.to_owned(),
            ..GetSourceRequest::default()
        };
        sources
            .sources
            .retain(|it| pgcapture_api::source::name_of(it) == name);
        if sources.sources.is_empty() {
            // Request the unknown source by name, because the node's error lists the sources that exist.
            sources
                .sources
                .push(admin.get_source(request).await?.into_inner());
        }
    }
    let only = scope.source.and(sources.sources.first());
    let only = only
        .and_then(|it| it.definition.clone())
        .unwrap_or_default();
    // Run the calls concurrently, because without a quorum each can block until it times out.
    let (consumers, sinks, replicas) = tokio::join!(
        admin.list_consumers(ListConsumersRequest {
            stream: only.stream,
            last_seen_only: false,
            allow_stale: scope.allow_stale,
        }),
        sink::calls::list(sinks),
        replicas.list_replicas(ListReplicasRequest { source: only.name }),
    );
    let failed = |status: tonic::Status| DiagnosticView::from(Failure::from(status));
    let sinks = sinks.map(|mut sinks| {
        sinks.retain(|it| scope.source.is_none_or(|source| it.source == source));
        sinks
    });
    let replicas = replicas.map(|it| it.into_inner().replicas.into_iter());
    Ok(Snapshot {
        cluster,
        sources,
        consumers: consumers.map(tonic::Response::into_inner).map_err(failed),
        sinks: sinks.map_err(DiagnosticView::from),
        replicas: replicas
            .map(|it| it.map(ReplicaView::from).collect())
            .map_err(failed),
    })
}
