//! A port that stays ours while nobody listens at it.
//!
//! A server that is down must find its port again, but the system gives free ports to whoever
//! connects somewhere. So each port is held by a socket that is bound and never listens: Linux lets
//! another one listen beside it, refuses connections while there is none, and gives the port to nobody
//! else.

use std::{
    net::{self, Ipv4Addr, Shutdown, SocketAddr},
    os::fd::OwnedFd,
};

use anyhow::{Context as _, Result};
use tokio::net::{TcpListener, TcpSocket};

/// Connections that wait for a link in the system's queue.
const BACKLOG: u32 = 64;

/// A port of 127.0.0.1, free for one listener for as long as this value lives.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _held: Option<TcpSocket>,
}

impl Port {
    /// Takes a free one.
    ///
    /// # Errors
    ///
    /// When there is none.
    pub fn reserve() -> Result<Self> {
        Self::take(0)
    }

    /// Takes this one.
    ///
    /// # Errors
    ///
    /// When somebody has it.
    pub fn take(number: u16) -> Result<Self> {
        let socket = bound(number)?;
        let number = socket.local_addr().context("read a port's number")?.port();
        Ok(Self {
            number,
            // Elsewhere a port is bound once; there it is free by luck, as everywhere.
            _held: cfg!(target_os = "linux").then_some(socket),
        })
    }

    pub(crate) const fn number(&self) -> u16 {
        self.number
    }

    /// Its address, `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }

    /// Listens at it.
    pub(crate) fn listen(&self) -> Result<TcpListener> {
        let listener = bound(self.number)?.listen(BACKLOG);
        listener.with_context(|| format!("listen at port {}", self.number))
    }
}

/// Ends a listener at once. A drop may not: a child that another thread is starting has a copy of every socket until it
/// runs its program.
pub(crate) fn stop_listening(listener: TcpListener) -> Result<()> {
    let socket = OwnedFd::from(listener.into_std().context("take a listener's socket")?);
    // Elsewhere only connections can be shut down.
    if cfg!(target_os = "linux") {
        let is_shut = net::TcpStream::from(socket).shutdown(Shutdown::Read);
        is_shut.context("shut a listener down")?;
    }
    Ok(())
}

fn bound(port: u16) -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4().context("make a socket")?;
    socket.set_reuseaddr(true).context("share an address")?;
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
    async fn a_port_refuses_until_somebody_listens_and_again_afterwards() {
        let port = Port::reserve().unwrap();
        let connect = async || TcpStream::connect(("127.0.0.1", port.number())).await;
        for _ in 0..3 {
            let refused = connect().await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
            let listener = port.listen().unwrap();
            connect().await.unwrap();
            stop_listening(listener).unwrap();
        }
    }
}
