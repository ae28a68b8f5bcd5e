//! Copies rows by piping the source's `COPY TO` into the replica's `COPY FROM`.
//!
//! `CopyData` messages have the same format in both directions, so they are forwarded unchanged.
//! Rows are never parsed.

use bytes::BytesMut;
use pgcapture_engine::{
    apply::{guard::Guard, initial_copy::Piece, muting::Muting},
    codes::initial_copy as codes,
    dump::PageRange,
    tables::coverage::sql_name,
};
use postgres_protocol::message::{backend::Message, frontend};

use super::{CopyError, CopyTable, Snapshot, resume, session, tables::locked_file, target};
use crate::postgres::{
    Config, Connection, PgError,
    connection::{
        copy,
        framing::frame_bytes,
        wire::{Wire, parse},
    },
    guard::{self, COPY_TO_STAGE, GuardOptions, PORTABLE_TEXT, staging_sql},
    read_guard,
};

/// Tag of `CopyData`, in both directions.
const COPY_DATA: u8 = b'd';
/// Tag of `CopyInResponse`: the server is ready for rows.
const COPY_IN_RESPONSE: u8 = b'G';
/// Tag of `ErrorResponse`.
const ERROR: u8 = b'E';

/// A source session and a replica session that copy pieces one at a time.
#[derive(Debug)]
pub struct Stream {
    source: Connection,
    target: Connection,
}

impl Stream {
    /// Connects to the source and the replica.
    pub async fn open(source: &Config, target: &Config) -> Result<Self, CopyError> {
        let source = session::connect(source).await;
        let source = source.map_err(CopyError::on_source("connect"))?;
        let mut target = target::connect(target).await?;
        // Only the copy's last transaction must be durable, and its commit also flushes all earlier
        // ones. The tables of an extension already have their triggers and foreign keys, which must not fire.
        let settings = "SET synchronous_commit = off; SET session_replication_role = replica";
        let relaxed = target.batch_execute(settings).await;
        relaxed.map_err(CopyError::on_target("connect"))?;
        Ok(Self { source, target })
    }

    /// Copies the rows of a piece and records the piece as copied, in one transaction.
    ///
    /// # Errors
    ///
    /// After an error on either side, the stream cannot be reused.
    pub async fn copy_piece(
        &mut self,
        snapshot: &Snapshot,
        table: &CopyTable,
        piece: &Piece,
    ) -> Result<(), CopyError> {
        let writing = || CopyError::on_target(format!("write {}", table.name));
        self.target
            .batch_execute("BEGIN")
            .await
            .map_err(writing())?;
        // The source's triggers and rules do not exist here yet, and `Target::transfer_to_stand_ins` has set
        // the owners.
        let (target, muting) = (&mut self.target, Muting::default());
        let options = GuardOptions::exclusive(true);
        let prepared =
            guard::prepare(target, &muting, &table.name, |it| table.omits(it), options).await;
        let guard = prepared.map_err(writing())?.guard;
        let (file, row_count) = copy_pages(
            &mut self.source,
            &mut target.wire,
            snapshot,
            table,
            guard.as_ref(),
            piece.pages,
        )
        .await?;
        let done = resume::done_sql(snapshot, piece, file, row_count);
        self.target
            .batch_execute(&format!("{done}; COMMIT"))
            .await
            .map_err(writing())
    }
}

/// Copies the rows of `pages`, as of `snapshot`, into the target table of the same name. Returns
/// the table's file number on the source and the row count. The target must be in a transaction.
pub(in crate::postgres) async fn copy_pages(
    source: &mut Connection,
    target: &mut Wire,
    snapshot: &Snapshot,
    table: &CopyTable,
    guard: Option<&Guard>,
    pages: PageRange,
) -> Result<(u32, u64), CopyError> {
    let name = &table.name;
    let reading = || CopyError::on_source(format!("read {name}"));
    let writing = || CopyError::on_target(format!("write {name}"));
    let source = &mut source.wire;
    let selected = guarded_rows_sql(source, table, pages)
        .await
        .map_err(reading())?;
    let begin = format!(
        "{}; {PORTABLE_TEXT}; {}",
        snapshot.begin_sql(),
        table.lock_sql()
    );
    let rows = source.query(&begin).await.map_err(reading())?;
    let Some(file) = locked_file(&rows).map_err(reading())? else {
        let text =
            format!("{name} was rewritten after the snapshot, or a column was renamed or dropped");
        return Err(CopyError::check(&codes::REWRITTEN, text));
    };
    let staging = guard.map(|guard| staging_sql(guard, &table.columns));
    let (read, write) = match &staging {
        Some((before, _)) => {
            target.query(before).await.map_err(writing())?;
            (table.read_records_sql(&selected), COPY_TO_STAGE.to_owned())
        }
        None => {
            if table.is_text {
                target.query(PORTABLE_TEXT).await.map_err(writing())?;
            }
            (table.read_sql(&selected), table.write_sql())
        }
    };
    begin_writing(target, &write).await.map_err(writing())?;
    let started = copy::begin(source, &read).await;
    started.map_err(reading())?;
    while source.peek_tag().await.map_err(reading())? == COPY_DATA {
        let size = whole_rows(source).map_err(reading())?;
        let rows = source.inbound.unread().get(..size).unwrap_or_default();
        target.send(rows).await.map_err(writing())?;
        source.inbound.consume(size);
        if has_pending_error(target).map_err(writing())? {
            // Stop now: after an error, the target discards all further rows.
            let rejected = target.read_response().await;
            return Err(writing()(rejected.err().unwrap_or(PgError::Closed)));
        }
    }
    copy::end(source).await.map_err(reading())?;
    let row_count = end_writing(target).await.map_err(writing())?;
    source.query("COMMIT").await.map_err(reading())?;
    if let Some((_, after)) = &staging {
        target.query(after).await.map_err(writing())?;
    }
    if staging.is_some() || table.is_text {
        // The caller may restore constraints whose `money` constants were printed in the default locale.
        let restored = target.query("SET LOCAL lc_monetary TO DEFAULT").await;
        restored.map_err(writing())?;
    }
    Ok((file, row_count))
}

/// Returns the SQL after `FROM` that selects the rows of `pages`, as the table's owner if necessary.
/// The session must not be in a transaction.
async fn guarded_rows_sql(
    source: &mut Wire,
    table: &CopyTable,
    pages: PageRange,
) -> Result<String, PgError> {
    // Wait for running DDL here, so that it does not commit just after the inspection.
    let name = sql_name(&table.name);
    let wait = format!("LOCK TABLE ONLY {name} IN ACCESS SHARE MODE; SELECT");
    source.query(&wait).await?;
    let rows = table.rows_sql(pages);
    let Some(code) = read_guard::inspect(source, table.oid).await? else {
        return Ok(rows);
    };
    let reader = code.reader(&table.name)?;
    if !code.is_installed {
        reader.install(source).await?;
    }
    Ok(reader.rows_sql(&table.name, &rows))
}

/// Ends `COPY … FROM STDIN` and returns the number of rows that the server accepted.
async fn end_writing(wire: &mut Wire) -> Result<u64, PgError> {
    let mut done = BytesMut::new();
    frontend::copy_done(&mut done);
    wire.send(&done).await?;
    let mut count = None;
    if wire.peek_tag().await? != ERROR
        && let Message::CommandComplete(body) = parse(wire.frame().await?)?
    {
        let tag = body.tag().map_err(PgError::Io)?;
        count = tag.strip_prefix("COPY ").and_then(|it| it.parse().ok());
    }
    wire.read_response().await?;
    count.ok_or_else(|| PgError::Protocol("a COPY without a row count".to_owned()))
}

/// Sends `COPY … FROM STDIN` and waits until the server is ready for rows.
async fn begin_writing(wire: &mut Wire, sql: &str) -> Result<(), PgError> {
    wire.send_query(sql).await?;
    match wire.peek_tag().await? {
        COPY_IN_RESPONSE => wire.frame().await.map(drop),
        _ => Err(wire.read_response().await.err().unwrap_or(PgError::Closed)),
    }
}

/// Returns the total size of the complete `CopyData` messages at the start of the receive buffer.
fn whole_rows(wire: &Wire) -> Result<usize, PgError> {
    let unread = wire.inbound.unread();
    let mut used = 0;
    loop {
        let rest = unread.get(used..).unwrap_or_default();
        match frame_bytes(rest, wire.inbound.frame_bytes_max())? {
            Some(size) if size <= rest.len() && rest.first() == Some(&COPY_DATA) => used += size,
            Some(_) | None => return Ok(used),
        }
    }
}

/// Checks, without blocking, whether the server has sent an error.
fn has_pending_error(wire: &mut Wire) -> Result<bool, PgError> {
    let room = wire.inbound.spare_capacity()?;
    let count = wire.transport.try_read(room).map_err(PgError::Io)?;
    match count {
        Some(0) => return Err(PgError::Closed),
        Some(count) => wire.inbound.filled(count),
        None => {}
    }
    let mut rest = wire.inbound.unread();
    while let Some(size) = frame_bytes(rest, wire.inbound.frame_bytes_max())? {
        if rest.first() == Some(&ERROR) {
            return Ok(true);
        }
        rest = rest.get(size..).unwrap_or_default();
    }
    Ok(false)
}
