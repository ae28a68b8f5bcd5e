//! Port reservation: keeps a port reserved even while no server listens on it.
//!
//! A stopped server must be able to restart on the same port, but the OS may assign a free port to
//! any outgoing connection. Each port is therefore held by a socket that is bound but never
//! listens. Linux then allows another socket to listen on the port, refuses connections while none
//! does, and does not assign the port to anyone else.

use std::{
    net::{self, Ipv4Addr, Shutdown, SocketAddr},
    os::fd::OwnedFd,
};

use anyhow::{Context as _, Result};
use tokio::net::{TcpListener, TcpSocket};

/// The listen backlog of a link.
const BACKLOG: u32 = 64;

/// A port on 127.0.0.1 that is reserved for one listener until this value is dropped.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _held: Option<TcpSocket>,
}

impl Port {
    /// Reserves a free port.
    pub fn reserve() -> Result<Self> {
        Self::take(0)
    }

    /// Reserves the given port.
    ///
    /// # Errors
    ///
    /// Fails if the port is in use.
    pub fn take(number: u16) -> Result<Self> {
        let socket = bound(number)?;
        let number = socket.local_addr().context("read the port number")?.port();
        Ok(Self {
            number,
            // Other systems allow only one bind per port, so there the port is not held and may be
            // lost to another process.
            _held: cfg!(target_os = "linux").then_some(socket),
        })
    }

    pub(crate) const fn number(&self) -> u16 {
        self.number
    }

    /// Returns the address as `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }

    pub(crate) fn listen(&self) -> Result<TcpListener> {
        let listener = bound(self.number)?.listen(BACKLOG);
        listener.with_context(|| format!("listen on port {}", self.number))
    }
}

/// Stops a listener immediately. Dropping it may not be enough, because a child process that
/// another thread is spawning holds a copy of every socket until it calls `exec`.
pub(crate) fn stop_listening(listener: TcpListener) -> Result<()> {
    let socket = OwnedFd::from(listener.into_std().context("get the listener's socket")?);
    // Other systems support `shutdown` only on connected sockets.
    if cfg!(target_os = "linux") {
        let is_shut = net::TcpStream::from(socket).shutdown(Shutdown::Read);
        is_shut.context("shut down the listener")?;
    }
    Ok(())
}

fn bound(port: u16) -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4().context("create a socket")?;
    socket.set_reuseaddr(true).context("set SO_REUSEADDR")?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let is_bound = socket.bind(address);
    is_bound.with_context(|| format!("bind {address}"))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_port_refuses_connections_except_while_a_listener_is_open() {
        let port = Port::reserve().unwrap();
        let connect = async || TcpStream::connect(("127.0.0.1", port.number())).await;
        for _ in 0..3 {
            let rejected = connect().await.unwrap_err();
            assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);
            let listener = port.listen().unwrap();
            connect().await.unwrap();
            stop_listening(listener).unwrap();
        }
    }
}
