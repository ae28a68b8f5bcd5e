//! Resumes an interrupted initial copy.
//!
//! A snapshot ends with its session, so the next attempt uses a newer one. A copied piece is kept
//! if it is identical in both snapshots:
//!
//! - Its table has the same file.
//! - Its pages have as many rows as were copied.
//! - None of those rows was written by a transaction that the old snapshot may not have seen.
//! - Its table has no code that would run when the query for these checks is planned.
//!
//! All other pieces are deleted from the replica. A piece's rows have the same `xmin` as its record
//! in `pgcapture.copied_pieces`, because one transaction wrote both. The finished copy therefore
//! matches the last snapshot exactly.

use std::collections::BTreeMap;

use pgcapture_engine::{
    apply::initial_copy::{Piece, TableSize},
    lsn::Lsn,
    tables::coverage::sql_name,
};

use super::{
    CopyError, CopyTable, Plan, Snapshot, Target, tables::locked_file, target::signature_text,
};
use crate::postgres::{
    Connection, PgError, guard::PORTABLE_TEXT, quote_literal, read_guard::has_planned_code,
};

/// Transaction IDs wrap around, so a row's age is meaningless after this many transactions.
const TRANSACTIONS_MAX: u64 = 1 << 30;

const COPIED_PIECES: &str =
    "SELECT place, first_page, file, row_count, horizon, xmin FROM pgcapture.copied_pieces";

const TAKE_OVER: &str = "WITH ours AS (UPDATE pgcapture.copies SET snapshot = $1, at = $2 WHERE id = $3 \
     AND signature = sha256(convert_to($4, 'UTF8')) AND at BETWEEN $5 AND $2 RETURNING pages, bytes) \
     SELECT unnest(pages) AS pages, unnest(bytes) AS bytes FROM ours";

/// A row of `pgcapture.copied_pieces`.
struct CopiedPiece {
    file: u32,
    row_count: u64,
    horizon: u64,
    /// The replica transaction that wrote the piece.
    writer: u32,
}

/// An interrupted copy that can be resumed.
#[derive(Debug)]
pub struct UnfinishedCopy {
    /// The table sizes that were used to split the copy into pieces.
    pub sizes: Vec<TableSize>,
}

/// Returns the statement that records a copied piece. It fails if another attempt has taken over
/// the copy.
pub(super) fn done_sql(snapshot: &Snapshot, piece: &Piece, file: u32, row_count: u64) -> String {
    format!(
        "INSERT INTO pgcapture.copied_pieces VALUES ({}, {}, {file}, {row_count}, \
         (SELECT {} FROM pgcapture.copies WHERE snapshot = {} FOR SHARE))",
        piece.table,
        piece.pages.first,
        snapshot.horizon,
        quote_literal(snapshot.name())
    )
}

impl Target {
    /// Takes over an unfinished copy. The copy must cover the same tables, have been created by the
    /// same `schema` statements, and come from an earlier snapshot in the same incarnation. `at` is
    /// the new snapshot's position in the change log.
    pub async fn take_over(
        &mut self,
        id: &str,
        snapshot: &Snapshot,
        at: Lsn,
        plan: &Plan,
        schema: &str,
    ) -> Result<Option<UnfinishedCopy>, CopyError> {
        let signature = signature_text(plan, schema);
        let (name, earliest) = (snapshot.name(), Lsn::ZERO.in_incarnation(at.incarnation()));
        let failed = || CopyError::on_target("look for an unfinished copy");
        let rows = self
            .connection
            .query(TAKE_OVER, &[&name, &at, &id, &signature, &earliest])
            .await
            .map_err(failed())?;
        let sizes = rows.iter().map(|row| {
            Ok(TableSize {
                pages: row.get("pages")?,
                bytes: row.get("bytes")?,
            })
        });
        let sizes: Result<Vec<_>, PgError> = sizes.collect();
        let sizes = sizes.map_err(failed())?;
        Ok((!sizes.is_empty()).then_some(UnfinishedCopy { sizes }))
    }

    /// Deletes the pieces that have changed on the source, and returns the pieces that still need
    /// copying. `source` must have joined the new snapshot.
    pub async fn missing(
        &mut self,
        source: &mut Connection,
        snapshot: &Snapshot,
        plan: &Plan,
        pieces: &[Piece],
    ) -> Result<Vec<Piece>, CopyError> {
        let doing = "resume an unfinished copy";
        let notes = copied_pieces(&mut self.connection).await;
        let notes = notes.map_err(CopyError::on_target(doing))?;
        if notes.is_empty() {
            return Ok(pieces.to_vec());
        }
        let mut inspector = snapshot.connect().await?;
        let mut missing = Vec::new();
        for pieces in pieces.chunk_by(|a, b| a.table == b.table) {
            let Some(table) = pieces.first().and_then(|it| plan.tables.get(it.table)) else {
                continue;
            };
            let (mut changed, mut keeps_some) = (Vec::new(), false);
            for piece in pieces {
                let note = notes.get(&(piece.table, piece.pages.first));
                match note {
                    Some(note)
                        if is_unchanged(source, &mut inspector, snapshot, table, piece, note)
                            .await? =>
                    {
                        keeps_some = true;
                    }
                    Some(_) | None => {
                        changed.extend(note.map(|note| note.writer));
                        missing.push(*piece);
                    }
                }
            }
            if !changed.is_empty() {
                let sql = delete_pieces_sql(table, &changed, keeps_some);
                self.connection
                    .batch_execute(&sql)
                    .await
                    .map_err(CopyError::on_target(doing))?;
            }
        }
        Ok(missing)
    }
}

/// Returns the copied pieces by table index and first page.
async fn copied_pieces(
    replica: &mut Connection,
) -> Result<BTreeMap<(usize, u32), CopiedPiece>, PgError> {
    let mut pieces = BTreeMap::new();
    for row in replica.query(COPIED_PIECES, &[]).await? {
        let piece = CopiedPiece {
            file: row.get("file")?,
            row_count: row.get("row_count")?,
            horizon: row.get("horizon")?,
            writer: row.get("xmin")?,
        };
        pieces.insert((row.get("place")?, row.get("first_page")?), piece);
    }
    Ok(pieces)
}

async fn is_unchanged(
    source: &mut Connection,
    inspector: &mut Connection,
    snapshot: &Snapshot,
    table: &CopyTable,
    piece: &Piece,
    note: &CopiedPiece,
) -> Result<bool, CopyError> {
    let (row_count, horizon) = (note.row_count, note.horizon);
    if snapshot.horizon.abs_diff(horizon) > TRANSACTIONS_MAX {
        return Ok(false);
    }
    let compared = async {
        let lock = format!("SAVEPOINT piece; {PORTABLE_TEXT}; {}", table.lock_sql());
        let mut is_same = locked_file(&source.simple_query(&lock).await?)? == Some(note.file)
            && !has_planned_code(inspector, table.oid).await?;
        if is_same {
            let sql = format!(
                "SELECT count(*) = {row_count} \
                 AND count(*) FILTER (WHERE age(xmin) BETWEEN 0 AND age('{horizon}'::xid8::xid)) = 0 FROM {}",
                table.rows_sql(piece.pages)
            );
            is_same = source.query_value(&sql, &[]).await?;
        }
        // The rollback releases the table lock.
        source
            .batch_execute("ROLLBACK TO piece; RELEASE piece")
            .await?;
        Ok::<_, PgError>(is_same)
    };
    let compared = compared.await;
    compared.map_err(CopyError::on_source(format!("read {}", table.name)))
}

/// Returns a transaction that deletes the rows written by the replica transactions in `writers`.
fn delete_pieces_sql(table: &CopyTable, writers: &[u32], keeps_some: bool) -> String {
    let writers: Vec<_> = writers.iter().map(u32::to_string).collect();
    let name = sql_name(&table.name);
    let theirs = format!("xmin = ANY ('{{{}}}'::xid[])", writers.join(","));
    let rows = match keeps_some {
        true => format!("DELETE FROM ONLY {name} WHERE {theirs}"),
        false => format!("TRUNCATE ONLY {name}"),
    };
    // The planner would otherwise evaluate constant function calls in the table's CHECK
    // constraints.
    format!(
        "SET LOCAL constraint_exclusion = off; {rows}; DELETE FROM pgcapture.copied_pieces WHERE {theirs}"
    )
}
