//! The `pgcapture.peer.v1.PeerRanges` service: dump ranges across nodes.
//!
//! On the leader, it exposes the dump controller to the sessions of all nodes. On every node, it
//! reads ranges for sessions on other nodes.
//!
//! A node joins the leader and keeps the `Join` stream open. When that stream ends, the node's
//! unfinished ranges are requeued as if its consumers had disconnected.
//!
//! Row streams respect the caller's credit and do not copy data. A range is read for any caller
//! with a ticket of this cluster. The leader checks that the ticket is still valid when the range
//! is finished.

mod controller;
mod members;
mod open;
mod reading;

use std::{pin::Pin, sync::Arc};

use futures_util::{Stream, StreamExt as _, stream};
use pgcapture_actors::dump::DumpError;
use pgcapture_cluster::peer_ranges::wire;
use pgcapture_proto::peer::v1::{
    FinishRange, GiveUpRange, JoinRanges, OpenRangeAnswer, OpenRangeRequest, PullRange,
    PulledRange, RangeEnded, RangesChanged, ReadRange, open_range_answer,
    peer_ranges_server::PeerRanges,
};
use tonic::{Request, Response, Status, Streaming};

pub use self::{controller::Controller, open::RangesServer};
use self::{
    members::{Joined, Members},
    reading::{RangeItem, Reading},
};

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.peer.v1.PeerRanges";

/// The service behind [`RangesServer`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PeerRangesService {
    controller: Arc<Controller>,
    members: Arc<Members>,
}

impl PeerRangesService {
    #[must_use]
    pub fn new(controller: Controller) -> Self {
        let controller = Arc::new(controller);
        let members = Arc::new(Members::new(Arc::clone(&controller)));
        Self {
            controller,
            members,
        }
    }
}

fn response(kind: open_range_answer::Kind) -> Result<OpenRangeAnswer, Status> {
    Ok(OpenRangeAnswer { kind: Some(kind) })
}

fn ended(result: Result<(), DumpError>) -> Response<RangeEnded> {
    let failure = result.err().map(|error| wire::failure(&error));
    Response::new(RangeEnded { failure })
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl PeerRanges for PeerRangesService {
    type JoinStream = ResponseStream<RangesChanged>;
    type OpenStream = ResponseStream<OpenRangeAnswer>;

    async fn join(
        &self,
        request: Request<JoinRanges>,
    ) -> Result<Response<Self::JoinStream>, Status> {
        let JoinRanges { cluster, node } = request.into_inner();
        let joined = self.members.join(&cluster, node)?;
        let changes = stream::unfold(joined, Joined::next).map(Ok);
        Ok(Response::new(Box::pin(changes)))
    }

    async fn pull(&self, request: Request<PullRange>) -> Result<Response<PulledRange>, Status> {
        let pulled = self.members.pull(request.into_inner()).await;
        Ok(Response::new(match pulled {
            Ok(ticket) => PulledRange {
                ticket: ticket.as_ref().map(wire::ticket),
                failure: None,
            },
            Err(error) => PulledRange {
                ticket: None,
                failure: Some(wire::failure(&error)),
            },
        }))
    }

    /// Generated-code equivalent of the custom implementation in [`RangesServer`], using the
    /// previous version's encoding. A test compares the two.
    async fn open(
        &self,
        request: Request<Streaming<OpenRangeRequest>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let reading = match Reading::open(&self.controller, request.into_inner()).await {
            Ok(reading) => reading,
            Err(error) => {
                let failure = open_range_answer::Kind::Failure(wire::failure(&error));
                return Ok(Response::new(Box::pin(stream::iter([response(failure)]))));
            }
        };
        let first = response(open_range_answer::Kind::OpenedAt(reading.at().0));
        let rows = stream::unfold(Some(reading), |reading| async move {
            let mut reading = reading?;
            match reading.next().await? {
                RangeItem::Rows(batch) => {
                    let rows = open_range_answer::Kind::Rows(wire::rows(batch));
                    Some((response(rows), Some(reading)))
                }
                RangeItem::Last(kind) => Some((response(kind), None)),
            }
        });
        Ok(Response::new(Box::pin(stream::iter([first]).chain(rows))))
    }

    async fn was_read(&self, request: Request<ReadRange>) -> Result<Response<RangeEnded>, Status> {
        Ok(ended(self.members.was_read(request.get_ref()).await))
    }

    async fn finish(&self, request: Request<FinishRange>) -> Result<Response<RangeEnded>, Status> {
        let (members, request) = (Arc::clone(&self.members), request.into_inner());
        // Run to completion even if the caller disconnects, because the range's rows are acknowledged.
        let finished = self
            .controller
            .operations
            .spawn(async move { members.finish(request).await });
        let lost = |error: tokio::task::JoinError| Status::internal(error.to_string());
        Ok(ended(finished.await.map_err(lost)?))
    }

    async fn give_up(&self, request: Request<GiveUpRange>) -> Result<Response<RangeEnded>, Status> {
        let (members, request) = (Arc::clone(&self.members), request.into_inner());
        let given_up = self
            .controller
            .operations
            .spawn(async move { members.give_up(request).await });
        let lost = |error: tokio::task::JoinError| Status::internal(error.to_string());
        Ok(ended(given_up.await.map_err(lost)?))
    }
}
