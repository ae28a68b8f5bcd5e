//! Streams and encodes the rows of one dump range, holding at most one batch in memory.
//!
//! An unthrottled range uses one COPY, sent together with its COMMIT. A rate-limited range is
//! fetched in steps (see `steps`). A range is complete only when the server has confirmed both the
//! rows and the transaction. Any earlier server error fails the range, however many rows have been
//! read.

use bytes::Bytes;
use pgcapture_engine::{
    decode::value_format::RequestedFormat,
    dump::{
        Extent,
        copy_row::{CopyRowError, EncodedRows, RowColumn, RowEncoder},
    },
    lsn::Lsn,
    slot::read_pace::ReadPaceOptions,
};

use super::{
    RangeRequest, ReadError, Replica, ReplicaKind,
    logical_snapshot::logical_snapshot,
    options::PAGES_IDLE_TIMEOUT,
    position::{PositionAccuracy, Snapshot, standby_snapshot},
    session::{Lease, LeaseRest},
    slot_snapshot::source_snapshot,
    steps::Steps,
};
use crate::{
    dump::RowBatch,
    memory::RangeQuota,
    postgres::{
        PgError, catalog,
        connection::{
            copy,
            framing::{FRAME_BYTES_MAX, HEADER_BYTES, frame_bytes, malformed},
            reader::Reader,
            wire::error_in,
        },
        read_guard::OwnerReader,
    },
};

/// The format used after the server has failed to convert a text value.
const AS_STORED: RequestedFormat = RequestedFormat {
    is_binary: true,
    is_converted: false,
};

/// Extra frame size above the row limit, for the server's errors and notices.
const FRAME_BYTES_MARGIN: usize = 1 << 20;

/// A range that is being read. Dropping it before its end cancels the read by closing the
/// connection.
#[derive(Debug)]
pub struct RangeReader {
    /// The session; `None` once the range has ended.
    source: Option<OpenSession>,
    encoder: RowEncoder,
    /// Set for a rate-limited range.
    steps: Option<Steps>,
    /// Bytes of the first unread frame that have already been encoded.
    body_used: usize,
    snapshot: Snapshot,
    request: RangeRequest,
    replica: Replica,
    /// A server error, returned once the server has finished the statement.
    failed: Option<PgError>,
    quota: Option<RangeQuota>,
    row_count: u64,
    byte_count: u64,
}

#[derive(Debug)]
struct OpenSession {
    reader: Reader,
    /// The rest of the pool lease. `reader` holds the lease's connection.
    rest: LeaseRest,
}

/// Why encoding of the received rows stopped.
enum StopReason {
    /// The batch is full.
    Full,
    /// The buffer has no complete frame. Holds the size of the next frame, or zero if it is unknown.
    Incomplete(usize),
    /// The next frame is not a row.
    Other,
}

impl Replica {
    /// Opens a range. Waits for a free session, for replay to reach `at_least`, for the table lock
    /// and for the first response, each within its limit. Dropping the future cancels the attempt.
    /// After an error, nothing stays open on the dump source.
    pub async fn open(&self, request: RangeRequest) -> Result<RangeReader, ReadError> {
        let mut lease = self.pool().lease(self.options()).await?;
        let mut opened = self.snapshot(&mut lease, &request).await;
        if lease.is_reused && matches!(opened, Err(ReadError::ConnectionLost { .. })) {
            // The pooled session is stale: the server has restarted or closed idle connections.
            lease = self.pool().renew(self.options(), lease).await?;
            opened = self.snapshot(&mut lease, &request).await;
        }
        let mut snapshot = opened?;
        let reader = snapshot.owner_reader(&request)?;
        let is_installed = snapshot.code.as_ref().is_some_and(|it| it.is_installed);
        if let Some(reader) = reader.filter(|_| !is_installed) {
            let wire = &mut lease.session.wire;
            let failed = |source| request.while_reading(source);
            wire.query("ROLLBACK").await.map_err(failed)?;
            reader.install(wire).await.map_err(failed)?;
            snapshot = self.snapshot(&mut lease, &request).await?;
        }
        RangeReader::start(self.clone(), lease, snapshot, request).await
    }

    async fn snapshot(
        &self,
        lease: &mut Lease,
        request: &RangeRequest,
    ) -> Result<Snapshot, ReadError> {
        let session = &mut lease.session;
        let options = self.options();
        match &options.applied {
            Some(applied) => logical_snapshot(session, options, applied, request).await,
            None if options.kind == ReplicaKind::Source => {
                source_snapshot(session, self, request).await
            }
            None => standby_snapshot(session, self, request).await,
        }
    }
}

impl Snapshot {
    fn owner_reader(&self, request: &RangeRequest) -> Result<Option<OwnerReader>, ReadError> {
        let reader = self.code.as_ref().map(|it| it.reader(&request.heap.name));
        reader.transpose().map_err(ReadError::OwnerCode)
    }
}

impl RangeReader {
    /// Starts the COPY in an open snapshot, or opens the cursor.
    async fn start(
        replica: Replica,
        lease: Lease,
        snapshot: Snapshot,
        request: RangeRequest,
    ) -> Result<Self, ReadError> {
        let limits = replica.options().limits;
        let (mut wire, rest) = lease.split();
        let frame_bytes_max = limits.row_bytes_max.saturating_add(FRAME_BYTES_MARGIN);
        wire.inbound.limit_frames(frame_bytes_max);
        let (label, columns) = (&request.heap.label, &snapshot.facts.source_columns());
        let owner_reader = snapshot.owner_reader(&request)?;
        let mut sql = snapshot.facts.statement(&request, owner_reader);
        let mut transcoder = None;
        if replica.reads_as_stored() {
            let types = catalog::transcoder(&mut wire, AS_STORED).await;
            transcoder = types.map_err(|source| request.while_reading(source))?;
            // Send the SET in the same query as the statement, so that the statement's names are
            // still converted. It lasts until the transaction ends.
            sql.insert_str(0, "SET LOCAL client_encoding = 'SQL_ASCII'; ");
        }
        let (started, encoder, pace) = if request.bytes_per_second.is_some() {
            let started = wire.query(&sql).await.map(drop);
            let encoder = RowEncoder::of_rows(label, columns, limits.row_bytes_max);
            (started, encoder, ReadPaceOptions::READINESS)
        } else {
            let started = copy::begin(&mut wire, &sql).await;
            let encoder = RowEncoder::new(label, columns, limits.row_bytes_max);
            (started, encoder, ReadPaceOptions::TCP)
        };
        started.map_err(|source| request.while_reading(source))?;
        let encoder = match snapshot.facts.renumbering(transcoder) {
            Some(transcoder) => encoder.with_transcoder(transcoder, &snapshot.facts.columns),
            None => encoder,
        };
        let silence_max = match request.extent {
            Extent::Pages(_) => limits.idle_timeout.min(PAGES_IDLE_TIMEOUT),
            Extent::Sweep { .. } => limits.idle_timeout,
        };
        let reader = Reader::new(wire, pace, silence_max);
        Ok(Self {
            source: Some(OpenSession { reader, rest }),
            encoder,
            steps: request.bytes_per_second.map(Steps::new),
            body_used: 0,
            snapshot,
            request,
            replica,
            failed: None,
            quota: None,
            row_count: 0,
            byte_count: 0,
        })
    }

    /// Makes the range fail before it receives a row that is larger than `quota` allows.
    pub(crate) fn limit_rows(&mut self, quota: RangeQuota) {
        self.quota = Some(quota);
    }

    /// Returns the snapshot's position. The rows reflect everything committed before it. Changes
    /// committed at or after it must be delivered after the rows.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.snapshot.at
    }

    /// Returns whether the rows may reflect transactions committed at or after [`Self::at`]. Such
    /// changes, from the last milliseconds before the snapshot, are delivered again after the rows.
    /// This is harmless (see `position`).
    #[must_use]
    pub const fn accuracy(&self) -> PositionAccuracy {
        self.snapshot.accuracy
    }

    /// Returns how many snapshots were taken to get an exact or acceptable one.
    #[must_use]
    pub const fn snapshot_tries(&self) -> u32 {
        self.snapshot.tries
    }

    #[must_use]
    pub fn columns(&self) -> &[RowColumn] {
        &self.snapshot.facts.columns
    }

    /// Returns the number of rows returned so far.
    #[must_use]
    pub const fn row_count(&self) -> u64 {
        self.row_count
    }

    /// Returns the number of encoded bytes returned so far.
    #[must_use]
    pub const fn byte_count(&self) -> u64 {
        self.byte_count
    }

    /// Returns the next batch, or `None` once the server has confirmed that the command and its
    /// transaction are complete. The range is complete only then, and later calls keep returning
    /// `None`.
    ///
    /// Not cancellation-safe: if the future is dropped, drop the reader too, because a query may
    /// have been partly sent.
    ///
    /// # Errors
    ///
    /// After an error, the earlier rows are correct but incomplete, and the reader is unusable.
    pub async fn next(&mut self) -> Result<Option<RowBatch>, ReadError> {
        loop {
            let Some(open) = &mut self.source else {
                return Ok(None);
            };
            if let Some(sql) = self.steps.as_mut().and_then(Steps::next_statement) {
                // Ignore a send error. If the server closed the session, its error message is read
                // before EOF.
                if let Err(error) = open.reader.wire.send_query(&sql).await {
                    tracing::debug!(%error, "lost the connection to the server while reading a dump range");
                }
                open.reader.reset_idle_timeout();
            }
            let row_tag = if self.steps.is_some() { b'D' } else { b'd' };
            let (encoder, used) = (&mut self.encoder, &mut self.body_used);
            let front = advance(&mut open.reader, row_tag, encoder, used);
            match front.map_err(|fault| fault.into_read_error(&self.request))? {
                StopReason::Full => return Ok(self.take()),
                StopReason::Incomplete(bytes) => {
                    if self.quota.as_ref().is_some_and(|it| !it.admit(bytes)) {
                        return Err(ReadError::NoMemory { bytes });
                    }
                    let filled = open.reader.fill().await;
                    filled.map_err(|error| self.broken(error))?;
                }
                StopReason::Other => {
                    if self.handle_control_frame().await? {
                        let rows = self.take();
                        if self.is_over()? || rows.is_some() {
                            return Ok(rows);
                        }
                    }
                }
            }
        }
    }

    /// Handles a frame that is not a row, and returns whether the server is ready for the next
    /// statement.
    async fn handle_control_frame(&mut self) -> Result<bool, ReadError> {
        let Some(open) = &mut self.source else {
            return Ok(false);
        };
        let wire = &mut open.reader.wire;
        // The frame is complete, so this does not block.
        let frame = wire.inbound.next(&wire.transport).await;
        let frame = frame.map_err(|source| self.request.while_reading(source))?;
        match (frame.tag, &mut self.steps) {
            (b'E', _) => self.failed = Some(error_in(frame)),
            (b'Z', _) => return Ok(true),
            (b'C', Some(steps)) => steps.completed(frame.body),
            (b'N' | b'S' | b'A' | b'c' | b'C', _) | (b'T', Some(_)) => {}
            _ => return Err(self.request.while_reading(malformed("message in a range"))),
        }
        Ok(false)
    }

    /// Called when the server is ready for the next statement. Returns whether the range has ended.
    fn is_over(&mut self) -> Result<bool, ReadError> {
        let handed_out = (self.row_count, self.byte_count);
        match &mut self.steps {
            Some(steps) if self.failed.is_none() => match steps.ready(handed_out) {
                Some(false) => return Ok(false),
                Some(true) => {
                    let whole = self.encoder.end_rows().map_err(DecodeError::Row);
                    whole.map_err(|fault| fault.into_read_error(&self.request))?;
                }
                None => return Err(self.request.while_reading(malformed("end of a FETCH"))),
            },
            Some(_) | None => {}
        }
        self.end().map(|()| true)
    }

    /// Prefers the server's own error, which it sends before closing a session, to the resulting
    /// connection error.
    fn broken(&mut self, error: PgError) -> ReadError {
        let error = self.failed.take().unwrap_or(error);
        self.replica.observe_error(&error);
        self.request.while_reading(error)
    }

    /// Returns the session to the pool, unless an error occurred.
    fn end(&mut self) -> Result<(), ReadError> {
        if let Some(failed) = self.failed.take() {
            self.source = None;
            return Err(self.broken(failed));
        }
        let whole = self.encoder.finish().map_err(DecodeError::Row);
        whole.map_err(|fault| fault.into_read_error(&self.request))?;
        if let Some(OpenSession { reader, rest }) = self.source.take() {
            let mut wire = reader.wire;
            wire.inbound.limit_frames(FRAME_BYTES_MAX);
            self.replica.pool().release(rest.join(wire));
        }
        Ok(())
    }

    fn take(&mut self) -> Option<RowBatch> {
        let EncodedRows { bytes, rows } = self.encoder.take()?;
        self.row_count += rows.len() as u64;
        self.byte_count += Bytes::len(&bytes) as u64;
        Some(RowBatch { bytes, rows })
    }
}

/// An error in the received data.
enum DecodeError {
    Pg(PgError),
    Row(CopyRowError),
}

impl DecodeError {
    fn into_read_error(self, request: &RangeRequest) -> ReadError {
        match self {
            Self::Pg(source) => request.while_reading(source),
            Self::Row(error @ CopyRowError::TooLarge { .. }) => ReadError::RowUnreadable {
                table: request.heap.name.clone(),
                message: error.to_string(),
            },
            Self::Row(error) => request.while_reading(malformed(&format!("rows: {error}"))),
        }
    }
}

impl RangeRequest {
    fn while_reading(&self, source: PgError) -> ReadError {
        ReadError::while_reading(&self.heap.name, source)
    }
}

/// Encodes buffered rows until the batch is full or no complete row is left.
fn advance(
    reader: &mut Reader,
    row_tag: u8,
    encoder: &mut RowEncoder,
    body_used: &mut usize,
) -> Result<StopReason, DecodeError> {
    let inbound = &mut reader.wire.inbound;
    let limit = inbound.frame_bytes_max();
    let unread = inbound.unread();
    let mut used = 0;
    let front = loop {
        let rest = unread.get(used..).unwrap_or_default();
        let size = match frame_bytes(rest, limit).map_err(DecodeError::Pg)? {
            Some(size) if size <= rest.len() => size,
            size => break StopReason::Incomplete(size.unwrap_or_default()),
        };
        let (tag, body) = (rest.first().copied(), rest.get(HEADER_BYTES..size));
        if tag != Some(row_tag) {
            break StopReason::Other;
        }
        let body = body.unwrap_or_default();
        let left = body.get(*body_used..).unwrap_or_default();
        *body_used += encoder.feed(left).map_err(DecodeError::Row)?;
        if *body_used == body.len() {
            used += size;
            *body_used = 0;
        }
        if encoder.is_full() {
            break StopReason::Full;
        }
    };
    inbound.consume(used);
    Ok(front)
}
