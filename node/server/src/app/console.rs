//! Starts the web console, which calls this node's gRPC services without a connection.

use std::{net::SocketAddr, sync::Arc};

use axum::Router;
use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_config::config::Config;
use pgcapture_console::Console;
use pgcapture_proto::admin::v1::{
    admin_server::AdminServer, cluster_server::ClusterServer,
    doctor_service_server::DoctorServiceServer, dumps_server::DumpsServer,
    replicas_server::ReplicasServer, sink_service_server::SinkServiceServer,
    upgrades_server::UpgradesServer,
};
use tonic::service::Routes;

use super::context::Context;
use crate::{
    http::{
        ConsoleRouter,
        console::{ConsoleBackend, settings},
    },
    rpc::{admin::AdminService, doctor::DoctorService},
};

/// Returns the gRPC services that the console uses, each wrapped in the authorization guard.
pub(super) fn routes(context: &Context, admin: AdminService, doctor: DoctorService) -> Routes {
    let guard = &context.guard;
    Routes::new(guard.wrap(AdminServer::new(admin)))
        .add_service(guard.wrap(DoctorServiceServer::new(doctor)))
        .add_service(guard.wrap(ClusterServer::new(context.cluster())))
        .add_service(guard.wrap(ReplicasServer::new(context.replicas())))
        .add_service(guard.wrap(UpgradesServer::new(context.upgrades())))
        .add_service(guard.wrap(SinkServiceServer::new(context.sinks())))
        .add_service(guard.wrap(DumpsServer::new(context.dumps())))
        .add_service(guard.wrap(context.capture()))
        .prepare()
}

/// Mounts the console at `router`. Returns the task that samples the cluster's status, unless the
/// console is disabled.
pub(super) fn start(
    config: &Config,
    address: SocketAddr,
    routes: Routes,
    context: &Context,
    router: &ConsoleRouter,
) -> Option<Task<()>> {
    if !config.console.enabled {
        router.get_or_init(Router::new);
        return None;
    }
    let backend = ConsoleBackend::new(config, routes, context.guard.clone());
    let console = Console::new(Arc::new(backend), settings(config, address.port()));
    router.get_or_init(|| console.router());
    let stop = context.stops.background.clone();
    Some(spawn(TaskKind::Server, "console", async move {
        stop.run_until_cancelled(console.sample()).await;
    }))
}
