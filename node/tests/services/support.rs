//! Helpers shared by all service tests.

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{OnGap, Origin, Source},
    lsn::PgTime,
};
use tokio::net::TcpListener;
use tonic::transport::{
    Channel,
    server::{Router, TcpIncoming},
};

/// Serves gRPC. Returns a channel to the server, and the server task, which stops on drop.
pub(crate) async fn serve_on(listener: TcpListener, services: Router) -> (Channel, Task<()>) {
    let address = format!("http://{}", listener.local_addr().unwrap());
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let server = spawn(TaskKind::Server, "grpc", async move {
        services.serve_with_incoming(incoming).await.unwrap();
    });
    let channel = Channel::from_shared(address).unwrap().connect().await;
    (channel.unwrap(), server)
}

/// Listens on a free port.
pub(crate) async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Returns a source that captures all of `public`.
pub(crate) fn source(name: &str) -> Source {
    Source {
        name: name.to_owned(),
        stream: name.to_owned(),
        url: format!("postgres://pgcapture@db/{name}"),
        password: None,
        slot: format!("{name}_pgcapture"),
        publication: format!("pgcapture_{name}"),
        tables: vec!["public.*".to_owned()],
        exclude: Vec::new(),
        paused: false,
        epoch: Epoch(0),
        created_at: PgTime(1),
        on_gap: OnGap::Halt,
        origin: Origin::Command,
        owns_publication: true,
    }
}
