//! `pgcapture doctor` for a running cluster. A failed call becomes a finding, and the other calls
//! still run.

use std::time::Duration;

use futures_util::{StreamExt as _, future::join_all, stream};
use pgcapture_api::{
    cluster::ClusterView,
    consumer::ConsumerView,
    diagnostic::DiagnosticView,
    doctor::{
        FindingView,
        bundle::Bundle,
        gather::{self, CLUSTER, CallError},
    },
    dump::DumpView,
    snapshot::Snapshot,
    source::{SourceView, name_of},
    stream::StreamView,
};
use pgcapture_engine::{
    codes,
    doctor::{checks, finding::Finding},
};
use pgcapture_proto::admin::v1::{
    CheckNodeRequest, CheckNodeResponse, CheckSourceRequest, ListDumpsRequest, ListEventsRequest,
    ListSourcesResponse, ListStreamsRequest, doctor_service_client::DoctorServiceClient,
};
use serde::Serialize;
use tonic::{Code, Response, Status};

use crate::{
    Failure, Global,
    connect::{self, Authorised},
    snapshot::{self, Scope},
};

/// The number of sources that a node checks at once.
const SOURCES_AT_ONCE: usize = 4;

/// The exit code for an unreachable node. That failure is reported as a finding; any other failure to fetch
/// the cluster's status is returned as an error.
const UNREACHABLE: u8 = 6;

type Client = DoctorServiceClient<Authorised>;

pub(super) struct Request<'a> {
    /// `None` for all sources.
    pub(super) source: Option<&'a str>,
    pub(super) transaction_age: Duration,
    pub(super) checks_sources: bool,
}

pub(super) async fn check(
    global: &Global,
    request: &Request<'_>,
    mut bundle: Option<&mut Bundle>,
) -> Result<Vec<FindingView>, Failure> {
    let scope = Scope {
        source: request.source,
        allow_stale: false,
    };
    let snapshot = match snapshot::fetch(global, scope).await {
        Ok(snapshot) => snapshot,
        Err(failure) if failure.exit == UNREACHABLE => {
            if let Some(bundle) = bundle {
                bundle.add_missing(CLUSTER, &failure.code);
            }
            return Ok(without_node(&failure));
        }
        Err(failure) => return Err(failure),
    };
    let (client, for_bundle) = (connect::doctor(global).await?, bundle.is_some());
    let members = snapshot.cluster.members.iter();
    let nodes = join_all(members.map(|it| check_node(client.clone(), &it.name, for_bundle)));
    let (nodes, mut findings) = tokio::join!(
        nodes,
        check_sources(global, &client, request, &snapshot.sources)
    );
    for (member, node) in snapshot.cluster.members.iter().zip(&nodes) {
        match (bundle.as_deref_mut(), node) {
            (Some(bundle), Ok(node)) => bundle.add_node(node).map_err(unserializable)?,
            (Some(bundle), Err(status)) => {
                bundle.add_missing(&format!("node {}", member.name), status.message());
            }
            (None, _) => {}
        }
    }
    let nodes = nodes.into_iter().map(|it| it.map_err(call_error));
    findings.extend(gather::of_cluster(&snapshot, nodes.collect()));
    if let Some(bundle) = bundle {
        add_statuses(bundle, snapshot)?;
        add_history(global, bundle).await?;
    }
    Ok(findings)
}

fn call_error(status: Status) -> CallError {
    match status.code() == Code::Unimplemented {
        true => CallError::Unimplemented,
        false => CallError::Failed(Failure::from(status).into()),
    }
}

fn without_node(failure: &Failure) -> Vec<FindingView> {
    let error = Finding::error("the node does not serve requests")
        .code(codes::find(&failure.code).unwrap_or(&codes::node::UNREACHABLE))
        .detail(&failure.text)
        .next(format!(
            "{}; to check a database without a node, pass --url",
            failure.next
        ));
    let findings = checks::ALL
        .iter()
        .map(|check| match *check == checks::HEALTH {
            true => error.clone().of(*check),
            false => Finding::not_run("no node responds").of(*check),
        });
    findings.map(|it| FindingView::new(CLUSTER, it)).collect()
}

async fn check_node(
    mut client: Client,
    name: &str,
    for_bundle: bool,
) -> Result<CheckNodeResponse, Status> {
    let name = name.to_owned();
    let response = client
        .check_node(CheckNodeRequest { name, for_bundle })
        .await;
    response.map(Response::into_inner)
}

async fn check_sources(
    global: &Global,
    client: &Client,
    request: &Request<'_>,
    sources: &ListSourcesResponse,
) -> Vec<FindingView> {
    if !request.checks_sources {
        return Vec::new();
    }
    if sources.sources.is_empty() {
        return gather::without_sources();
    }
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let each = stream::iter(&sources.sources).map(async |source| {
        let call = CheckSourceRequest {
            name: name_of(source).to_owned(),
            // The rest of `--timeout` is for probing the source's owner and sending the findings.
            budget_millis: millis(global.timeout.0 / 3 * 2),
            transaction_age_millis: millis(request.transaction_age),
        };
        let response = client.clone().check_source(call).await;
        gather::of_source(
            source,
            response.map(Response::into_inner).map_err(call_error),
        )
    });
    each.buffered(SOURCES_AT_ONCE).concat().await
}

fn into_views<T, V: From<T>>(items: Vec<T>) -> Vec<V> {
    items.into_iter().map(V::from).collect()
}

fn add_statuses(bundle: &mut Bundle, snapshot: Snapshot) -> Result<(), Failure> {
    add(bundle, CLUSTER, Ok(ClusterView::from(snapshot.cluster)))?;
    let sources = into_views::<_, SourceView>(snapshot.sources.sources);
    add(bundle, "sources", Ok(sources))?;
    let consumers = snapshot
        .consumers
        .map(|it| into_views::<_, ConsumerView>(it.consumers));
    add(bundle, "consumers", consumers)?;
    add(bundle, "sinks", snapshot.sinks)?;
    add(bundle, "replicas", snapshot.replicas)
}

/// Adds the status of change logs and dumps, and the events, to the support bundle. No check needs them.
async fn add_history(global: &Global, bundle: &mut Bundle) -> Result<(), Failure> {
    let streams = async {
        let listed = connect::admin(global)
            .await?
            .list_streams(ListStreamsRequest {})
            .await?;
        Ok::<_, Failure>(into_views::<_, StreamView>(listed.into_inner().streams))
    };
    let dumps = async {
        let listed = connect::dumps(global)
            .await?
            .list_dumps(ListDumpsRequest::default())
            .await?;
        Ok::<_, Failure>(into_views::<_, DumpView>(listed.into_inner().dumps))
    };
    let events = async {
        let listed = connect::cluster(global)
            .await?
            .list_events(ListEventsRequest::default())
            .await?;
        Ok::<_, Failure>(listed.into_inner())
    };
    let (streams, dumps, events) = tokio::join!(streams, dumps, events);
    match events {
        Ok(listed) => {
            bundle.add_events(listed.events);
            for node in listed.unreachable {
                let part = format!("events of node {node}");
                bundle.add_missing(&part, codes::node::OWNER_UNREACHABLE.code);
            }
        }
        Err(failure) => bundle.add_missing("events", &failure.code),
    }
    add(bundle, "streams", streams.map_err(DiagnosticView::from))?;
    add(bundle, "dumps", dumps.map_err(DiagnosticView::from))
}

fn add(
    bundle: &mut Bundle,
    name: &'static str,
    view: Result<impl Serialize, DiagnosticView>,
) -> Result<(), Failure> {
    match view {
        Ok(view) => bundle.add_status(name, &view).map_err(unserializable)?,
        Err(failure) => bundle.add_missing(name, &failure.code),
    }
    Ok(())
}

fn unserializable(error: serde_json::Error) -> Failure {
    std::io::Error::from(error).into()
}
