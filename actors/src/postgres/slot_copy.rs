//! Catches up on a backlog with COPY from the slot's SQL functions, which is many times faster than
//! a walsender.
//!
//! Reads from a **temporary copy** of the slot, which is dropped with its session. Reading advances
//! only the copy. The real slot does not move until [`advance_slot`] advances it to a position that
//! is durable in the change log. The session holds an advisory lock on the slot's name, so only one
//! session catches up on a slot at a time.
//!
//! PostgreSQL decodes a whole chunk before it sends the first row. It buffers the chunk in memory
//! up to `work_mem`, then in temporary files (see [`SlotCopy::temp_bytes_max`]). [`SlotCopies`] has
//! the server decode the next chunk while it sends the current one. After a client disconnects, the
//! server would keep decoding and hold the lock, the copy and the temporary space. The session
//! therefore enables the client disconnect check, and [`SlotCopies::terminate`] terminates it
//! immediately.

mod copies;
mod rows;

use std::time::Duration;

use pgcapture_engine::{
    codes::{ErrorCode, source},
    lsn::Lsn,
    slot::read_pace::ReadPaceOptions,
};

use self::rows::{Scan, scan};
pub use self::{
    copies::{NextChunk, SlotCopies},
    rows::{Rows, SlotRow},
};
use super::{
    Config, Connection, PgError, Replication,
    catalog::publication_names,
    connection::{copy, framing::FRAME_BYTES_MAX, reader::Reader, wire::Wire},
    quote_literal,
    row::{FromField, Row, at_most_one},
};
use crate::memory::CaptureShare;

/// First half of the advisory lock key: "pgcp". The second half is a hash of the slot's name.
const LOCK_CLASS: i32 = 0x7067_6370;
/// How long a read may receive nothing before the server is considered dead. The server sends
/// nothing while it decodes a chunk, which takes long if the chunk ends in a huge transaction. TCP
/// keepalive detects a dead host.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Why a backlog cannot be read with COPY.
#[derive(Debug, thiserror::Error)]
pub enum SlotCopyError {
    /// COPY is not available on this server. Stream from a walsender instead, which loses nothing.
    #[error("the backlog cannot be read with COPY: {reason}")]
    Unavailable { reason: String },
    /// Another session is already catching up on this slot.
    #[error("process {holder} is already catching up on slot \"{slot}\"")]
    Locked {
        slot: String,
        /// That session's backend PID.
        holder: i32,
    },
    /// A connection or slot error.
    #[error(transparent)]
    Pg(#[from] PgError),
}

impl SlotCopyError {
    #[must_use]
    pub fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Unavailable { .. } => &source::CATCH_UP_UNAVAILABLE,
            Self::Locked { .. } => &source::SLOT_IN_USE,
            Self::Pg(error) => error.error_code(),
        }
    }
}

/// The counterpart of [`super::ReplicationOptions`] for COPY.
#[derive(Clone, Debug)]
pub struct SlotCopyOptions {
    /// The real slot.
    pub slot: String,
    pub publication: String,
    /// Request values in binary format.
    pub binary: bool,
    /// Have the server convert text to UTF-8. Otherwise text arrives as stored.
    pub is_converted: bool,
    /// Include messages from `pg_logical_emit_message`.
    pub messages: bool,
    /// Options for a plugin other than pgoutput. They replace the pgoutput options.
    pub plugin_options: Option<Vec<(&'static str, String)>>,
    /// A larger message is an error.
    pub message_bytes_max: usize,
    /// The source's share of the node's memory. It limits the receive buffer, and larger messages wait for their turn.
    pub memory: Option<CaptureShare>,
    /// Read pacing for TCP.
    pub pace: ReadPaceOptions,
}

impl SlotCopyOptions {
    /// Returns the default options: binary format, with messages.
    #[must_use]
    pub fn new(slot: impl Into<String>, publication: impl Into<String>) -> Self {
        Self {
            slot: slot.into(),
            publication: publication.into(),
            binary: true,
            is_converted: true,
            messages: true,
            plugin_options: None,
            message_bytes_max: FRAME_BYTES_MAX,
            memory: None,
            pace: ReadPaceOptions::TCP,
        }
    }
}

/// A temporary copy of a slot, and the session that owns it. Dropping this value ends the session
/// and drops the copy.
#[derive(Debug)]
pub struct SlotCopy {
    reader: Reader,
    backend_pid: i32,
    name: String,
    options: SlotCopyOptions,
    position: Lsn,
    /// A chunk has been requested, and reading it has not started.
    is_requested: bool,
}

impl SlotCopy {
    /// Connects, takes the lock and copies the slot.
    ///
    /// # Errors
    ///
    /// [`SlotCopyError::Unavailable`] if no slot is free, or if the copy function is missing or not
    /// permitted. [`SlotCopyError::Locked`] if another session holds the lock. Otherwise, the
    /// server's error about the slot itself.
    pub async fn open(config: &Config, options: SlotCopyOptions) -> Result<Self, SlotCopyError> {
        let mut connection = connect(config, &options).await?;
        take_lock(&mut connection, &options.slot).await?;
        let mut copy = Self::without_slot(connection, options);
        copy.copy_from(&copy.options.slot.clone()).await?;
        Ok(copy)
    }

    /// Wraps a session that has no slot copy yet.
    fn without_slot(connection: Connection, options: SlotCopyOptions) -> Self {
        let backend_pid = connection.backend_pid();
        let (wire, _session) = connection.into_parts();
        Self {
            reader: Reader::new(wire, options.pace, IDLE_TIMEOUT)
                .with_share(options.memory.clone()),
            backend_pid,
            // A temporary slot's name only needs to be unique on this server while the slot exists.
            name: copy_name(&options.slot, backend_pid),
            options,
            position: Lsn::ZERO,
            is_requested: false,
        }
    }

    /// Copies a slot and returns the copy's position.
    async fn copy_from(&mut self, slot: &str) -> Result<Lsn, SlotCopyError> {
        let (slot, name) = (quote_literal(slot), quote_literal(&self.name));
        let sql = format!("SELECT lsn FROM pg_copy_logical_replication_slot({slot}, {name}, true)");
        let rows = self.reader.wire.query(&sql).await.map_err(unavailable)?;
        self.position = optional_value(rows)?.unwrap_or_default();
        Ok(self.position)
    }

    /// Returns the copy's position. Transactions committed before it have been consumed.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.position
    }

    /// Returns the temporary space that a chunk of `wal_bytes` may use on the source: the decoded
    /// rows plus one spilled transaction. Only a transaction that started before the chunk and
    /// commits within it can use more, as it would in a walsender.
    #[must_use]
    pub const fn temp_bytes_max(wal_bytes: u64) -> u64 {
        wal_bytes.saturating_mul(2)
    }

    /// Reads the transactions committed before `upto`, and any that the server decodes along with
    /// them. Every call decodes from the slot's restart LSN again, so keep chunks large.
    ///
    /// # Errors
    ///
    /// After an error, open a new copy.
    pub async fn chunk(&mut self, upto: Lsn) -> Result<ChunkReader<'_>, PgError> {
        self.request(upto).await?;
        self.begin().await
    }

    /// Requests a chunk without waiting for it.
    async fn request(&mut self, upto: Lsn) -> Result<(), PgError> {
        let sql = self.command(upto);
        self.reader.reset_idle_timeout();
        self.reader.wire.send_query(&sql).await?;
        self.is_requested = true;
        Ok(())
    }

    /// Waits until the server has decoded the requested chunk.
    async fn begin(&mut self) -> Result<ChunkReader<'_>, PgError> {
        let wire = &mut self.reader.wire;
        wire.inbound.limit_frames(self.options.message_bytes_max);
        self.is_requested = false;
        copy::wait_started(wire).await?;
        self.reader.reset_idle_timeout();
        Ok(ChunkReader {
            copy: self,
            handed_out: 0,
            is_first: true,
            is_done: false,
        })
    }

    fn command(&self, upto: Lsn) -> String {
        let publications = publication_names(&quote_literal(&self.options.publication));
        let mut arguments = format!("'proto_version', '1', 'publication_names', {publications}");
        if self.options.binary {
            arguments.push_str(", 'binary', 'true'");
        }
        if self.options.messages {
            arguments.push_str(", 'messages', 'true'");
        }
        if let Some(others) = &self.options.plugin_options {
            arguments = plugin_arguments(others);
        }
        let name = quote_literal(&self.name);
        format!(
            "COPY (SELECT lsn, data FROM pg_logical_slot_get_binary_changes({name}, '{upto}', NULL, {arguments})) \
             TO STDOUT (FORMAT binary)"
        )
    }

    async fn query_position(&mut self) -> Result<Lsn, PgError> {
        let sql = format!(
            "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = {}",
            quote_literal(&self.name)
        );
        let rows = self.reader.wire.query(&sql).await?;
        let what = "the temporary slot no longer exists";
        optional_value(rows)?.ok_or_else(|| PgError::check(&source::CONNECTION_LOST, what))
    }
}

/// Returns the value of a result with one column, or `None` if it is NULL or there is no row.
fn optional_value<T: FromField>(rows: Vec<Row>) -> Result<Option<T>, PgError> {
    at_most_one(rows)?.as_ref().map_or(Ok(None), Row::value)
}

/// Formats plugin options as arguments for the slot SQL functions.
pub(super) fn plugin_arguments(options: &[(&str, String)]) -> String {
    let pair = |(name, value): &(&str, String)| format!("'{name}', {}", quote_literal(value));
    options.iter().map(pair).collect::<Vec<_>>().join(", ")
}

/// Opens a session that the server ends soon after the client disconnects.
async fn connect(config: &Config, options: &SlotCopyOptions) -> Result<Connection, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    connection.enable_disconnect_check().await?;
    if !options.is_converted {
        connection.read_as_stored().await?;
    }
    if !options.binary {
        connection.use_utc().await?;
    }
    Ok(connection)
}

/// The rows of one chunk.
#[derive(Debug)]
pub struct ChunkReader<'a> {
    copy: &'a mut SlotCopy,
    handed_out: usize,
    is_first: bool,
    is_done: bool,
}

impl ChunkReader<'_> {
    /// Waits for at least one row and returns all that have arrived. They borrow from the read
    /// buffer until the next call.
    ///
    /// Returns `None` once the server has reported the command complete. The chunk is complete only
    /// then. Cancellation-safe until that point.
    ///
    /// # Errors
    ///
    /// After an error, drop the copy. The real slot has not moved.
    pub async fn receive(&mut self) -> Result<Option<Rows<'_>>, PgError> {
        let reader = &mut self.copy.reader;
        reader
            .wire
            .inbound
            .consume(std::mem::take(&mut self.handed_out));
        if self.is_done {
            return Ok(None);
        }
        loop {
            let Scan {
                bytes,
                other,
                is_header,
            } = scan(&self.copy.reader.wire.inbound, self.is_first)?;
            if bytes > 0 {
                self.handed_out = bytes;
                let was_first = std::mem::take(&mut self.is_first);
                let unread = self.copy.reader.wire.inbound.unread();
                let bytes = unread.get(..bytes).unwrap_or_default();
                return Ok(Some(Rows::new(bytes, was_first && is_header)));
            }
            match other {
                None => self.copy.reader.fill().await?,
                Some(b'N' | b'S' | b'A') => {
                    self.copy.reader.wire.peek_tag().await?;
                }
                Some(_) => {
                    let wire: &mut Wire = &mut self.copy.reader.wire;
                    copy::end(wire).await?;
                    self.is_done = true;
                    self.copy.position = self.copy.query_position().await?;
                    return Ok(None);
                }
            }
        }
    }

    /// Returns the position that the chunk reached, which is known only after the last row.
    #[must_use]
    pub const fn reached(&self) -> Option<Lsn> {
        if self.is_done {
            Some(self.copy.position)
        } else {
            None
        }
    }
}

/// Advances the real slot to `to`, which must be durable in the change log. The slot never moves
/// backwards or past the end of the WAL. Returns the slot's new position. The connection may be a
/// walsender.
///
/// # Errors
///
/// [`PgError::Server`], for example if the slot is in use.
pub async fn advance_slot(
    connection: &mut Connection,
    slot: &str,
    to: Lsn,
) -> Result<Lsn, PgError> {
    let slot = quote_literal(slot);
    // The function fails on a backward move, but a slot that is already past `to` is not an error
    // here.
    let sql = format!(
        "SELECT CASE WHEN confirmed_flush_lsn >= '{to}' THEN confirmed_flush_lsn ELSE \
         (SELECT end_lsn FROM pg_replication_slot_advance(slot_name, '{to}')) END \
         FROM pg_replication_slots WHERE slot_name = {slot}"
    );
    let rows = connection.simple_query(&sql).await?;
    optional_value(rows)?
        .ok_or_else(|| PgError::check(&source::SLOT_MISSING, format!("slot {slot} does not exist")))
}

/// First version with `idle_replication_slot_timeout`.
const IDLE_TIMEOUT_SINCE: u32 = 180_000;

/// Keeps a slot that has no walsender from being invalidated by `idle_replication_slot_timeout`.
/// Call it every few seconds. Once a quarter of the timeout has passed, it advances the slot to its
/// current position, which restarts the timer.
///
/// # Errors
///
/// [`PgError::Server`], for example if the slot is in use.
pub async fn keep_slot_active(connection: &mut Connection, slot: &str) -> Result<(), PgError> {
    if connection.server_version() < IDLE_TIMEOUT_SINCE {
        return Ok(());
    }
    let sql = "SELECT pg_replication_slot_advance(slot_name, confirmed_flush_lsn) FROM pg_replication_slots \
               WHERE slot_name = $1::name \
               AND now() - inactive_since > nullif(current_setting('idle_replication_slot_timeout')::interval, '0') / 4";
    connection.execute(sql, &[&slot]).await
}

/// The name prefix of all temporary copies of a slot. An agent that takes over the slot uses it to
/// find them.
pub(super) fn copy_prefix(slot: &str) -> String {
    format!("pgcapture_tmp_{:08x}_", name_hash(slot))
}

/// A temporary copy's name only needs to be unique on this server while the copy exists.
fn copy_name(slot: &str, backend_pid: i32) -> String {
    format!("{}{backend_pid}", copy_prefix(slot))
}

/// The key of the advisory lock that a catch-up session holds.
pub(super) fn lock_key(slot: &str) -> (i32, i32) {
    (LOCK_CLASS, name_hash(slot).cast_signed())
}

/// FNV-1a, which is stable across versions and machines.
fn name_hash(slot: &str) -> u32 {
    slot.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

pub(super) async fn take_lock(
    connection: &mut Connection,
    slot: &str,
) -> Result<(), SlotCopyError> {
    let (class, object) = lock_key(slot);
    let sql = "SELECT pg_try_advisory_lock($1, $2)";
    let is_taken: bool = connection.query_value(sql, &[&class, &object]).await?;
    if is_taken {
        return Ok(());
    }
    // The holder may have released the lock by now.
    let holders: Vec<Option<i32>> = connection.query_column(&holder_query(slot), &[]).await?;
    let holder = holders.into_iter().flatten().next().unwrap_or_default();
    let slot = slot.to_owned();
    Err(SlotCopyError::Locked { slot, holder })
}

/// Returns a query for the PID that holds the catch-up lock.
pub(super) fn holder_query(slot: &str) -> String {
    let (class, object) = lock_key(slot);
    format!(
        "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 2 \
         AND classid::int4 = {class} AND objid::int8 = ({object}::int8 & 4294967295) \
         AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    )
}

/// Separates errors that prevent any slot copy from errors about this slot.
fn unavailable(error: PgError) -> SlotCopyError {
    let is_unavailable = error.server_error().is_some_and(|server| {
        // No free slot, undefined function, missing privilege, or unsupported feature.
        ["53400", "42883", "42501", "0A000"].contains(&server.sqlstate.as_str())
    });
    if is_unavailable {
        let reason = error.to_string();
        SlotCopyError::Unavailable { reason }
    } else {
        SlotCopyError::Pg(error)
    }
}
