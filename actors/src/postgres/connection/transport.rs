//! A plain or TLS socket that a reader and a writer share.
//!
//! Each holds a clone of [`Transport`] and polls it under a lock. The lock is never held across an
//! await, so status updates can be sent while a read is waiting.
//!
//! Closing a transport ends the session gracefully. The server would otherwise count the session as
//! abandoned, and with TLS it would log an error.

use std::{
    future::poll_fn,
    io::{self, Write as _},
    mem,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::client::TlsStream;

use super::socket::Socket;

/// The protocol's `Terminate` message.
const TERMINATE: &[u8] = b"X\0\0\0\x04";

#[derive(Debug)]
pub(super) enum Stream {
    Plain(Socket),
    Tls(Box<TlsStream<Socket>>),
}

impl Stream {
    fn socket(&mut self) -> &mut Socket {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.get_mut().0,
        }
    }

    /// Writes `last` and ends TLS, as far as that is possible without waiting.
    fn finish(&mut self, last: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.writer().write_all(last),
            Self::Tls(stream) => {
                let (socket, tls) = stream.get_mut();
                tls.writer().write_all(last)?;
                tls.send_close_notify();
                tls.write_tls(&mut socket.writer()).map(drop)
            }
        }
    }
}

/// The state that the clones of a [`Transport`] share.
#[derive(Debug)]
struct Shared {
    stream: Stream,
    /// The server accepts `Terminate` only after the login.
    is_logged_in: bool,
    /// Writes that are running, or that failed or were cancelled. A message may then be incomplete.
    unfinished_writes: usize,
    is_closed: bool,
}

impl Shared {
    /// Tells the server that the session ends.
    fn close(&mut self) {
        if mem::replace(&mut self.is_closed, true) {
            return;
        }
        let may_terminate = self.is_logged_in && self.unfinished_writes == 0;
        let last = if may_terminate { TERMINATE } else { &[] };
        if let Err(error) = self.stream.finish(last) {
            tracing::debug!(%error, "cannot announce the end of a session");
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.close();
    }
}

/// A handle to a byte stream. Clones are cheap and share the stream.
#[derive(Clone, Debug)]
pub(in crate::postgres) struct Transport {
    shared: Arc<Mutex<Shared>>,
}

impl Transport {
    pub(super) fn new(stream: Stream) -> Self {
        let shared = Shared {
            stream,
            is_logged_in: false,
            unfinished_writes: 0,
            is_closed: false,
        };
        Self {
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        // At worst, a panic while polling leaves a broken stream, which surfaces as an I/O error.
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn mark_logged_in(&self) {
        self.lock().is_logged_in = true;
    }

    /// Reads once, and returns 0 at EOF. Cancellation-safe.
    pub(in crate::postgres) async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, buffer)).await
    }

    /// Reads the available data without registering a waker. Returns `None` if there is none.
    pub(in crate::postgres) fn try_read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        match self.poll_read(&mut cx, buffer) {
            Poll::Ready(result) => result.map(Some),
            Poll::Pending => Ok(None),
        }
    }

    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(buffer);
        ready!(match &mut self.lock().stream {
            Stream::Plain(socket) => Pin::new(socket).poll_read(cx, &mut buffer),
            Stream::Tls(stream) => Pin::new(stream).poll_read(cx, &mut buffer),
        })?;
        Poll::Ready(Ok(buffer.filled().len()))
    }

    /// Writes all bytes. Not cancellation-safe: a cancelled call may have written some of them.
    pub(in crate::postgres) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        self.lock().unfinished_writes += 1;
        while !bytes.is_empty() {
            let count = poll_fn(|cx| match &mut self.lock().stream {
                Stream::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
                Stream::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
            })
            .await?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            bytes = bytes.get(count..).unwrap_or_default();
        }
        poll_fn(|cx| match &mut self.lock().stream {
            Stream::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        })
        .await?;
        self.lock().unfinished_writes -= 1;
        Ok(())
    }

    pub(in crate::postgres) fn is_tls(&self) -> bool {
        matches!(&self.lock().stream, Stream::Tls(_))
    }

    /// See [`Socket::narrow_window`].
    pub(in crate::postgres) fn narrow_window(&self) -> io::Result<usize> {
        self.lock().stream.socket().narrow_window()
    }

    /// Undoes [`Self::narrow_window`].
    pub(in crate::postgres) fn widen_window(&self) -> io::Result<()> {
        self.lock().stream.socket().widen_window()
    }

    /// See [`Socket::ignore_wakeups`].
    pub(in crate::postgres) fn ignore_wakeups(&self) {
        self.lock().stream.socket().ignore_wakeups();
    }

    /// Shuts the connection down immediately.
    pub(in crate::postgres) fn shutdown(&self) {
        let mut shared = self.lock();
        shared.close();
        shared.stream.socket().shutdown();
    }
}
