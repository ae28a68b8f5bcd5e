//! Plaintext listener for clients of the Go version, which support neither TLS nor tokens.
//!
//! It serves consumers, dump schedulers and external gateways, but not the admin or peer APIs.
//! Anyone who can reach it can read every captured row, so startup logs a warning.

use std::{convert::Infallible, net::SocketAddr};

use futures_util::{StreamExt as _, future::ready};
use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_config::tls::Tls;
use pgcapture_proto::pgcapture::{
    agent_server::AgentServer, db_log_controller_server::DbLogControllerServer,
};
use tokio::net::TcpListener;

use super::{context::Context, credentials::Credentials, grpc, server::SCHEDULE_BYTES_MAX};
use crate::{
    acceptor::{Connection, Incoming},
    rpc::auth::Guard,
};

/// Serves until the node stops. With `may_configure`, callers can choose what is captured.
pub(super) fn serve(
    listener: TcpListener,
    may_configure: bool,
    context: &Context,
    credentials: &Credentials,
) -> std::io::Result<(SocketAddr, Task<()>)> {
    let address = listener.local_addr()?;
    warn(address, may_configure);
    let guard = Guard::anonymous(may_configure);
    let control = DbLogControllerServer::new(context.dump_control());
    let control = control.max_decoding_message_size(SCHEDULE_BYTES_MAX);
    let router = grpc::builder()
        .add_service(guard.wrap(context.capture()))
        .add_service(guard.wrap(control))
        .add_service(guard.wrap(AgentServer::new(context.agent())));
    // Share connection permits with the main listener, so that together they stay within the
    // open-file limit.
    let acceptor = credentials.acceptor.with(Tls::default());
    let incoming = acceptor.incoming(listener).filter_map(|visitor| {
        ready(match visitor {
            Incoming::Regular(connection) => Some(Ok::<Connection, Infallible>(connection)),
            // Peers must use the main listener.
            Incoming::Heartbeat(_) => None,
        })
    });
    let stop = context.stops.servers.clone();
    let serving = grpc::serve("plain text", router, incoming.boxed(), stop);
    Ok((address, spawn(TaskKind::Server, "plain text", serving)))
}

fn warn(address: SocketAddr, may_configure: bool) {
    if address.ip().is_loopback() {
        return;
    }
    let also = match may_configure {
        true => ", and configure what is captured (Agent.Configure)",
        false => "",
    };
    tracing::warn!(
        listen = %address,
        "listening in plain text for clients that support neither TLS nor tokens: anyone who can reach the \
         port can read every captured row and schedule dumps{also}; this listener does not serve the admin \
         API or other nodes"
    );
}
