//! Resumes an interrupted initial copy.
//!
//! A snapshot ends with its session, so the next attempt uses a newer one. A copied piece is kept
//! if it is identical in both snapshots:
//!
//! - Its table has the same file.
//! - Its pages have as many rows as were copied.
//! - None of those rows was written by a transaction that the old snapshot may not have seen.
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

use super::{CopyError, CopyTable, Plan, Snapshot, Target, target::signature_sql};
use crate::postgres::{
    Connection, quote_literal,
    row::{Row, flag, owned, parsed},
};

/// Transaction IDs wrap around, so a row's age is meaningless after this many transactions.
const TRANSACTIONS_MAX: u64 = 1 << 30;

const COPIED_PIECES: &str =
    "SELECT place, first_page, file, row_count, horizon, xmin FROM pgcapture.copied_pieces";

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
        (snapshot, at): (&Snapshot, Lsn),
        plan: &Plan,
        schema: &str,
    ) -> Result<Option<UnfinishedCopy>, CopyError> {
        let sql = format!(
            "WITH ours AS (UPDATE pgcapture.copies SET snapshot = {}, at = '{at}' WHERE id = {} \
             AND signature = {} AND at BETWEEN '{}' AND '{at}' RETURNING pages, bytes) \
             SELECT unnest(pages), unnest(bytes) FROM ours",
            quote_literal(snapshot.name()),
            quote_literal(id),
            signature_sql(plan, schema),
            Lsn::ZERO.in_incarnation(at.incarnation()),
        );
        let rows = self
            .connection
            .query(&sql)
            .await
            .map_err(CopyError::on_target("look for an unfinished copy"))?;
        let sizes = rows.iter().map(|row| {
            Some(TableSize {
                pages: parsed(row, 0)?,
                bytes: parsed(row, 1)?,
            })
        });
        let sizes: Option<Vec<_>> = sizes.collect();
        Ok(sizes
            .filter(|sizes| !sizes.is_empty())
            .map(|sizes| UnfinishedCopy { sizes }))
    }

    /// Deletes the pieces that have changed on the source, and returns the pieces that still need
    /// copying. `source` must have joined the new snapshot.
    pub async fn missing(
        &mut self,
        (source, snapshot): (&mut Connection, &Snapshot),
        plan: &Plan,
        pieces: &[Piece],
    ) -> Result<Vec<Piece>, CopyError> {
        let doing = "resume an unfinished copy";
        let notes = self
            .connection
            .query(COPIED_PIECES)
            .await
            .map_err(CopyError::on_target(doing))?;
        let notes: BTreeMap<(Option<usize>, Option<u32>), &Row> = notes
            .iter()
            .map(|row| ((parsed(row, 0), parsed(row, 1)), row))
            .collect();
        let mut missing = Vec::new();
        for pieces in pieces.chunk_by(|a, b| a.table == b.table) {
            let Some(table) = pieces.first().and_then(|it| plan.tables.get(it.table)) else {
                continue;
            };
            let (mut changed, mut keeps_some) = (Vec::new(), false);
            for piece in pieces {
                let note = notes.get(&(Some(piece.table), Some(piece.pages.first)));
                match note {
                    Some(note) if is_unchanged(source, snapshot, table, piece, note).await? => {
                        keeps_some = true;
                    }
                    Some(_) | None => {
                        changed.extend(note.map(|note| owned(note, 5)));
                        missing.push(*piece);
                    }
                }
            }
            if !changed.is_empty() {
                let sql = delete_pieces_sql(table, &changed, keeps_some);
                self.connection
                    .query(&sql)
                    .await
                    .map_err(CopyError::on_target(doing))?;
            }
        }
        Ok(missing)
    }
}

async fn is_unchanged(
    source: &mut Connection,
    snapshot: &Snapshot,
    table: &CopyTable,
    piece: &Piece,
    note: &Row,
) -> Result<bool, CopyError> {
    let [Some(file), Some(row_count), Some(horizon)] = [2, 3, 4].map(|at| parsed::<u64>(note, at))
    else {
        return Ok(false);
    };
    if snapshot.horizon.abs_diff(horizon) > TRANSACTIONS_MAX {
        return Ok(false);
    }
    // The rollback releases the table lock.
    let sql = format!(
        "SAVEPOINT piece; {}; SELECT count(*) = {row_count} \
         AND count(*) FILTER (WHERE age(xmin) BETWEEN 0 AND age('{horizon}'::xid8::xid)) = 0 FROM {}; \
         ROLLBACK TO piece; RELEASE piece",
        table.lock_sql(),
        table.rows_sql(piece.pages)
    );
    let rows = source.query(&sql).await;
    let rows = rows.map_err(CopyError::on_source(format!("read {}", table.name)))?;
    Ok(
        matches!(&rows[..], [locked, counted] if flag(locked, 0) && parsed(locked, 1) == Some(file) && flag(counted, 0)),
    )
}

/// Returns a transaction that deletes the rows written by the replica transactions in `writers`.
fn delete_pieces_sql(table: &CopyTable, writers: &[String], keeps_some: bool) -> String {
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
