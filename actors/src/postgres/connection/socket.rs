//! A TCP or Unix socket that can be removed from epoll to avoid wakeups.
//!
//! PostgreSQL's walsender calls `send()` once per change. Each call wakes a socket that is
//! registered with epoll, even if nothing is reading, and a timer-driven reader does not need these
//! wakeups. The socket is therefore registered only while a task waits for readiness.
//! [`Socket::ignore_wakeups`] deregisters it, and the next read that finds no data registers it
//! again.

use std::{
    io::{self, Read, Write},
    os::fd::OwnedFd,
    pin::Pin,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use pgcapture_engine::slot::read_pace::window_bytes;
use socket2::{Domain, Protocol, SockAddr, SockRef, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, unix::AsyncFd};

use crate::postgres::config::TcpOptions;

/// Requested receive buffer size. It is set before connecting, because the window scale is
/// negotiated in the handshake. With the default pacing, throughput is the same from 512 KiB up. A
/// smaller buffer limits how much data can arrive during a read delay.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Time between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of unanswered probes after which the connection is considered dead.
const KEEPALIVE_PROBES: u32 = 3;
/// How long sent bytes may remain unacknowledged by the peer's kernel. A status update is sent
/// every second, so this detects a host that has disappeared. A server that is merely slow cannot
/// trigger it.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(15);

/// A connected, non-blocking socket.
#[derive(Debug)]
pub(super) struct Socket {
    io: socket2::Socket,
    is_unix: bool,
    /// The time taken to connect, as an estimate of the round-trip time.
    round_trip: Duration,
    readable: Option<AsyncFd<OwnedFd>>,
    writable: Option<AsyncFd<OwnedFd>>,
}

impl Socket {
    /// Connects without a timeout. The caller must apply one.
    pub(super) async fn connect(address: &SockAddr, tcp: &TcpOptions) -> io::Result<Self> {
        let is_unix = address.is_unix();
        let protocol = (!is_unix).then_some(Protocol::TCP);
        let domain = if is_unix {
            Domain::UNIX
        } else {
            address.domain()
        };
        let io = socket2::Socket::new(domain, Type::STREAM, protocol)?;
        io.set_nonblocking(true)?;
        if !is_unix {
            tune_tcp(&io, tcp)?;
        }
        let mut socket = Self {
            io,
            is_unix,
            round_trip: Duration::ZERO,
            readable: None,
            writable: None,
        };
        match socket.io.connect(address) {
            Ok(()) => return Ok(socket),
            Err(error) if is_in_progress(&error) => {}
            Err(error) => return Err(error),
        }
        let writable = watch(&socket.io, Interest::WRITABLE)?;
        // On loopback the connection is already established, and timing the wait would only measure
        // the runtime's latency.
        let started = socket.io.peer_addr().is_err().then(Instant::now);
        drop(writable.writable().await?);
        socket.round_trip = started.map_or(Duration::ZERO, |started| started.elapsed());
        match socket.io.take_error()? {
            Some(error) => Err(error),
            None => {
                socket.writable = Some(writable);
                Ok(socket)
            }
        }
    }

    pub(super) const fn is_unix(&self) -> bool {
        self.is_unix
    }

    /// Sizes the receive buffer for the round-trip time, and returns its capacity in bytes. Call
    /// this before much data has been sent.
    pub(super) fn narrow_window(&self) -> io::Result<usize> {
        self.io
            .set_recv_buffer_size(window_bytes(self.round_trip).min(RECEIVE_BUFFER_BYTES))?;
        // Linux may grant less than requested, and the size it reports includes its bookkeeping
        // overhead.
        Ok(self.io.recv_buffer_size()? / 2)
    }

    pub(super) fn widen_window(&self) -> io::Result<()> {
        self.io.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)
    }

    /// Removes the socket from epoll until a read finds no data.
    pub(super) fn ignore_wakeups(&mut self) {
        self.readable = None;
        self.writable = None;
    }

    /// Returns a writer that fails instead of waiting, and needs no runtime.
    pub(super) fn writer(&self) -> impl Write + '_ {
        &self.io
    }

    /// Shuts the connection down immediately, even if the socket has other holders.
    pub(super) fn shutdown(&self) {
        if let Err(error) = self.io.shutdown(std::net::Shutdown::Both) {
            tracing::debug!(%error, "the socket was already closed");
        }
    }
}

fn is_in_progress(error: &io::Error) -> bool {
    let in_progress = rustix::io::Errno::INPROGRESS.raw_os_error();
    error.raw_os_error() == Some(in_progress) || error.kind() == io::ErrorKind::WouldBlock
}

fn tune_tcp(io: &socket2::Socket, tcp: &TcpOptions) -> io::Result<()> {
    io.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    io.set_tcp_nodelay(true)?;
    if !tcp.has_no_keepalives {
        let keepalive = TcpKeepalive::new()
            .with_time(tcp.idle.unwrap_or(KEEPALIVE_IDLE))
            .with_interval(tcp.interval.unwrap_or(KEEPALIVE_INTERVAL))
            .with_retries(tcp.count.unwrap_or(KEEPALIVE_PROBES));
        io.set_tcp_keepalive(&keepalive)?;
    }
    #[cfg(target_os = "linux")]
    SockRef::from(io).set_tcp_user_timeout(Some(tcp.user_timeout.unwrap_or(TCP_USER_TIMEOUT)))?;
    Ok(())
}

/// Registers a duplicate descriptor, so that reads and writes are watched independently.
fn watch(io: &socket2::Socket, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    register(OwnedFd::from(io.try_clone()?), interest)
}

/// Registers a descriptor with the runtime.
#[expect(
    deprecated,
    reason = "its successor is unsafe for types that may swap their descriptor; an OwnedFd cannot"
)]
pub(super) fn register(descriptor: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(descriptor, interest)
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            // Take the readiness guard before reading, so that data arriving in between marks the
            // socket ready again.
            let guard = match &this.readable {
                Some(readable) => Some(ready!(readable.poll_read_ready(cx))?),
                None => None,
            };
            let room = buffer.initialize_unfilled();
            let room_bytes = room.len();
            match ((&this.io).read(room), guard) {
                (Ok(count), guard) => {
                    // A short read has drained the socket. Clearing readiness saves a second, empty
                    // read, and epoll reports new data.
                    if let Some(mut guard) = guard.filter(|_| count < room_bytes) {
                        guard.clear_ready();
                    }
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                (Err(error), _) if error.kind() == io::ErrorKind::Interrupted => {}
                (Err(error), guard) if error.kind() == io::ErrorKind::WouldBlock => match guard {
                    Some(mut guard) => guard.clear_ready(),
                    None => this.readable = Some(watch(&this.io, Interest::READABLE)?),
                },
                (Err(error), _) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        loop {
            match (&this.io).write(bytes) {
                Ok(count) => return Poll::Ready(Ok(count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Poll::Ready(Err(error)),
            }
            if this.writable.is_none() {
                this.writable = Some(watch(&this.io, Interest::WRITABLE)?);
            }
            if let Some(writable) = &this.writable {
                ready!(writable.poll_write_ready(cx))?.clear_ready();
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.io.shutdown(std::net::Shutdown::Write))
    }
}
