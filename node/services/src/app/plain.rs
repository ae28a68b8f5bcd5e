//! A second listener, in plain text, for clients of the Go program: they know neither TLS nor tokens.
//!
//! It serves consumers, schedulers of dumps and foreign gateways, and nothing of the administration or of what nodes
//! ask each other. Whoever reaches it reads every captured row: the start says so.

use std::{convert::Infallible, net::SocketAddr};

use futures_util::{StreamExt as _, future::ready};
use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_proto::pgcapture::{
    agent_server::AgentServer, db_log_controller_server::DbLogControllerServer,
};
use pgcapture_settings::tls::Tls;
use tokio::net::TcpListener;

use super::{context::Context, credentials::Credentials, grpc, server::SCHEDULE_BYTES_MAX};
use crate::{
    doors::{Connection, Visitor},
    rpc::auth::Guard,
};

/// Serves until the node stops; with `may_configure` callers may say what is captured.
pub(super) fn serve(
    (listener, may_configure): (TcpListener, bool),
    context: &Context,
    credentials: &Credentials,
) -> std::io::Result<(SocketAddr, Task<()>)> {
    let address = listener.local_addr()?;
    warn(address, may_configure);
    let guard = Guard::for_strangers(may_configure);
    let control = DbLogControllerServer::new(context.dump_control());
    let control = control.max_decoding_message_size(SCHEDULE_BYTES_MAX);
    let router = grpc::builder()
        .add_service(guard.before(context.capture()))
        .add_service(guard.before(control))
        .add_service(guard.before(AgentServer::new(context.agent())));
    // The same seats as those of the other listener: together they keep to the open files.
    let doors = credentials.doors.with(Tls::default());
    let incoming = doors.visitors(listener).filter_map(|visitor| {
        ready(match visitor {
            Visitor::Any(connection) => Some(Ok::<Connection, Infallible>(connection)),
            // Nodes are at the other listener.
            Visitor::Vital(_) => None,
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
        true => ", and say what is captured (Agent.Configure)",
        false => "",
    };
    tracing::warn!(
        listen = %address,
        "listening in plain text for clients that know neither TLS nor tokens: whoever reaches the port can read \
         every captured row and schedule dumps{also}; administration and other nodes are not served there"
    );
}
