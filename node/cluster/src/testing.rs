//! Shared helpers for this crate's unit tests: local sockets to connect to, and a sample source.

use std::{sync::LazyLock, time::Duration};

use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{OnGap, Origin, Source},
    lsn::PgTime,
};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    time::timeout,
};

/// Returns a socket that is bound but not listening, and its address.
pub(crate) fn bound() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// Returns an address that refuses connections and that no other process can take.
pub(crate) fn refusing() -> &'static str {
    static BOUND: LazyLock<(TcpSocket, String)> = LazyLock::new(bound);
    &BOUND.1
}

/// Returns a listening socket and its address.
pub(crate) fn listening() -> (TcpListener, String) {
    let (socket, address) = bound();
    (socket.listen(64).unwrap(), address)
}

/// Returns a listener whose backlog is full, so that connections are neither accepted nor refused.
pub(crate) async fn silent() -> (TcpListener, String) {
    let (socket, address) = bound();
    let listener = socket.listen(1).unwrap();
    let most = Duration::from_millis(200);
    while let Ok(taken) = timeout(most, TcpStream::connect(&address)).await {
        taken.unwrap();
    }
    (listener, address)
}

pub(crate) fn source(name: &str) -> Source {
    Source {
        name: name.to_owned(),
        stream: name.to_owned(),
        url: "postgres://pgcapture@db/shop".to_owned(),
        password: None,
        slot: "shop_pgcapture".to_owned(),
        publication: "pgcapture_shop".to_owned(),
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
