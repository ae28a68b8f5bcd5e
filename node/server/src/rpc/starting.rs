//! Fallback service for client calls during startup. It reports that the node is starting and what
//! it is waiting for.
//!
//! gRPC returns `UNIMPLEMENTED` for a service that is not registered, and clients treat that as
//! permanent. A node that is still joining its cluster returns `UNAVAILABLE` instead, so consumers
//! and commands retry or use another node.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    task::{Context, Poll},
};

use pgcapture_cluster::raft::PeerEndpoint;
use pgcapture_engine::codes;
use pgcapture_proto::status::status;
use tonic::{body::Body, service::Routes};
use tower::{Service, ServiceExt as _};

use super::auth::Guard;

/// The suggested next step in the error.
const NEXT: &str = "use another node, or retry shortly; this node's log has more details";

/// Responds to every call with `UNAVAILABLE`.
#[derive(Clone, Debug)]
struct Starting {
    raft_gate: PeerEndpoint,
}

/// Adds the fallback for all calls that `routes` does not serve. Only authorized callers see what
/// the node is waiting for.
pub(crate) fn or_starting(mut routes: Routes, raft_gate: PeerEndpoint, guard: &Guard) -> Routes {
    let router = std::mem::take(routes.axum_router_mut());
    let starting = guard.wrap(Starting { raft_gate });
    let starting =
        starting.map_request(|call: http::Request<axum::body::Body>| call.map(Body::new));
    router.fallback_service(starting).into()
}

impl Service<http::Request<Body>> for Starting {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        let what = format!(
            "node {} is starting and is waiting {}",
            self.raft_gate.name(),
            self.raft_gate.waiting_for()
        );
        ready(Ok(
            status(codes::cluster::NOT_JOINED.code, what, NEXT).into_http()
        ))
    }
}
