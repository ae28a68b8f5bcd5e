//! Dedicated heartbeat connections.
//!
//! The client starts such a connection with a marker byte that cannot start a TLS or HTTP/2 connection. The server
//! echoes the byte and serves the connection on a dedicated thread (`HeartbeatRuntime`). A node of an earlier version
//! responds differently or closes the connection, and the client then falls back to a regular connection.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// The first byte that each side sends on a heartbeat connection.
pub const MARK: u8 = pgcapture_engine::formats::HEARTBEAT;

/// A connection is closed if its first byte does not arrive within this time. Clients send that
/// byte immediately.
pub(crate) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of an accepted connection.
#[derive(Debug)]
pub enum ConnectionKind {
    /// A dedicated heartbeat connection.
    Heartbeat(TcpStream),
    /// A regular connection.
    Regular(TcpStream),
}

/// Opens a heartbeat connection to `target`, or a regular connection if the peer does not support
/// them.
pub(super) async fn dial(target: String) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(&target).await?;
    stream.set_nodelay(true)?;
    let mut response = [0];
    stream.write_all(&[MARK]).await?;
    match stream.read_exact(&mut response).await {
        Ok(_) if response == [MARK] => Ok(stream),
        Ok(_) | Err(_) => {
            let stream = TcpStream::connect(&target).await?;
            stream.set_nodelay(true)?;
            Ok(stream)
        }
    }
}

/// Determines the kind of an accepted connection from its first byte. Returns `None` if the
/// connection closes or times out first.
pub async fn classify(mut stream: TcpStream) -> Option<ConnectionKind> {
    let peek = async {
        let mut first = [0];
        let length = stream.peek(&mut first).await?;
        Ok::<_, io::Error>((length > 0).then_some(first))
    };
    let first = timeout(FIRST_BYTE_TIMEOUT, peek).await.ok()?.ok()??;
    if first != [MARK] {
        return Some(ConnectionKind::Regular(stream));
    }
    let mut mark = [0];
    stream.read_exact(&mut mark).await.ok()?;
    stream.write_all(&mark).await.ok()?;
    Some(ConnectionKind::Heartbeat(stream))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::listening;

    async fn accept(listener: &TcpListener) -> TcpStream {
        listener.accept().await.unwrap().0
    }

    #[tokio::test]
    async fn a_heartbeat_connection_is_recognized_and_its_preamble_is_stripped() {
        let (listener, address) = listening();
        let taken = async {
            let Some(ConnectionKind::Heartbeat(mut stream)) =
                classify(accept(&listener).await).await
            else {
                panic!("the connection was misclassified");
            };
            let mut read = [0; 5];
            stream.read_exact(&mut read).await.unwrap();
            read
        };
        let made = async {
            let mut stream = dial(address).await.unwrap();
            stream.write_all(b"hello").await.unwrap();
        };
        let (read, ()) = tokio::join!(taken, made);
        assert_eq!(&read, b"hello");
    }

    #[tokio::test]
    async fn other_connections_are_passed_on_intact_unless_closed() {
        let (listener, address) = listening();
        for first in [b"PRI * HTTP/2.0", b"\x16\x03\x01 client hel"] {
            let mut client = TcpStream::connect(&address).await.unwrap();
            client.write_all(first).await.unwrap();
            let Some(ConnectionKind::Regular(mut stream)) = classify(accept(&listener).await).await
            else {
                panic!("the connection was misclassified");
            };
            let mut read = vec![0; first.len()];
            stream.read_exact(&mut read).await.unwrap();
            assert_eq!(read, first);
        }
        drop(TcpStream::connect(&address).await.unwrap());
        assert!(classify(accept(&listener).await).await.is_none());
    }

    #[tokio::test]
    async fn a_node_of_an_earlier_version_is_reached_like_any_other() {
        for response in [&b"\x00\x00\x12\x04"[..], b""] {
            let (listener, address) = listening();
            let taken = async {
                let mut first = accept(&listener).await;
                first.write_all(response).await.unwrap();
                drop(first);
                let mut second = accept(&listener).await;
                let mut read = [0; 3];
                second.read_exact(&mut read).await.unwrap();
                read
            };
            let made = async {
                let mut stream = dial(address).await.unwrap();
                stream.write_all(b"PRI").await.unwrap();
            };
            let (read, ()) = tokio::join!(taken, made);
            assert_eq!(&read, b"PRI");
        }
    }
}
