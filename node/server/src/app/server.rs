//! The main gRPC listener: serves streaming, admin, health and reflection on one port.

use std::net::SocketAddr;

use futures_util::StreamExt as _;
use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_cluster::heartbeat_runtime::HeartbeatRuntime;
use pgcapture_proto::{
    FILE_DESCRIPTOR_SET,
    admin::v1::{
        admin_server::AdminServer, cluster_server::ClusterServer,
        doctor_service_server::DoctorServiceServer, dumps_server::DumpsServer,
        manifest_service_server::ManifestServiceServer, replicas_server::ReplicasServer,
        sink_service_server::SinkServiceServer, upgrades_server::UpgradesServer,
    },
    peer::v1::liveness_server::LivenessServer,
    pgcapture::{agent_server::AgentServer, db_log_controller_server::DbLogControllerServer},
};
use tokio::net::TcpListener;
use tonic::transport::server::Router;
use tonic_health::{ServingStatus, server::HealthReporter};

use super::{context::Context, credentials::Credentials, early::raft_server, grpc, lanes};
use crate::rpc::{
    admin::{self, AdminService},
    agent,
    auth::Guard,
    capture, cluster,
    doctor::{self, DoctorService},
    dump_control, dumps, manifest,
    peer_log::{self, LogServer},
    peer_ranges::{self, RangesServer},
    raft, replicas, sinks, upgrades,
};

/// Maximum size of an admin request. A source definition takes a few KiB.
const ADMIN_REQUEST_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a schedule request: 100,000 ranges (the limit for a dump) with long names.
pub(super) const SCHEDULE_BYTES_MAX: usize = 16 << 20;

/// Sets the status that the gRPC health service reports.
#[derive(Clone)]
pub(super) struct Health {
    reporter: HealthReporter,
}

impl std::fmt::Debug for Health {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Health").finish_non_exhaustive()
    }
}

impl Health {
    pub(super) async fn serving(&self) {
        self.set(ServingStatus::Serving).await;
    }

    pub(super) async fn not_serving(&self) {
        self.set(ServingStatus::NotServing).await;
    }

    async fn set(&self, status: ServingStatus) {
        let services = [
            "",
            capture::SERVICE_NAME,
            dump_control::SERVICE_NAME,
            agent::SERVICE_NAME,
            admin::SERVICE_NAME,
            cluster::SERVICE_NAME,
            replicas::SERVICE_NAME,
            upgrades::SERVICE_NAME,
            sinks::SERVICE_NAME,
            manifest::SERVICE_NAME,
            dumps::SERVICE_NAME,
            doctor::SERVICE_NAME,
            raft::SERVICE_NAME,
            peer_log::SERVICE_NAME,
            peer_ranges::SERVICE_NAME,
        ];
        for service in services {
            self.reporter.set_service_status(service, status).await;
        }
    }
}

/// Serves until the node stops. Heartbeat connections run on the heartbeat thread, all others on
/// the current runtime.
///
/// The health service requires no token, because probes do not have one.
pub(super) async fn serve(
    listener: TcpListener,
    thread: &HeartbeatRuntime,
    context: &Context,
    admin: AdminService,
    doctor: DoctorService,
    credentials: &Credentials,
) -> anyhow::Result<(SocketAddr, Health, [Task<()>; 2])> {
    let address = listener.local_addr()?;
    let (reporter, health_service) = tonic_health::server::health_reporter();
    let health = Health { reporter };
    health.not_serving().await;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let Credentials {
        acceptor,
        guard,
        watching,
    } = credentials.clone();
    let heartbeats = heartbeat_router(&guard, context);
    let capture = context.capture();
    let manifests = ManifestServiceServer::new(context.manifests(admin.info.data_dir.clone()));
    let manifests = manifests.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let admin = AdminServer::new(admin);
    let admin = admin.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let cluster = ClusterServer::new(context.cluster());
    let cluster = cluster.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let replicas = ReplicasServer::new(context.replicas());
    let replicas = replicas.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let upgrades = UpgradesServer::new(context.upgrades());
    let upgrades = upgrades.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let sinks = SinkServiceServer::new(context.sinks());
    let sinks = sinks.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let dumps = DumpsServer::new(context.dumps());
    let dumps = dumps.max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let doctor =
        DoctorServiceServer::new(doctor).max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    let control = DbLogControllerServer::new(context.dump_control());
    let control = control.max_decoding_message_size(SCHEDULE_BYTES_MAX);
    let router = grpc::builder()
        .add_service(guard.wrap(health_service))
        .add_service(guard.wrap(capture))
        .add_service(guard.wrap(control))
        .add_service(guard.wrap(AgentServer::new(context.agent())))
        .add_service(guard.wrap(admin))
        .add_service(guard.wrap(cluster))
        .add_service(guard.wrap(replicas))
        .add_service(guard.wrap(upgrades))
        .add_service(guard.wrap(sinks))
        .add_service(guard.wrap(manifests))
        .add_service(guard.wrap(dumps))
        .add_service(guard.wrap(doctor))
        .add_service(guard.wrap(LivenessServer::new(context.liveness())))
        .add_service(guard.wrap(raft_server(context.raft())))
        .add_service(guard.wrap(LogServer::new(context.peer_log())))
        .add_service(guard.wrap(RangesServer::new(context.peer_ranges())))
        .add_service(guard.wrap(reflection().build_v1()?))
        .add_service(guard.wrap(reflection().build_v1alpha()?));
    let (incoming, heartbeat_streams) = lanes::split(listener, &acceptor);
    let stop = context.stops.servers.clone();
    let stopped = stop.clone();
    let task = spawn(TaskKind::Server, "grpc", async move {
        grpc::serve("grpc", router, incoming.boxed(), stop).await;
        drop(watching);
    });
    let heartbeats = thread.spawn(TaskKind::Server, "heartbeats", async move {
        let incoming = acceptor.heartbeat_connections(heartbeat_streams);
        grpc::serve("heartbeats", heartbeats, incoming.boxed(), stopped).await;
    });
    Ok((address, health, [task, heartbeats]))
}

/// The services that run on the heartbeat thread.
fn heartbeat_router(guard: &Guard, context: &Context) -> Router {
    let liveness = guard.wrap(LivenessServer::new(context.liveness()));
    let raft = guard.wrap(raft_server(context.raft()));
    grpc::builder().add_service(liveness).add_service(raft)
}
