//! Inspects a server's history: its timelines and individual commits in its WAL.
//!
//! All positions here are server LSNs, not change log positions.

use pgcapture_engine::{
    decode::wal::{
        WalLayout,
        commit::{COMMIT_BYTES_MAX, commit_time, is_shutdown_checkpoint, previous_record},
        scan::CommitScan,
    },
    lsn::{Lsn, PgTime},
    slot::history::{Server, Switch},
};

use super::{
    Config, Connection, PgError, Replication,
    connection::wire::{Wire, error_in},
    row::only,
};

/// Size of the header before the WAL data in a physical stream message: type, start, end and time.
const DATA_HEADER_BYTES: usize = 1 + 8 + 8 + 8;

/// Maximum WAL to scan for commits. Reading it takes a few seconds.
const SCANNED_MAX: u64 = 1 << 30;

/// What the server's WAL contains at an LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalRecordAt {
    /// A commit record with this timestamp.
    Commit(PgTime),
    /// Another record, or nothing yet.
    Other,
    /// The server has removed that WAL, or does not allow it to be read.
    Unknown,
}

/// Reads the LSNs at which the timelines before `timeline` ended. The connection must use
/// [`Replication::Database`].
pub async fn switches(connection: &mut Connection, timeline: u32) -> Result<Vec<Switch>, PgError> {
    // Timeline 1 has no history file.
    if timeline <= 1 {
        return Ok(Vec::new());
    }
    let rows = connection
        .simple_query(&format!("TIMELINE_HISTORY {timeline}"))
        .await?;
    let file: String = only(rows)?.get("content")?;
    Server::parse_switches(&file).ok_or_else(|| {
        PgError::Protocol(format!("the history of timeline {timeline} cannot be read"))
    })
}

/// Reads the WAL record at `at` through a physical replication stream.
///
/// # Errors
///
/// Fails if the connection is lost. If the server refuses to send the WAL, the result is
/// [`WalRecordAt::Unknown`].
pub async fn wal_record_at(
    config: &Config,
    server: &Server,
    at: Lsn,
) -> Result<WalRecordAt, PgError> {
    let Some((layout, bytes)) = record_start(config, server, at).await? else {
        return Ok(WalRecordAt::Unknown);
    };
    let time = commit_time(at, layout.page_bytes, &bytes);
    Ok(time.map_or(WalRecordAt::Other, WalRecordAt::Commit))
}

/// Returns whether the timeline that ends at `end` is known to end with a clean shutdown. Unless its primary was started again, it
/// has then written nothing that the promoted standby lacks.
pub async fn has_ended_cleanly(
    config: &Config,
    server: &Server,
    end: Lsn,
) -> Result<bool, PgError> {
    let first = record_start(config, server, end).await?;
    let last = first.and_then(|(layout, bytes)| previous_record(end, layout, &bytes));
    let Some(at) = last.filter(|at| Lsn::ZERO < *at && *at < end) else {
        return Ok(false);
    };
    let last = record_start(config, server, at).await?;
    Ok(last.is_some_and(|(layout, bytes)| is_shutdown_checkpoint(at, layout.page_bytes, &bytes)))
}

/// Reads up to [`COMMIT_BYTES_MAX`] of the WAL from `at` on. Returns `None` if the server refuses to send it.
async fn record_start(
    config: &Config,
    server: &Server,
    at: Lsn,
) -> Result<Option<(WalLayout, Vec<u8>)>, PgError> {
    let mut connection = Connection::connect(config, Replication::Database).await?;
    let (wal, mut bytes) = (wal_info(&mut connection).await?, Vec::new());
    if wal.end <= at {
        return Ok(Some((wal.layout, bytes)));
    }
    let Some(mut log) = RawWalStream::open(connection, server, at).await? else {
        return Ok(None);
    };
    let wanted = wal.end.bytes_since(at).min(COMMIT_BYTES_MAX as u64);
    while (bytes.len() as u64) < wanted {
        match log.next().await? {
            WalChunk::Bytes(piece) => bytes.extend(piece),
            WalChunk::End => break,
            WalChunk::Refused => return Ok(None),
        }
    }
    Ok(Some((wal.layout, bytes)))
}

/// Counts the transactions of the configured database that committed between two LSNs. Returns
/// `None` if the server does not provide that WAL, or if the range exceeds 1 GiB.
pub async fn commits_between(
    config: &Config,
    server: &Server,
    from: Lsn,
    to: Lsn,
) -> Result<Option<u64>, PgError> {
    if to.bytes_since(from) > SCANNED_MAX {
        return Ok(None);
    }
    let mut scan: Option<CommitScan> = None;
    let mut at = from;
    while at < to {
        let mut connection = Connection::connect(config, Replication::Database).await?;
        let wal = wal_info(&mut connection).await?;
        let scan = scan.get_or_insert_with(|| CommitScan::new(wal.layout, wal.database, from));
        let Some(mut log) = RawWalStream::open(connection, server, at).await? else {
            return Ok(None);
        };
        while scan.reached() < to && scan.count().is_some() {
            match log.next().await? {
                WalChunk::Bytes(piece) => {
                    let left = usize::try_from(to.bytes_since(scan.reached()));
                    let wanted = piece.len().min(left.unwrap_or(usize::MAX));
                    scan.feed(piece.get(..wanted).unwrap_or_default());
                }
                // Continue on the next timeline.
                WalChunk::End => break,
                WalChunk::Refused => return Ok(None),
            }
        }
        if scan.reached() <= at || scan.count().is_none() {
            return Ok(None);
        }
        at = scan.reached();
    }
    Ok(scan.map_or(Some(0), |scan| scan.total()))
}

/// The server properties needed to read its WAL.
#[derive(Debug)]
pub(super) struct WalInfo {
    pub(super) layout: WalLayout,
    pub(super) database: u32,
    pub(super) end: Lsn,
}

/// The connection may be a walsender.
pub(super) async fn wal_info(connection: &mut Connection) -> Result<WalInfo, PgError> {
    let sql = "SELECT current_setting('wal_block_size') AS page_bytes, \
               pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes, \
               (SELECT oid FROM pg_database WHERE datname = current_database()) AS database, \
               pg_current_wal_flush_lsn() AS flush_lsn";
    let row = only(connection.simple_query(sql).await?)?;
    let layout = WalLayout {
        page_bytes: row.get("page_bytes")?,
        segment_bytes: row.get("segment_bytes")?,
    };
    Ok(WalInfo {
        layout,
        database: row.get("database")?,
        end: row.get("flush_lsn")?,
    })
}

/// A stream of raw WAL on one timeline, starting at a given LSN.
struct RawWalStream {
    wire: Wire,
}

/// The next item of a raw WAL stream.
enum WalChunk {
    Bytes(Vec<u8>),
    /// The timeline ends here.
    End,
    Refused,
}

impl RawWalStream {
    /// Starts streaming. Returns `None` if the server refuses to send its WAL.
    async fn open(
        connection: Connection,
        server: &Server,
        at: Lsn,
    ) -> Result<Option<Self>, PgError> {
        let timeline = server.timeline_at(at);
        let command = format!("START_REPLICATION PHYSICAL {at} TIMELINE {timeline}");
        let (mut wire, _session) = connection.into_parts();
        wire.send_query(&command).await?;
        let frame = wire.frame().await?;
        if frame.tag != b'W' {
            let error = error_in(frame);
            tracing::debug!(%error, %at, "the server refused to stream its WAL");
            return Ok(None);
        }
        Ok(Some(Self { wire }))
    }

    async fn next(&mut self) -> Result<WalChunk, PgError> {
        loop {
            let frame = self.wire.frame().await?;
            match (frame.tag, frame.body.first()) {
                (b'd', Some(b'w')) => {
                    let bytes = frame.body.get(DATA_HEADER_BYTES..).unwrap_or_default();
                    return Ok(WalChunk::Bytes(bytes.to_vec()));
                }
                // Keepalives are not answered. The server tolerates this until
                // `wal_sender_timeout`.
                (b'd', _) => {}
                (b'c', _) => return Ok(WalChunk::End),
                _ => {
                    let error = error_in(frame);
                    tracing::debug!(%error, "the server refused to stream its WAL at that position");
                    return Ok(WalChunk::Refused);
                }
            }
        }
    }
}
