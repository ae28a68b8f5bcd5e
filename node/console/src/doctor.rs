//! Runs the checks of `pgcapture doctor` on the cluster.

use std::time::Duration;

use futures_util::{
    StreamExt as _,
    future::{BoxFuture, join_all},
    stream,
};
use http::StatusCode;
use pgcapture_api::{
    doctor::{
        FindingView, ReportView,
        gather::{self, CallError},
    },
    snapshot::Snapshot,
    source::{name_of, stream_of},
};
use pgcapture_engine::{codes::node::CONFLICT, excerpt::excerpt};
use pgcapture_proto::admin::v1::{CheckNodeRequest, CheckSourceRequest, Source};
use tonic::{Code, Response, Status};

use crate::{error::Error, grpc::Api, visit::Visit};

/// Maximum number of sources checked in one run. More would take longer than a browser or a proxy waits.
pub(crate) const SOURCES_MAX: usize = 20;
const SOURCES_AT_ONCE: usize = 4;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks the nodes and `source`, or all sources if `source` is empty.
pub(crate) fn run<'a>(
    visit: &'a Visit,
    source: &'a str,
) -> BoxFuture<'a, Result<ReportView, Error>> {
    Box::pin(async move {
        let mut snapshot = Snapshot::from(visit.access.api.lists(false).await?);
        narrow(&mut snapshot, source)?;
        let _permit = visit.shared.doctor.try_acquire().map_err(|_| {
            let busy = Error::new(
                &CONFLICT,
                "this node is already running the checks",
                "try again in a moment",
            );
            busy.with_status(StatusCode::TOO_MANY_REQUESTS)
        })?;
        let api = visit.access.api.with_timeout(CALL_TIMEOUT);
        let nodes = snapshot.cluster.members.iter().map(|member| {
            let request = CheckNodeRequest {
                name: member.name.clone(),
                for_bundle: false,
            };
            let mut client = api.doctor();
            async move { outcome(client.check_node(request).await) }
        });
        let sources = stream::iter(snapshot.sources.sources.clone());
        let sources = sources.map(|source| check_source(api.clone(), source));
        let (nodes, mut findings) =
            tokio::join!(join_all(nodes), sources.buffered(SOURCES_AT_ONCE).concat());
        if snapshot.sources.sources.is_empty() {
            findings = gather::without_sources();
        }
        findings.extend(gather::of_cluster(&snapshot, nodes));
        Ok(ReportView::new(findings))
    })
}

/// Reduces `snapshot` to the source `name`. An empty name keeps all sources, but fails if there are too many.
fn narrow(snapshot: &mut Snapshot, name: &str) -> Result<(), Error> {
    let sources = &mut snapshot.sources.sources;
    if name.is_empty() && sources.len() > SOURCES_MAX {
        let mut error = Error::bad_request(format!(
            "the console checks at most {SOURCES_MAX} sources at once"
        ));
        "select one source, or run `pgcapture doctor`".clone_into(&mut error.diagnostic.next);
        return Err(error);
    }
    if name.is_empty() {
        return Ok(());
    }
    sources.retain(|it| name_of(it) == name);
    let Some(stream) = sources.first().map(stream_of) else {
        return Err(Error::not_found(format!(
            "there is no source \"{}\"",
            excerpt(name)
        )));
    };
    snapshot
        .consumers
        .iter_mut()
        .for_each(|all| all.consumers.retain(|it| it.stream == stream));
    snapshot
        .sinks
        .iter_mut()
        .for_each(|all| all.retain(|it| it.source == name));
    snapshot
        .replicas
        .iter_mut()
        .for_each(|all| all.retain(|it| it.source == name));
    Ok(())
}

async fn check_source(api: Api, source: Source) -> Vec<FindingView> {
    let request = CheckSourceRequest {
        name: name_of(&source).to_owned(),
        ..CheckSourceRequest::default()
    };
    gather::of_source(&source, outcome(api.doctor().check_source(request).await))
}

fn outcome<T>(response: Result<Response<T>, Status>) -> Result<T, CallError> {
    response.map(Response::into_inner).map_err(|status| {
        match status.code() == Code::Unimplemented {
            true => CallError::Unimplemented,
            false => CallError::Failed(Error::from(status).into_diagnostic()),
        }
    })
}
