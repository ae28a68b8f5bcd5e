//! Connections that carry signs of life and nothing else.
//!
//! Whoever makes one says so with its first byte, which no TLS and no HTTP/2 begins with, and the other node
//! answers with the same: it then serves the connection on a thread of its own (`crate::vital`). A node of an
//! earlier version answers otherwise, or hangs up; it is reached by a connection like any other then.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// The first byte of such a connection, and of its answer.
pub const MARK: u8 = pgcapture_engine::formats::VITAL;

/// A connection whose first byte does not come within this time is closed: a client sends it at once.
pub(crate) const FIRST_BYTE_MAX: Duration = Duration::from_secs(10);

/// What a new connection is for.
#[derive(Debug)]
pub enum Purpose {
    /// Signs of life.
    Vital(TcpStream),
    /// Anything.
    Any(TcpStream),
}

/// Connects to `target` for signs of life.
pub(super) async fn dial(target: String) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(&target).await?;
    stream.set_nodelay(true)?;
    let mut answer = [0];
    stream.write_all(&[MARK]).await?;
    match stream.read_exact(&mut answer).await {
        Ok(_) if answer == [MARK] => Ok(stream),
        Ok(_) | Err(_) => {
            let stream = TcpStream::connect(&target).await?;
            stream.set_nodelay(true)?;
            Ok(stream)
        }
    }
}

/// Finds out what a connection that was taken is for; `None` when it was closed before it said so.
pub async fn purpose(mut stream: TcpStream) -> Option<Purpose> {
    let look = async {
        let mut first = [0];
        let length = stream.peek(&mut first).await?;
        Ok::<_, io::Error>((length > 0).then_some(first))
    };
    let first = timeout(FIRST_BYTE_MAX, look).await.ok()?.ok()??;
    if first != [MARK] {
        return Some(Purpose::Any(stream));
    }
    let mut mark = [0];
    stream.read_exact(&mut mark).await.ok()?;
    stream.write_all(&mark).await.ok()?;
    Some(Purpose::Vital(stream))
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
    async fn a_connection_for_signs_of_life_is_known_and_carries_nothing_of_the_mark() {
        let (listener, address) = listening();
        let taken = async {
            let Some(Purpose::Vital(mut stream)) = purpose(accept(&listener).await).await else {
                panic!("not known");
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
    async fn any_other_connection_is_passed_on_whole_and_one_that_is_closed_is_not() {
        let (listener, address) = listening();
        for first in [b"PRI * HTTP/2.0", b"\x16\x03\x01 client hel"] {
            let mut client = TcpStream::connect(&address).await.unwrap();
            client.write_all(first).await.unwrap();
            let Some(Purpose::Any(mut stream)) = purpose(accept(&listener).await).await else {
                panic!("not known");
            };
            let mut read = vec![0; first.len()];
            stream.read_exact(&mut read).await.unwrap();
            assert_eq!(read, first);
        }
        drop(TcpStream::connect(&address).await.unwrap());
        assert!(purpose(accept(&listener).await).await.is_none());
    }

    #[tokio::test]
    async fn a_node_of_an_earlier_version_is_reached_like_any_other() {
        for answer in [&b"\x00\x00\x12\x04"[..], b""] {
            let (listener, address) = listening();
            let taken = async {
                let mut first = accept(&listener).await;
                first.write_all(answer).await.unwrap();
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
