//! The endpoints of the JSON API. Each makes the same calls as its command.

use jiff::Timestamp;
use pgcapture_api::{
    cluster::{ClusterView, EventView},
    consumer::ConsumerView,
    doctor::ReportView,
    dump::DumpView,
    health::HealthView,
    lag::{self, LagView},
    overview::OverviewView,
    replica::ReplicaView,
    sink::SinkView,
    slot::SlotView,
    snapshot::Snapshot,
    source::SourceView,
    stream::StreamView,
    upgrade::UpgradeView,
};
use pgcapture_proto::admin::v1::{
    GetClusterRequest, GetConsumerRequest, GetDumpRequest, GetReplicaRequest, GetSinkRequest,
    GetSourceRequest, GetStreamRequest, ListConsumersRequest, ListDumpsRequest, ListEventsRequest,
    ListReplicasRequest, ListSinksRequest, ListSourcesRequest, ListStreamsRequest, UpgradeRequest,
};

use super::endpoint::Endpoint;
use crate::{error::Error, grpc::views, visit::Visit};

const DEFAULT_EVENTS: u32 = 50;

pub(super) fn all() -> Vec<Endpoint> {
    const STREAM: &[(&str, &str)] = &[("stream", "Only those of this stream")];
    vec![
        Endpoint::new("/overview", "", overview),
        Endpoint::new("/lag", "lag", lags),
        Endpoint::new("/lag/{uri}", "lag NAME", lag),
        Endpoint::new("/cluster", "cluster status", cluster),
        Endpoint::new("/health", "cluster health", health),
        Endpoint::new("/events", "cluster events", events).with(&[(
            "limit",
            "The number of newest events (default 50), or 0 for all",
        )]),
        Endpoint::new("/sources", "source ls", sources),
        Endpoint::new("/sources/{name}", "source show NAME", source),
        Endpoint::new("/slots", "slot ls", slots),
        Endpoint::new("/streams", "stream ls", streams),
        Endpoint::new("/streams/{name}", "stream show NAME", stream),
        Endpoint::new("/consumers", "consumer ls", consumers).with(STREAM),
        Endpoint::new("/consumers/{uri}", "consumer show URI", consumer),
        Endpoint::new("/dumps", "dump ls", dumps).with(STREAM),
        Endpoint::new("/dumps/{id}", "dump show ID", dump),
        Endpoint::new("/replicas", "replica ls", replicas),
        Endpoint::new("/replicas/{name}", "replica show NAME", replica),
        Endpoint::new("/sinks", "sink ls", sinks),
        Endpoint::new("/sinks/{name}", "sink show NAME", sink),
        Endpoint::new("/upgrades/{source}", "upgrade status SOURCE", upgrade),
        Endpoint::new("/doctor", "doctor", doctor).with(&[("source", "Check only this source")]),
    ]
}

async fn overview(visit: Visit, _: String) -> Result<OverviewView, Error> {
    let snapshot = Snapshot::from(visit.access.api.lists(true).await?);
    let now = Timestamp::now();
    Ok(OverviewView::new(
        &snapshot,
        &lag::explain(&snapshot, now),
        now,
    ))
}

async fn lags(visit: Visit, _: String) -> Result<Vec<LagView>, Error> {
    let snapshot = Snapshot::from(visit.access.api.lists(true).await?);
    match snapshot.first_error() {
        Some(error) => Err(error.clone().into()),
        None => Ok(lag::explain(&snapshot, Timestamp::now())),
    }
}

async fn lag(visit: Visit, name: String) -> Result<LagView, Error> {
    let all = lags(visit, String::new()).await?;
    Ok(lag::find(&all, &name)?.clone())
}

async fn cluster(visit: Visit, _: String) -> Result<ClusterView, Error> {
    Ok(visit
        .access
        .api
        .cluster()
        .get_cluster(GetClusterRequest {})
        .await?
        .into_inner()
        .into())
}

async fn health(visit: Visit, _: String) -> Result<HealthView, Error> {
    Ok(Snapshot::from(visit.access.api.lists(false).await?).health())
}

async fn events(visit: Visit, _: String) -> Result<Vec<EventView>, Error> {
    let limit = match visit.params.get("limit") {
        "" => DEFAULT_EVENTS,
        text => text
            .parse()
            .map_err(|_| Error::bad_request("limit is not a whole number"))?,
    };
    Ok(views(
        visit
            .access
            .api
            .cluster()
            .list_events(ListEventsRequest { limit })
            .await?
            .into_inner()
            .events,
    ))
}

async fn sources(visit: Visit, _: String) -> Result<Vec<SourceView>, Error> {
    Ok(views(
        visit
            .access
            .api
            .admin()
            .list_sources(ListSourcesRequest {})
            .await?
            .into_inner()
            .sources,
    ))
}

async fn source(visit: Visit, name: String) -> Result<SourceView, Error> {
    let request = GetSourceRequest {
        name,
        refresh_server_end: false,
    };
    Ok(visit
        .access
        .api
        .admin()
        .get_source(request)
        .await?
        .into_inner()
        .into())
}

async fn slots(visit: Visit, _: String) -> Result<Vec<SlotView>, Error> {
    Ok(views(
        visit
            .access
            .api
            .admin()
            .list_sources(ListSourcesRequest {})
            .await?
            .into_inner()
            .sources,
    ))
}

async fn streams(visit: Visit, _: String) -> Result<Vec<StreamView>, Error> {
    Ok(views(
        visit
            .access
            .api
            .admin()
            .list_streams(ListStreamsRequest {})
            .await?
            .into_inner()
            .streams,
    ))
}

async fn stream(visit: Visit, name: String) -> Result<StreamView, Error> {
    Ok(visit
        .access
        .api
        .admin()
        .get_stream(GetStreamRequest {
            name,
            omit_consumer_count: false,
        })
        .await?
        .into_inner()
        .into())
}

async fn consumers(visit: Visit, _: String) -> Result<Vec<ConsumerView>, Error> {
    let request = ListConsumersRequest {
        stream: visit.params.get("stream").to_owned(),
        ..ListConsumersRequest::default()
    };
    Ok(views(
        visit
            .access
            .api
            .admin()
            .list_consumers(request)
            .await?
            .into_inner()
            .consumers,
    ))
}

async fn consumer(visit: Visit, uri: String) -> Result<ConsumerView, Error> {
    Ok(visit
        .access
        .api
        .admin()
        .get_consumer(GetConsumerRequest { uri })
        .await?
        .into_inner()
        .into())
}

async fn dumps(visit: Visit, _: String) -> Result<Vec<DumpView>, Error> {
    let request = ListDumpsRequest {
        stream: visit.params.get("stream").to_owned(),
        ..ListDumpsRequest::default()
    };
    Ok(views(
        visit
            .access
            .api
            .dumps()
            .list_dumps(request)
            .await?
            .into_inner()
            .dumps,
    ))
}

async fn dump(visit: Visit, id: String) -> Result<DumpView, Error> {
    Ok(visit
        .access
        .api
        .dumps()
        .get_dump(GetDumpRequest { id })
        .await?
        .into_inner()
        .into())
}

async fn replicas(visit: Visit, _: String) -> Result<Vec<ReplicaView>, Error> {
    let request = ListReplicasRequest::default();
    Ok(views(
        visit
            .access
            .api
            .replicas()
            .list_replicas(request)
            .await?
            .into_inner()
            .replicas,
    ))
}

async fn replica(visit: Visit, name: String) -> Result<ReplicaView, Error> {
    Ok(visit
        .access
        .api
        .replicas()
        .get_replica(GetReplicaRequest { name })
        .await?
        .into_inner()
        .into())
}

async fn sinks(visit: Visit, _: String) -> Result<Vec<SinkView>, Error> {
    Ok(views(
        visit
            .access
            .api
            .sinks()
            .list_sinks(ListSinksRequest {})
            .await?
            .into_inner()
            .sinks,
    ))
}

async fn sink(visit: Visit, name: String) -> Result<SinkView, Error> {
    let response = visit
        .access
        .api
        .sinks()
        .get_sink(GetSinkRequest { name })
        .await?;
    let sink = response.into_inner().sink.map(SinkView::from);
    sink.ok_or_else(|| tonic::Status::internal("the node's response contains no sink").into())
}

async fn upgrade(visit: Visit, source: String) -> Result<UpgradeView, Error> {
    let request = UpgradeRequest {
        source,
        url: String::new(),
    };
    Ok(visit
        .access
        .api
        .upgrades()
        .get_upgrade(request)
        .await?
        .into_inner()
        .into())
}

async fn doctor(visit: Visit, _: String) -> Result<ReportView, Error> {
    crate::doctor::run(&visit, visit.params.get("source")).await
}
