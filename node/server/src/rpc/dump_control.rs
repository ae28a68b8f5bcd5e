//! The `pgcapture.DBLogController` service: dumps for existing gateways and schedulers.
//!
//! A scheduler submits page ranges. An external gateway pulls them one at a time, reads each from
//! its own agent, and reports whether it succeeded. These clients share the dump controller with
//! this node's own sessions, and each range goes to the first gateway that requests one.
//!
//! `pgcapture controller` also accepts uris that name no stream of the node, and relays their
//! ranges from memory.

mod relay;

use std::{pin::Pin, sync::Arc, time::Duration};

use futures_util::Stream;
use pgcapture_actors::{
    consensus::Consensus,
    cursors::SubscriptionId,
    dump::{
        Delivered, DumpControllerHandle, DumpError, GiveUpReason, RangeSource, RangeTicket,
        ScheduledRange,
    },
};
use pgcapture_cluster::resolver::{subscription_of, uri_of};
use pgcapture_engine::{
    cluster::{DumpTable, State},
    codes,
    dump::{
        Extent, PageRange, TableName, cut,
        relay::{Outcome, RelayAction},
    },
};
use pgcapture_proto::{
    pgcapture::{
        DumpInfoRequest, DumpInfoResponse, ScheduleRequest, ScheduleResponse,
        SetScheduleCoolDownRequest, SetScheduleCoolDownResponse, StopScheduleRequest,
        StopScheduleResponse, db_log_controller_server::DbLogController,
    },
    status::status,
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Request, Response, Status, Streaming};

pub use self::relay::RelayHandle;
use super::{
    IntoStatus as _,
    auth::{allowed_streams, roles::Streams},
    dumps::reject,
    router::UriRouter,
    run_operation,
};
use crate::sinks::check_not_reserved;

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.DBLogController";

/// How long a pull waits for an unknown stream to appear. Go gateways accept any uri, and retry a
/// rejected pull immediately and forever.
const UNKNOWN_URI_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum delay before a pull is rejected, because Go gateways retry immediately.
const REJECT_DELAY: Duration = Duration::from_millis(250);

/// The `DBLogController` gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DumpControlService {
    pub consensus: Arc<dyn Consensus>,
    /// The dump controller, which accepts schedules.
    pub dumps: DumpControllerHandle,
    /// Supplies the ranges for pulls.
    pub ranges: Arc<dyn RangeSource>,
    /// Operations and pulls in progress. Shutdown waits for them.
    pub operations: TaskTracker,
    /// Ends the pulls when the node stops.
    pub stop: CancellationToken,
    /// Maps the uris of clients to subscriptions.
    pub uris: Arc<UriRouter>,
    /// Accepts schedules for unknown uris. If `None`, they are rejected.
    pub relay: Option<RelayHandle>,
}

impl DumpControlService {
    fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    /// Returns the relay, if there is one, for a `uri` that the resolver has returned and that names no known stream.
    fn relay_for(&self, uri: &str) -> Option<&RelayHandle> {
        let relay = self.relay.as_ref();
        relay.filter(|_| !uri.is_empty() && self.known_subscription(uri).is_err())
    }

    /// Returns the subscription of `uri`, or an error if its stream does not exist.
    fn known_subscription(&self, uri: &str) -> Result<SubscriptionId, DumpError> {
        let (subscription, state) = (subscription_of(uri), self.state());
        if state.source_of_stream(&subscription.stream).is_some() {
            return Ok(subscription);
        }
        let known = state.known_streams();
        let what = format!("unknown uri \"{uri}\"; known streams: {known}");
        Err(reject(&codes::dump::UNKNOWN_URI, what))
    }
}

fn scheduled(info: DumpInfoResponse) -> Result<ScheduledRange, DumpError> {
    let pages = PageRange {
        first: info.page_begin,
        last: info.page_end,
    };
    let table = TableName {
        schema: info.schema,
        table: info.table,
    };
    if table.schema.is_empty() || table.table.is_empty() {
        let what = format!("\"{table}\" is not a valid table name; specify both schema and table");
        return Err(reject(&codes::dump::BAD_REQUEST, what));
    }
    if pages.first > pages.last {
        let what = format!(
            "page range {}-{} of {table} is reversed",
            pages.first, pages.last
        );
        return Err(reject(&codes::dump::PAGES_BACKWARDS, what));
    }
    Ok(ScheduledRange { table, pages })
}

#[tonic::async_trait]
impl DbLogController for DumpControlService {
    type PullDumpInfoStream = Pin<Box<dyn Stream<Item = Result<DumpInfoResponse, Status>> + Send>>;

    /// Streams the ranges of one uri, one at a time.
    ///
    /// The first request names the uri. Each later request completes the previous range: an empty
    /// reason means success, and any other reason requeues the range after a delay. If the stream
    /// ends, its range is requeued.
    ///
    /// An open-ended range is sent with a last page well past the end of the table, rather than the
    /// maximum value. Existing gateways use signed page numbers, and some request every page.
    ///
    /// This protocol cannot express a dump's final sweep over moved rows, so the sweep is skipped.
    /// Consumers of these gateways receive such rows as changes. The protocol does not report row
    /// counts either, so these rows are not counted.
    async fn pull_dump_info(
        &self,
        request: Request<Streaming<DumpInfoRequest>>,
    ) -> Result<Response<Self::PullDumpInfoStream>, Status> {
        let (responses, stream) = mpsc::channel(1);
        let pull = Pull {
            service: self.clone(),
            streams: allowed_streams(&request),
            requests: request.into_inner(),
            responses,
        };
        self.operations.spawn(pull.run());
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    /// Starts a dump whose ranges are handed out exactly as given. An empty schedule is a no-op.
    async fn schedule(
        &self,
        request: Request<ScheduleRequest>,
    ) -> Result<Response<ScheduleResponse>, Status> {
        let streams = allowed_streams(&request);
        let ScheduleRequest { uri, dumps: infos } = request.into_inner();
        let uri = self.uris.resolve(&uri, &streams).await?;
        let ranges = infos.into_iter().map(scheduled);
        let ranges: Vec<_> = ranges
            .collect::<Result<_, _>>()
            .map_err(DumpError::into_status)?;
        if let Some(relay) = self.relay_for(&uri) {
            let scheduled = relay.schedule(&uri, ranges);
            scheduled.map_err(DumpError::into_status)?;
            return Ok(Response::new(ScheduleResponse {}));
        }
        let subscription = self
            .known_subscription(&uri)
            .map_err(DumpError::into_status)?;
        check_not_reserved(&self.state(), &subscription)?;
        let (uri, count) = (uri_of(&subscription), ranges.len());
        if count > 0 {
            let (dumps, to) = (self.dumps.clone(), uri.clone());
            let scheduled = async move { dumps.schedule(&to, &subscription, &ranges).await };
            let id = run_operation(&self.operations, scheduled).await?;
            tracing::info!(consumer = uri, dump = %id, ranges = count, "accepted a dump schedule");
        }
        Ok(Response::new(ScheduleResponse {}))
    }

    /// Stops handing out ranges for a uri. Ranges in progress run to completion. A no-op for a uri
    /// that is unknown or has no work.
    async fn stop_schedule(
        &self,
        request: Request<StopScheduleRequest>,
    ) -> Result<Response<StopScheduleResponse>, Status> {
        let streams = allowed_streams(&request);
        let uri = self.uris.resolve(&request.get_ref().uri, &streams).await?;
        if let Some(relay) = &self.relay {
            relay.stop(&uri);
        }
        let Ok(subscription) = self.known_subscription(&uri) else {
            return Ok(Response::new(StopScheduleResponse {}));
        };
        let (dumps, uri) = (self.dumps.clone(), uri_of(&subscription));
        let stopped = run_operation(
            &self.operations,
            async move { dumps.stop(&subscription).await },
        );
        let count = stopped.await?;
        tracing::info!(consumer = uri, dumps = count, "stopped a dump schedule");
        Ok(Response::new(StopScheduleResponse {}))
    }

    /// Sets the pause after each range for the running dumps of a uri. The setting ends with those
    /// dumps. A no-op for an unknown uri.
    async fn set_schedule_cool_down(
        &self,
        request: Request<SetScheduleCoolDownRequest>,
    ) -> Result<Response<SetScheduleCoolDownResponse>, Status> {
        let streams = allowed_streams(&request);
        let request = request.into_inner();
        let uri = self.uris.resolve(&request.uri, &streams).await?;
        let cool_down = Duration::try_from(request.duration.unwrap_or_default());
        let cool_down = cool_down.map_err(|_| {
            let what = "a cool-down cannot be negative".to_owned();
            reject(&codes::dump::BAD_REQUEST, what).into_status()
        })?;
        if let Some(relay) = &self.relay {
            relay.set_cool_down(&uri, cool_down);
        }
        let Ok(subscription) = self.known_subscription(&uri) else {
            return Ok(Response::new(SetScheduleCoolDownResponse {}));
        };
        let (dumps, uri) = (self.dumps.clone(), uri_of(&subscription));
        let set = async move { dumps.set_cool_down(&subscription, cool_down).await };
        run_operation(&self.operations, set).await?;
        tracing::info!(consumer = uri, ?cool_down, "set a dump cool-down");
        Ok(Response::new(SetScheduleCoolDownResponse {}))
    }
}

/// The `PullDumpInfo` stream of one external gateway.
struct Pull {
    service: DumpControlService,
    streams: Streams,
    requests: Streaming<DumpInfoRequest>,
    responses: mpsc::Sender<Result<DumpInfoResponse, Status>>,
}

/// Why a pull ends.
enum PullEnd {
    /// The client disconnected.
    Disconnected,
    /// The pull is rejected with this status.
    Rejected(Status),
}

impl From<DumpError> for PullEnd {
    fn from(error: DumpError) -> Self {
        Self::Rejected(error.into_status())
    }
}

impl Pull {
    async fn run(mut self) {
        let responses = self.responses.clone();
        if let Err(PullEnd::Rejected(status)) = self.serve().await {
            let disconnected = responses.closed();
            tokio::select! {
                () = disconnected => return,
                () = tokio::time::sleep(REJECT_DELAY) => {}
            }
            // Sending fails only if the client has disconnected.
            drop(responses.send(Err(status)).await);
        }
    }

    /// Serves ranges until the pull ends.
    async fn serve(&mut self) -> Result<(), PullEnd> {
        let first = self.request().await?;
        let uri = self.service.uris.resolve(&first.uri, &self.streams).await;
        let uri = uri.map_err(PullEnd::Rejected)?;
        self.serve_relayed(&uri).await?;
        let id = self.subscription(&uri).await?;
        tracing::info!(
            consumer = first.uri,
            "an external gateway is pulling dump ranges"
        );
        loop {
            let ticket = self.ticket(&id).await?;
            self.serve_range(ticket).await?;
        }
    }

    /// Hands out relayed ranges for as long as the uri names no stream.
    async fn serve_relayed(&mut self, uri: &str) -> Result<(), PullEnd> {
        let mut state = self.service.consensus.state();
        state.mark_unchanged();
        let mut ended_at: Option<Instant> = None;
        while let Some(relay) = self.service.relay_for(uri).cloned() {
            let mut changes = relay.changes();
            let pause = match relay.take(uri, ended_at.map(|at| at.elapsed())) {
                RelayAction::Range(range) => {
                    let response = self.serve_pages(&range.0, range.1).await;
                    let outcome = match &response {
                        Ok(reason) if reason.is_empty() => Outcome::Done,
                        Ok(reason) => {
                            tracing::warn!(uri, table = %range.0, pages = %range.1, reason, "a gateway requeued a dump range");
                            Outcome::Failed
                        }
                        Err(_) => Outcome::Disconnected,
                    };
                    relay.end(uri, range, outcome);
                    response?;
                    ended_at = Some(Instant::now());
                    continue;
                }
                RelayAction::Pause(pause) => pause,
                RelayAction::Idle => Duration::MAX,
            };
            tokio::select! {
                changed = changes.changed() => changed.map_err(|_| stopping())?,
                changed = state.changed() => changed.map_err(|_| stopping())?,
                end = self.wait_for_end() => return Err(end),
                () = tokio::time::sleep(pause) => {}
            }
        }
        Ok(())
    }

    /// Returns the subscription of `uri`, waiting for its stream if it does not exist yet.
    async fn subscription(&mut self, uri: &str) -> Result<SubscriptionId, PullEnd> {
        let mut state = self.service.consensus.state();
        let deadline = Instant::now() + UNKNOWN_URI_TIMEOUT;
        let mut is_reported = false;
        loop {
            state.mark_unchanged();
            let rejected = match self.service.known_subscription(uri) {
                Ok(id) => return Ok(id),
                Err(rejected) => rejected,
            };
            if !std::mem::replace(&mut is_reported, true) {
                tracing::warn!(error = %rejected.message, "an external gateway is waiting for a stream that does \
                     not exist");
            }
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return Err(stopping()) },
                end = self.wait_for_end() => return Err(end),
                () = tokio::time::sleep_until(deadline) => return Err(rejected.into()),
            }
        }
    }

    /// Waits for the next request.
    async fn request(&mut self) -> Result<DumpInfoRequest, PullEnd> {
        tokio::select! {
            request = self.requests.message() => match request {
                Ok(Some(request)) => Ok(request),
                Ok(None) | Err(_) => Err(PullEnd::Disconnected),
            },
            () = self.service.stop.cancelled() => Err(stopping()),
        }
    }

    /// Waits for a range that is due.
    async fn ticket(&mut self, id: &SubscriptionId) -> Result<RangeTicket, PullEnd> {
        let ranges = Arc::clone(&self.service.ranges);
        let mut changes = ranges.changes();
        loop {
            changes.mark_unchanged();
            // Check before every range, because a sink may have reserved the subscription since the pull began.
            let unreserved = check_not_reserved(&self.service.state(), id);
            unreserved.map_err(|error| PullEnd::Rejected(error.into()))?;
            // An external gateway has no node name.
            if let Some(ticket) = ranges.pull_for(id, "").await? {
                return Ok(ticket);
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return Err(stopping()) },
                end = self.wait_for_end() => return Err(end),
            }
        }
    }

    /// Waits for the pull to end while no range is outstanding. A request in this state is an
    /// error.
    async fn wait_for_end(&mut self) -> PullEnd {
        match self.request().await {
            Ok(_) => {
                let what = "received a request that completes the previous range, but no range is outstanding".to_owned();
                reject(&codes::dump::BAD_REQUEST, what).into()
            }
            Err(end) => end,
        }
    }

    /// Sends a range and waits for its result. The range is always either finished or requeued.
    async fn serve_range(&mut self, ticket: RangeTicket) -> Result<(), PullEnd> {
        let ranges = Arc::clone(&self.service.ranges);
        let response = match ticket.extent {
            Extent::Pages(pages) => {
                let pages = with_end(&ticket, pages, &self.service.state());
                self.serve_pages(&ticket.heap.name, pages).await
            }
            Extent::Sweep { .. } => Ok(String::new()),
        };
        match response {
            Ok(reason) if reason.is_empty() => {
                // If the completion cannot be recorded, the range is handed out again.
                ranges.finish(ticket, Delivered::default()).await?;
                Ok(())
            }
            Ok(reason) => {
                ranges.give_up(ticket, GiveUpReason::Requeued(reason)).await;
                Ok(())
            }
            Err(end) => {
                ranges.give_up(ticket, GiveUpReason::Disconnected).await;
                Err(end)
            }
        }
    }

    /// Sends a page range and returns the requeue reason, which is empty on success.
    async fn serve_pages(
        &mut self,
        table: &TableName,
        pages: PageRange,
    ) -> Result<String, PullEnd> {
        let info = DumpInfoResponse {
            schema: table.schema.clone(),
            table: table.table.clone(),
            page_begin: pages.first,
            page_end: pages.last,
        };
        let sent = self.responses.send(Ok(info)).await;
        sent.map_err(|_| PullEnd::Disconnected)?;
        Ok(self.request().await?.requeue_reason)
    }
}

fn stopping() -> PullEnd {
    let draining = &codes::gateway::DRAINING;
    PullEnd::Rejected(status(draining.code, draining.title, draining.next))
}

/// Gives an open-ended range a last page that external gateways can handle.
fn with_end(ticket: &RangeTicket, pages: PageRange, state: &State) -> PageRange {
    // If the dump was removed in the meantime, its range no longer matters.
    table_of(ticket, state).map_or(pages, |table| cut::with_end(table, pages))
}

fn table_of<'a>(ticket: &RangeTicket, state: &'a State) -> Option<&'a DumpTable> {
    let tables = &state.dumps.get(&ticket.dump)?.tables;
    let mut tables = tables.iter().map(AsRef::as_ref);
    tables.find(|table| table.heap == ticket.heap)
}
