//! Tests that idle connections use few resources and do not block new connections.

use std::{net::SocketAddr, pin::pin};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Waits until the server closes the connection.
async fn closed(client: &mut TcpStream) {
    let mut rest = Vec::new();
    // A reset also counts as closed.
    drop(client.read_to_end(&mut rest).await);
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_closed_when_its_http2_handshake_times_out() {
    let (listener, address) = listener().await;
    let acceptor = Acceptor::new(Tls::default(), 1_024);
    let mut incoming = pin!(acceptor.incoming(listener));
    let mut silent = TcpStream::connect(address).await.unwrap();
    let mut half = TcpStream::connect(address).await.unwrap();
    half.write_all(&OPENING[..30]).await.unwrap();
    tokio::select! {
        _ = incoming.next() => panic!("no client has completed its handshake"),
        () = async { closed(&mut silent).await; closed(&mut half).await } => (),
    }
    tokio::time::resume();
    let mut good = TcpStream::connect(address).await.unwrap();
    good.write_all(OPENING).await.unwrap();
    good.write_all(b"more").await.unwrap();
    let Some(Incoming::Regular(mut connection)) = incoming.next().await else {
        panic!("expected a regular connection");
    };
    let mut read = vec![0; OPENING.len() + 4];
    connection.read_exact(&mut read).await.unwrap();
    assert_eq!(read, [OPENING, b"more"].concat());
}

#[tokio::test]
async fn at_the_limit_open_connections_are_served_and_a_new_one_waits_for_a_permit() {
    let (listener, address) = listener().await;
    // Of four descriptors, one is reserved for the node and one for handshakes.
    let acceptor = Acceptor::new(Tls::default(), 4);
    let mut incoming = pin!(acceptor.incoming(listener));
    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(OPENING).await.unwrap();
        clients.push(client);
    }
    let first = incoming.next().await;
    let second = incoming.next().await;
    assert!(
        timeout(Duration::from_millis(50), incoming.next())
            .await
            .is_err()
    );
    let Some(Incoming::Regular(mut connection)) = second else {
        panic!("expected a regular connection");
    };
    connection.write_all(b"served").await.unwrap();
    // Peers can still connect.
    let mut node = TcpStream::connect(address).await.unwrap();
    node.write_all(&[pgcapture_cluster::peers::heartbeat::MARK])
        .await
        .unwrap();
    drop(first);
    let (mut has_regular, mut has_heartbeat) = (false, false);
    while !(has_regular && has_heartbeat) {
        match incoming.next().await.unwrap() {
            Incoming::Regular(_) => has_regular = true,
            Incoming::Heartbeat(_) => has_heartbeat = true,
        }
    }
}
