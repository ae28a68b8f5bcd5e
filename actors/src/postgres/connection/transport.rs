//! A plain or TLS socket that a reader and a writer share.
//!
//! Each holds a clone of [`Transport`] and polls it under a lock. The lock is never held across an
//! await, so status updates can be sent while a read is waiting.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::client::TlsStream;

use super::socket::Socket;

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
}

/// A handle to a byte stream. Clones are cheap and share the stream.
#[derive(Clone, Debug)]
pub(in crate::postgres) struct Transport {
    stream: Arc<Mutex<Stream>>,
}

impl Transport {
    pub(super) fn new(stream: Stream) -> Self {
        Self {
            stream: Arc::new(Mutex::new(stream)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Stream> {
        // At worst, a panic while polling leaves a broken stream, which surfaces as an I/O error.
        self.stream.lock().unwrap_or_else(PoisonError::into_inner)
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
        ready!(match &mut *self.lock() {
            Stream::Plain(socket) => Pin::new(socket).poll_read(cx, &mut buffer),
            Stream::Tls(stream) => Pin::new(stream).poll_read(cx, &mut buffer),
        })?;
        Poll::Ready(Ok(buffer.filled().len()))
    }

    /// Writes all bytes. Not cancellation-safe: a cancelled call may have written some of them.
    pub(in crate::postgres) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = poll_fn(|cx| match &mut *self.lock() {
                Stream::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
                Stream::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
            })
            .await?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            bytes = bytes.get(count..).unwrap_or_default();
        }
        poll_fn(|cx| match &mut *self.lock() {
            Stream::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        })
        .await
    }

    pub(in crate::postgres) fn is_tls(&self) -> bool {
        matches!(&*self.lock(), Stream::Tls(_))
    }

    /// See [`Socket::narrow_window`].
    pub(in crate::postgres) fn narrow_window(&self) -> io::Result<usize> {
        self.lock().socket().narrow_window()
    }

    /// Undoes [`Self::narrow_window`].
    pub(in crate::postgres) fn widen_window(&self) -> io::Result<()> {
        self.lock().socket().widen_window()
    }

    /// See [`Socket::ignore_wakeups`].
    pub(in crate::postgres) fn ignore_wakeups(&self) {
        self.lock().socket().ignore_wakeups();
    }

    /// Shuts the connection down immediately.
    pub(in crate::postgres) fn shutdown(&self) {
        self.lock().socket().shutdown();
    }
}
