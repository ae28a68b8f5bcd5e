//! Admin calls to the nodes started by `dev` and `bench`, over the same gRPC API that users call.

use std::time::Duration;

use pgcapture_cli::{
    Failure,
    show::{output, plain::plain},
};
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{
    AddReplicaRequest, AddSinkRequest, AddSourceRequest, RemoveSourceRequest, ReplicaDefinition,
    SourceDefinition, admin_client::AdminClient, check::Severity, replicas_client::ReplicasClient,
    sink_service_client::SinkServiceClient,
};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

/// Timeout of one call over loopback. A call that times out is retried.
const CALL_MAX: Duration = Duration::from_secs(10);

/// Retry delay. There is no notification when a leader has been elected.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Total time for retries, which is enough for a new cluster to elect a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

async fn connect(address: &str) -> Result<Channel, Failure> {
    let unreachable = |error: tonic::transport::Error| {
        let text = format!("cannot reach {address}: {error}");
        Failure::new(6, &codes::node::UNREACHABLE, text)
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(unreachable)?;
    let endpoint = endpoint.timeout(CALL_MAX).connect_timeout(CALL_MAX);
    endpoint.connect().await.map_err(unreachable)
}

/// Adds a source without DDL capture. An existing slot is taken over: its name is reserved for us,
/// so no other client reads a slot left by an earlier run.
pub(super) async fn add_source(address: &str, definition: SourceDefinition) -> Result<(), Failure> {
    add_source_with_ddl(address, definition, "off").await
}

/// Like `add_source`, with a value of `source add --ddl`.
pub(super) async fn add_source_with_ddl(
    address: &str,
    definition: SourceDefinition,
    ddl: &str,
) -> Result<(), Failure> {
    let client = AdminClient::new(connect(address).await?);
    let request = AddSourceRequest {
        definition: Some(definition),
        take_slot: true,
        ddl: ddl.to_owned(),
    };
    retry(async || client.clone().add_source(request.clone()).await.map(drop)).await
}

/// Drops a source with its slot and publication.
pub(super) async fn remove_source(address: &str, name: &str) -> Result<(), Failure> {
    let client = AdminClient::new(connect(address).await?);
    let request = RemoveSourceRequest {
        name: name.to_owned(),
        ..RemoveSourceRequest::default()
    };
    retry(async || {
        client
            .clone()
            .remove_source(request.clone())
            .await
            .map(drop)
    })
    .await
}

/// Adds a replica, from which dumps read.
pub(super) async fn add_replica(
    address: &str,
    definition: ReplicaDefinition,
) -> Result<(), Failure> {
    let client = ReplicasClient::new(connect(address).await?);
    let name = definition.name.clone();
    let request = AddReplicaRequest {
        definition: Some(definition),
        dry_run: false,
    };
    let add = async || client.clone().add_replica(request.clone()).await;
    let added = retry(add).await?.into_inner();
    let mut checks = added.checks.into_iter();
    let failed = checks.find(|check| check.severity() == Severity::Error);
    match failed.filter(|_| added.replica.is_none()) {
        None => Ok(()),
        Some(check) => Err(Failure {
            exit: 1,
            code: check.code,
            text: format!("replica {name}: {}", check.text),
            next: check.next,
        }),
    }
}

/// Adds a sink, and prints the warnings of its checks.
pub(super) async fn add_sink(address: &str, request: AddSinkRequest) -> Result<(), Failure> {
    let client = SinkServiceClient::new(connect(address).await?);
    let add = async || client.clone().add_sink(request.clone()).await;
    for check in retry(add).await?.into_inner().checks {
        let text = format!("sink {}: {}", request.name, plain(&check.text));
        match check.severity() {
            Severity::Ok | Severity::Note => {}
            Severity::Warning => output::stderr(&format!("! {text}\n")),
            Severity::Error => {
                return Err(Failure {
                    exit: 1,
                    code: check.code,
                    text,
                    next: check.next,
                });
            }
        }
    }
    Ok(())
}

/// Retries a call while the cluster is unavailable.
async fn retry<T>(mut order: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Failure> {
    let deadline = tokio::time::Instant::now() + RETRY_TIMEOUT;
    loop {
        let status = match order().await {
            Ok(done) => return Ok(done),
            Err(status) => status,
        };
        let is_over = tokio::time::Instant::now() >= deadline;
        if is_over || !matches!(status.code(), Code::Unavailable | Code::Cancelled) {
            return Err(Failure::from(status));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
