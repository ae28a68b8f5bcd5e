//! Streams a slot from a walsender, returning complete frames that borrow from the read buffer.
//!
//! The stream owns the connection while it is in `CopyBoth` mode. It also owns the read pacing
//! (decided by [`ReadPace`]) and the status update task, which never waits for the reader. It makes
//! no decisions about positions, and only reports the LSN passed to [`StatusHandle::confirm`].
//! Dropping the stream closes the connection immediately, which frees the slot.

mod received;
mod status;

use std::time::Duration;

use bytes::BytesMut;
use pgcapture_engine::{
    lsn::Lsn,
    slot::read_pace::{ReadPaceOptions, begins_narrow},
};
use postgres_protocol::message::frontend;
use tokio_util::sync::CancellationToken;

pub use self::{
    received::{Received, ReplicationEvent},
    status::StatusHandle,
};
use self::{
    received::{Scan, scan},
    status::copy_done,
};
use super::{
    catalog::publication_names,
    connection::{
        Connection,
        framing::{FRAME_BYTES_MAX, malformed},
        reader::Reader,
        transport::Transport,
        wire::{Session, Wire, error_in},
    },
    error::PgError,
    quote_ident, quote_literal,
    row::only,
};
use crate::{memory::CaptureShare, supervise::Task};

/// How long the stream may receive nothing before the server is considered dead. A reply is
/// requested every second. However, during a transaction whose tables are not published, the server
/// replies only at half its `wal_sender_timeout` (30 s by default), and early releases of 14 do not
/// reply at all. TCP detects a dead host sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time allowed for the server to end the stream on request. It first finishes decoding the current
/// transaction, so stop between transactions.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// First version that sends a large message without copying it to its send buffer.
const SENDS_WITHOUT_COPY_SINCE: u32 = 170_000;
/// Size of the message that `send_padding` sends. It exceeds the walsender's buffer for one message of WAL.
const PADDING_BYTES: usize = 264 << 10;

#[derive(Clone, Debug)]
pub struct ReplicationOptions {
    pub slot: String,
    pub publication: String,
    /// The publication and its spares, as pgoutput takes them. If `None`, the server is asked.
    pub publication_names: Option<String>,
    /// The requested start LSN. The server starts at the slot's confirmed LSN if that is later.
    pub start: Lsn,
    /// Request values in binary format.
    pub binary: bool,
    /// Include messages from `pg_logical_emit_message`.
    pub messages: bool,
    /// Options for a plugin other than pgoutput. They replace the pgoutput options.
    pub plugin_options: Option<Vec<(&'static str, String)>>,
    /// A larger message is an error.
    pub message_bytes_max: usize,
    /// The source's share of the node's memory. It limits the receive buffer, and larger messages wait for their turn.
    pub memory: Option<CaptureShare>,
    /// How long the stream may receive nothing before the server is considered dead.
    pub idle_timeout: Duration,
    /// Read pacing for TCP. Unix sockets have their own default.
    pub pace: ReadPaceOptions,
    /// Bytes of WAL waiting to be sent.
    pub backlog: u64,
}

impl ReplicationOptions {
    /// Returns the default options: binary format, with messages, starting at the slot's confirmed
    /// LSN.
    #[must_use]
    pub fn new(slot: impl Into<String>, publication: impl Into<String>) -> Self {
        Self {
            slot: slot.into(),
            publication: publication.into(),
            publication_names: None,
            start: Lsn::ZERO,
            binary: true,
            messages: true,
            plugin_options: None,
            message_bytes_max: FRAME_BYTES_MAX,
            memory: None,
            idle_timeout: IDLE_TIMEOUT,
            pace: ReadPaceOptions::TCP,
            backlog: 0,
        }
    }

    /// Always uses protocol version 1, which sends each transaction whole at its commit. Later
    /// versions add streaming of in-progress transactions.
    fn command(&self, publications: &str) -> String {
        let publications = quote_literal(publications);
        let mut options = format!("proto_version '1', publication_names {publications}");
        if self.binary {
            options.push_str(", binary 'true'");
        }
        if self.messages {
            options.push_str(", messages 'true'");
        }
        if let Some(others) = &self.plugin_options {
            let option =
                |(name, value): &(&str, String)| format!("\"{name}\" {}", quote_literal(value));
            options = others.iter().map(option).collect::<Vec<_>>().join(", ");
        }
        let (slot, start) = (quote_ident(&self.slot), self.start);
        format!("START_REPLICATION SLOT {slot} LOGICAL {start} ({options})")
    }
}

impl Connection {
    /// Starts streaming a slot. The connection must use
    /// [`Replication::Database`](super::Replication).
    ///
    /// # Errors
    ///
    /// Fails if, for example, the slot is missing, in use or invalidated. Decoding errors are
    /// returned by [`ReplicationStream::receive`].
    pub async fn start_replication(
        mut self,
        options: &ReplicationOptions,
    ) -> Result<ReplicationStream, PgError> {
        let names = match &options.publication_names {
            Some(names) => names.clone(),
            None => {
                let names = publication_names(&quote_literal(&options.publication));
                only(self.simple_query(&format!("SELECT {names}")).await?)?.value()?
            }
        };
        self.start_stream(&options.command(&names), options).await
    }

    /// Starts streaming raw WAL on behalf of a slot. The connection must use
    /// [`Replication::Physical`](super::Replication). WAL arrives in large messages, so read delays
    /// would not help.
    pub(super) async fn start_physical(
        self,
        slot: &str,
        start: Lsn,
    ) -> Result<ReplicationStream, PgError> {
        let options = ReplicationOptions {
            start,
            pace: ReadPaceOptions::READINESS,
            ..ReplicationOptions::new(slot, "")
        };
        if self.server_version() < SENDS_WITHOUT_COPY_SINCE {
            self.send_padding().await?;
        }
        self.start_stream(&format!("START_REPLICATION PHYSICAL {start}"), &options)
            .await
    }

    /// Sends a large `CopyData` message, which an idle server discards, to speed up the walsender.
    ///
    /// glibc then allocates the walsender's two buffers from the heap. Otherwise it maps both at the start of a page,
    /// and with that alignment the copy between them is ten times slower on recent AMD processors.
    async fn send_padding(&self) -> Result<(), PgError> {
        let mut message = BytesMut::new();
        let padding = vec![0; PADDING_BYTES];
        frontend::CopyData::new(padding.as_slice())
            .map_err(PgError::Io)?
            .write(&mut message);
        self.wire.send(&message).await
    }

    async fn start_stream(
        self,
        command: &str,
        options: &ReplicationOptions,
    ) -> Result<ReplicationStream, PgError> {
        let (mut wire, mut session) = self.into_parts();
        // Up to PostgreSQL 18, a walsender does not clear its stop request, so a second logical
        // stream would end at its first message (observed on 15).
        if std::mem::replace(&mut session.has_streamed, true) {
            let what = "a connection can stream a slot only once; open a new connection".to_owned();
            return Err(PgError::Protocol(what));
        }
        let is_narrow = !wire.is_unix && begins_narrow(options.backlog);
        let narrowed = is_narrow.then(|| wire.transport.narrow_window());
        let narrowed = narrowed.transpose().map_err(PgError::Io)?;
        wire.send_query(command).await?;
        let frame = wire.frame().await?;
        // postgres-protocol cannot parse CopyBothResponse, so check the tag.
        if frame.tag != b'W' {
            return Err(error_in(frame));
        }
        wire.inbound.limit_frames(options.message_bytes_max);
        let shutdown_guard = ShutdownOnDrop(Some(wire.transport.clone()));
        let stop = CancellationToken::new();
        let status = StatusHandle::new(options.start);
        let status_task = status::spawn(&options.slot, status.clone(), &wire, stop.clone());
        let mut reader = Reader::new(wire, options.pace, options.idle_timeout)
            .with_share(options.memory.clone());
        if let Some(bytes) = narrowed {
            reader.pace.narrowed(bytes);
        }
        Ok(ReplicationStream {
            reader,
            handed_out: 0,
            status,
            status_task,
            stop,
            session,
            shutdown_guard,
        })
    }
}

/// A replication stream from one slot.
#[derive(Debug)]
pub struct ReplicationStream {
    reader: Reader,
    /// Size of the last [`Received`]. The next call consumes these bytes.
    handed_out: usize,
    status: StatusHandle,
    status_task: Task<Result<(), PgError>>,
    stop: CancellationToken,
    session: Session,
    shutdown_guard: ShutdownOnDrop,
}

impl ReplicationStream {
    /// Returns the handle that sets the reported positions.
    #[must_use]
    pub fn status(&self) -> StatusHandle {
        self.status.clone()
    }

    /// Returns whether reads are currently timer-driven.
    #[must_use]
    pub const fn is_fast(&self) -> bool {
        self.reader.pace.is_fast()
    }

    /// Returns whether the stream is not read because a large message waits for its turn.
    #[must_use]
    pub fn is_waiting_for_memory(&self) -> bool {
        self.reader.is_waiting_for_memory()
    }

    pub(super) fn limit_buffer(&mut self, bytes_max: usize) {
        self.reader.wire.inbound.limit_buffer(bytes_max);
    }

    /// Informs the read pacing of how much WAL remains to be sent.
    ///
    /// # Errors
    ///
    /// Fails if the socket's receive buffer cannot be resized.
    pub fn set_backlog(&mut self, bytes: u64) -> Result<(), PgError> {
        let reader = &mut self.reader;
        if reader.pace.set_backlog(bytes) {
            reader.wire.transport.widen_window().map_err(PgError::Io)?;
        }
        Ok(())
    }

    /// Waits for at least one complete event and returns all that have arrived. They borrow from
    /// the read buffer until the next call. A reply request from the server is passed to the status
    /// task immediately.
    ///
    /// Cancellation-safe: a cancelled call loses nothing and does not restart the read delay.
    ///
    /// # Errors
    ///
    /// A server error, a lost connection, or [`PgError::IdleTimeout`] if nothing arrives despite reply
    /// requests. The stream is unusable after an error.
    pub async fn receive(&mut self) -> Result<Received<'_>, PgError> {
        let done = std::mem::take(&mut self.handed_out);
        self.reader.wire.inbound.consume(done);
        loop {
            let Scan {
                bytes,
                summary,
                other,
            } = scan(&self.reader.wire.inbound)?;
            if bytes > 0 {
                self.status.record_events(&summary);
                self.handed_out = bytes;
                return Ok(Received::new(self.handed_out()));
            }
            match other {
                None => self.reader.fill().await?,
                Some(tag) => self.handle_control_frame(tag).await?,
            }
        }
    }

    /// Returns the bytes of the most recently received events.
    #[inline]
    pub(super) fn handed_out(&self) -> &[u8] {
        self.reader
            .wire
            .inbound
            .unread()
            .get(..self.handed_out)
            .unwrap_or_default()
    }

    /// Handles the first unread frame, which is complete and is not an event.
    async fn handle_control_frame(&mut self, tag: u8) -> Result<(), PgError> {
        let wire = &mut self.reader.wire;
        let frame = wire.inbound.next(&wire.transport).await?;
        match tag {
            b'N' | b'S' | b'A' => Ok(()),
            b'E' => Err(error_in(frame)),
            // On shutdown, the server ends the stream gracefully.
            b'c' | b'C' => Err(PgError::Closed),
            _ => Err(malformed("message in a replication stream")),
        }
    }

    /// Ends the stream, which frees the slot, and returns the connection. The connection can run
    /// SQL but cannot start another stream.
    ///
    /// In-flight events are discarded, and the server sends them again from the confirmed LSN. Call
    /// this between transactions, because it may time out in the middle of a large one.
    ///
    /// # Errors
    ///
    /// A server error, or [`PgError::IdleTimeout`] if the server does not end the stream in time. The
    /// connection is then closed.
    pub async fn stop(mut self) -> Result<Connection, PgError> {
        self.stop.cancel();
        match self.status_task.join().await {
            Ok(reported) => reported?,
            Err(end) => return Err(PgError::Protocol(format!("the status task {end}"))),
        }
        let wire = &mut self.reader.wire;
        wire.send(&copy_done()).await?;
        wire.inbound.consume(std::mem::take(&mut self.handed_out));
        let ended = tokio::time::timeout(STOP_TIMEOUT, until_ready(wire)).await;
        ended.map_err(|_elapsed| PgError::IdleTimeout {
            waited: STOP_TIMEOUT,
        })??;
        self.shutdown_guard.0 = None;
        let Self {
            reader, session, ..
        } = self;
        let mut wire = reader.wire;
        wire.inbound.limit_frames(FRAME_BYTES_MAX);
        Ok(Connection::from_parts(wire, session))
    }
}

async fn until_ready(wire: &mut Wire) -> Result<(), PgError> {
    loop {
        let frame = wire.frame().await?;
        match frame.tag {
            b'Z' => return Ok(()),
            b'd' | b'c' | b'C' => {}
            b'E' => return Err(error_in(frame)),
            _ => return Err(malformed("end of a replication stream")),
        }
    }
}

/// Shuts the connection down when the stream is dropped, even though the status task still holds
/// it.
#[derive(Debug)]
struct ShutdownOnDrop(Option<Transport>);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        if let Some(transport) = &self.0 {
            transport.shutdown();
        }
    }
}
