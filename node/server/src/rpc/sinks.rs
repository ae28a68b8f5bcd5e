//! The `pgcapture.admin.v1.SinkService` service. Any node accepts a call, and forwards it to the
//! owner of the sink's source.
//!
//! If the owner does not respond, this node lists, pauses, resumes and removes the sink itself. The
//! other commands need the owner's allowlists and its connection to the source, and fail.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use pgcapture_actors::supervise::{TaskKind, spawn};
use pgcapture_config::check::Check;
use pgcapture_engine::{apply::verify::VerifyProgress, codes};
use pgcapture_proto::admin::v1::{
    AddSinkRequest, AddSinkResponse, ChangeSinkRequest, ChangeSinkResponse, GetSinkRequest,
    GetSinkResponse, ListSinksRequest, ListSinksResponse, PauseSinkRequest, PauseSinkResponse,
    RemoveSinkRequest, RemoveSinkResponse, ResumeSinkRequest, ResumeSinkResponse,
    ResyncSinkRequest, ResyncSinkResponse, Sink, VerifySinkRequest, VerifySinkResponse,
    sink_service_client::SinkServiceClient, sink_service_server::SinkService,
};
use prost::Message;
use tokio::{sync::watch, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Request, Response, Status};

use super::{
    admin::response,
    auth::redactor,
    coded,
    forward::{Forward, Part, Target, is_forwarded, is_unreachable, part},
    run_operation,
    verification::{self, REPORT_BYTES_MAX},
};
use crate::sinks::{Sinks, StoredSink};

/// Service name for health checks and reflection.
pub(crate) const SERVICE_NAME: &str = "pgcapture.admin.v1.SinkService";

/// Time to wait for another node's commit to reach this node, which normally takes milliseconds.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

type VerifyStream = BoxStream<'static, Result<VerifySinkResponse, Status>>;

/// The sinks gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct SinksService {
    pub(crate) sinks: Arc<Sinks>,
    pub(crate) forward: Forward,
    /// Ends verifications at shutdown.
    pub(crate) stop: CancellationToken,
    /// Operations in progress. Shutdown waits for them.
    pub(crate) operations: TaskTracker,
}

impl SinksService {
    /// Returns the node that runs a sink, or `None` if this node should handle the request.
    fn owner<T>(&self, request: &Request<T>, name: &str) -> Option<Target> {
        let stored = StoredSink::find(&self.forward.state(), name)?;
        self.forward.owner(request, &stored.source.name)
    }

    /// Forwards a command that only the owner can run.
    async fn send<T: Message, R: Message + Default>(
        &self,
        owner: &Target,
        method: &str,
        request: &Request<T>,
    ) -> Result<Response<R>, Status> {
        let response = self.forward.send(owner, method, request).await;
        response.map_err(|status| {
            if !is_unreachable(&status) {
                return status;
            }
            let what = format!(
                "node {}, which owns the source, is not responding or has a release without sinks",
                owner.name
            );
            coded(&codes::sink::NOT_RUNNING, what)
        })
    }

    /// Waits until this node's cluster state shows that a sink exists or not, because the client's
    /// next request may depend on it.
    async fn wait_until_visible(&self, name: &str, exists: bool) {
        let mut state = self.forward.consensus.state();
        let propagated = state.wait_for(|state| StoredSink::find(state, name).is_some() == exists);
        if timeout(PROPAGATION_TIMEOUT, propagated).await.is_err() {
            tracing::debug!(
                sink = name,
                "a command is not in this node's cluster state yet"
            );
        }
    }

    /// Runs a verification on this node. Dropping the stream cancels the verification, which still removes its
    /// snapshots from the target.
    fn verify(&self, request: VerifySinkRequest) -> VerifyStream {
        let (progress_tx, progress) = watch::channel(VerifyProgress::default());
        let (sinks, operations) = (Arc::clone(&self.sinks), self.operations.clone());
        let cancel = self.stop.child_token();
        let task = spawn(TaskKind::Sinks, "verify", async move {
            let _cancel_on_drop = cancel.clone().drop_guard();
            let verified =
                async move { Box::pin(sinks.verify(request, progress_tx, cancel)).await };
            run_operation(&operations, verified).await
        });
        let responses = verification::responses(task, progress).map_ok(|it| VerifySinkResponse {
            step: it.doing,
            bytes: it.bytes,
            bytes_done: it.bytes_done,
            report: it.report,
        });
        responses.boxed()
    }

    /// Returns the sink's description after a command, or `None` after a dry run or a failed check.
    async fn sink_after(
        &self,
        name: &str,
        checks: &[Check],
        dry_run: bool,
    ) -> Result<Option<Sink>, Status> {
        if dry_run || checks.iter().any(Check::is_error) {
            return Ok(None);
        }
        Ok(Some(self.sinks.get(name).await?))
    }
}

/// Replaces this node's description of each sink with that of the node that runs it.
fn merge(sinks: &mut [Sink], parts: Vec<Part<ListSinksResponse>>) {
    for (node, part) in parts {
        let reported = match part {
            Ok(list) => list.sinks,
            Err(status) => {
                tracing::debug!(node, %status, "cannot get the status of the sinks from the node");
                continue;
            }
        };
        for reported in reported {
            let is_same = |it: &&mut Sink| it.name == reported.name && it.node == node;
            if let Some(sink) = sinks.iter_mut().find(is_same) {
                *sink = reported;
            }
        }
    }
}

#[tonic::async_trait]
impl SinkService for SinksService {
    async fn add_sink(
        &self,
        request: Request<AddSinkRequest>,
    ) -> Result<Response<AddSinkResponse>, Status> {
        let (name, dry_run) = (request.get_ref().name.clone(), request.get_ref().dry_run);
        if let Some(owner) = self.forward.owner(&request, &request.get_ref().source) {
            let added: Response<AddSinkResponse> =
                self.send(&owner, "SinkService/AddSink", &request).await?;
            if added.get_ref().sink.is_some() {
                self.wait_until_visible(&name, true).await;
            }
            return Ok(added);
        }
        let sinks = Arc::clone(&self.sinks);
        let added = async move { Box::pin(sinks.add(request.into_inner())).await };
        let checks = run_operation(&self.operations, added).await?;
        Ok(Response::new(AddSinkResponse {
            sink: self.sink_after(&name, &checks, dry_run).await?,
            checks: checks.into_iter().map(response::check).collect(),
        }))
    }

    async fn list_sinks(
        &self,
        request: Request<ListSinksRequest>,
    ) -> Result<Response<ListSinksResponse>, Status> {
        let state = self.forward.state();
        let remote = StoredSink::all(&state).filter(|_| !is_forwarded(&request));
        let sources: Vec<_> = remote.map(|it| it.source.name).collect();
        let owners = self.forward.owners_in(&state, sources.iter());
        let parts = self
            .forward
            .send_all(&owners, "SinkService/ListSinks", ListSinksRequest {});
        let (mut sinks, parts) = tokio::join!(self.sinks.list(), parts);
        merge(&mut sinks, parts);
        redactor(&request)(&mut sinks);
        Ok(Response::new(ListSinksResponse { sinks }))
    }

    async fn get_sink(
        &self,
        request: Request<GetSinkRequest>,
    ) -> Result<Response<GetSinkResponse>, Status> {
        let name = &request.get_ref().name;
        let (owner, brief) = (self.owner(&request, name), part(request.get_ref().clone()));
        let mut response = match self
            .forward
            .try_send(owner, "SinkService/GetSink", &brief)
            .await
        {
            Some(response) => response?.into_inner(),
            None => GetSinkResponse {
                sink: Some(self.sinks.get(name).await?),
            },
        };
        redactor(&request)(&mut response.sink);
        Ok(Response::new(response))
    }

    async fn change_sink(
        &self,
        request: Request<ChangeSinkRequest>,
    ) -> Result<Response<ChangeSinkResponse>, Status> {
        let (name, dry_run) = (request.get_ref().name.clone(), request.get_ref().dry_run);
        if let Some(owner) = self.owner(&request, &name) {
            return self.send(&owner, "SinkService/ChangeSink", &request).await;
        }
        let sinks = Arc::clone(&self.sinks);
        let changed = async move { Box::pin(sinks.change(request.into_inner())).await };
        let checks = run_operation(&self.operations, changed).await?;
        Ok(Response::new(ChangeSinkResponse {
            sink: self.sink_after(&name, &checks, dry_run).await?,
            checks: checks.into_iter().map(response::check).collect(),
        }))
    }

    async fn pause_sink(
        &self,
        request: Request<PauseSinkRequest>,
    ) -> Result<Response<PauseSinkResponse>, Status> {
        let name = request.get_ref().name.clone();
        let owner = self.owner(&request, &name);
        if let Some(response) = self
            .forward
            .try_send(owner, "SinkService/PauseSink", &request)
            .await
        {
            return response;
        }
        let sinks = Arc::clone(&self.sinks);
        let paused = async move { sinks.pause(&request.get_ref().name).await };
        run_operation(&self.operations, paused).await?;
        let sink = Some(self.sinks.get(&name).await?);
        Ok(Response::new(PauseSinkResponse { sink }))
    }

    async fn resume_sink(
        &self,
        request: Request<ResumeSinkRequest>,
    ) -> Result<Response<ResumeSinkResponse>, Status> {
        let name = request.get_ref().name.clone();
        let owner = self.owner(&request, &name);
        if let Some(response) = self
            .forward
            .try_send(owner, "SinkService/ResumeSink", &request)
            .await
        {
            return response;
        }
        let sinks = Arc::clone(&self.sinks);
        let resumed = async move { sinks.resume(&request.get_ref().name).await };
        run_operation(&self.operations, resumed).await?;
        let sink = Some(self.sinks.get(&name).await?);
        Ok(Response::new(ResumeSinkResponse { sink }))
    }

    async fn resync_sink(
        &self,
        request: Request<ResyncSinkRequest>,
    ) -> Result<Response<ResyncSinkResponse>, Status> {
        let name = request.get_ref().name.clone();
        if let Some(owner) = self.owner(&request, &name) {
            return self.send(&owner, "SinkService/ResyncSink", &request).await;
        }
        let sinks = Arc::clone(&self.sinks);
        let requested = async move { Box::pin(sinks.resync(request.into_inner())).await };
        run_operation(&self.operations, requested).await?;
        let sink = Some(self.sinks.get(&name).await?);
        Ok(Response::new(ResyncSinkResponse { sink }))
    }

    type VerifySinkStream = VerifyStream;

    async fn verify_sink(
        &self,
        request: Request<VerifySinkRequest>,
    ) -> Result<Response<VerifyStream>, Status> {
        let responses = match self.owner(&request, &request.get_ref().name) {
            Some(owner) => {
                let call = |channel, request| async {
                    let client = SinkServiceClient::new(channel);
                    let mut client = client.max_decoding_message_size(REPORT_BYTES_MAX);
                    client.verify_sink(request).await
                };
                self.forward
                    .call(&owner, request, call)
                    .await?
                    .into_inner()
                    .boxed()
            }
            None => self.verify(request.into_inner()),
        };
        let until = self.stop.clone().cancelled_owned();
        Ok(Response::new(responses.take_until(until).boxed()))
    }

    async fn remove_sink(
        &self,
        request: Request<RemoveSinkRequest>,
    ) -> Result<Response<RemoveSinkResponse>, Status> {
        let name = request.get_ref().name.clone();
        let owner = self.owner(&request, &name);
        if let Some(response) = self
            .forward
            .try_send(owner, "SinkService/RemoveSink", &request)
            .await
        {
            let response = response?;
            self.wait_until_visible(&name, false).await;
            return Ok(response);
        }
        let sinks = Arc::clone(&self.sinks);
        run_operation(&self.operations, async move { sinks.remove(&name).await }).await?;
        Ok(Response::new(RemoveSinkResponse {}))
    }
}
