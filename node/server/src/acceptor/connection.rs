//! An accepted connection: its byte stream, the client's certificate and its permit.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::OwnedSemaphorePermit,
};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

/// The HTTP/2 client preface, which precedes the SETTINGS frame.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Length of the preface plus the SETTINGS frame header.
const OPENING_BYTES: usize = PREFACE.len() + 9;

/// The client identity that the transport provides.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    /// The client certificate and its intermediates. Empty if the client presented none.
    pub(crate) chain: Arc<[rustls::pki_types::CertificateDer<'static>]>,
    pub(crate) transport: Transport,
}

/// Transport security of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Transport {
    /// Plaintext, on a node without TLS.
    #[default]
    Plain,
    /// Plaintext, although the node has TLS enabled.
    PlainAtTls,
    Tls,
}

/// A connection that has completed its handshakes.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: Stream,
    /// Bytes consumed while waiting for the HTTP/2 preface. `read` is their length, and `passed`
    /// counts those already replayed to the server.
    opening: [u8; OPENING_BYTES],
    read: usize,
    passed: usize,
    caller: Caller,
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Stream {
    Plain(TcpStream),
    Secure(Box<TlsStream<TcpStream>>),
}

impl Connection {
    fn new(stream: Stream, caller: Caller) -> Self {
        Self {
            stream,
            opening: [0; OPENING_BYTES],
            read: 0,
            passed: 0,
            caller,
            _permit: None,
        }
    }

    pub(super) fn plain(stream: TcpStream, transport: Transport) -> Self {
        let caller = Caller {
            transport,
            ..Caller::default()
        };
        Self::new(Stream::Plain(stream), caller)
    }

    pub(super) fn secure(stream: TlsStream<TcpStream>) -> Self {
        let (_, session) = stream.get_ref();
        let caller = Caller {
            chain: Arc::from(session.peer_certificates().unwrap_or_default()),
            transport: Transport::Tls,
        };
        Self::new(Stream::Secure(Box::new(stream)), caller)
    }

    /// Attaches a permit, which is released when the connection is dropped.
    pub(super) fn with_permit(self, permit: OwnedSemaphorePermit) -> Self {
        Self {
            _permit: Some(permit),
            ..self
        }
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Waits for the HTTP/2 preface. Returns early on any other data, so that the server can
    /// respond to it.
    pub(super) async fn await_preface(&mut self) -> io::Result<()> {
        let mut opening = [0; OPENING_BYTES];
        let mut length = 0;
        let is_http2 = |sent: &[u8]| sent.iter().zip(PREFACE).all(|(one, other)| one == other);
        while length < OPENING_BYTES && opening.get(..length).is_some_and(is_http2) {
            let left = opening.get_mut(length..).unwrap_or_default();
            let read = match &mut self.stream {
                Stream::Plain(stream) => stream.read(left).await?,
                Stream::Secure(stream) => stream.read(left).await?,
            };
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            length += read;
        }
        (self.opening, self.read) = (opening, length);
        Ok(())
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.passed < self.read {
            let length = buffer.remaining().min(self.read - self.passed);
            let end = self.passed + length;
            buffer.put_slice(self.opening.get(self.passed..end).unwrap_or_default());
            self.passed = end;
            return Poll::Ready(Ok(()));
        }
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Stream::Secure(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Stream::Secure(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, pieces),
            Stream::Secure(stream) => Pin::new(stream).poll_write_vectored(cx, pieces),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Secure(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Secure(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Secure(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
