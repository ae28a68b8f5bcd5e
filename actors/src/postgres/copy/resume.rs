//! What is kept of a copy that was cut off.
//!
//! A snapshot ends with its session, so the next attempt has a newer one. A piece stays if it is the same in both: its
//! table has the same file, its pages have as many rows as were brought, and none of them was written by a transaction
//! that the old snapshot may not have seen. Every other piece is taken out again. Its rows on the replica are those
//! with the `xmin` of its note in `pgcapture.copied_pieces`, which was written in the same transaction. So the finished
//! copy is that of the last snapshot alone.

use std::collections::BTreeMap;

use pgcapture_engine::{
    copy::{Piece, TableSize},
    coverage::sql_name,
    lsn::Lsn,
};

use super::{CopyError, CopyTable, Plan, Snapshot, Target, target::signature_sql};
use crate::postgres::{
    Connection, quote_literal,
    row::{Row, flag, owned, parsed},
};

/// Numbers of transactions go round: beyond so many the age of a row says nothing.
const TRANSACTIONS_MAX: u64 = 1 << 30;

const NOTES: &str =
    "SELECT place, first_page, file, row_count, horizon, xmin FROM pgcapture.copied_pieces";

/// A copy that can be gone on with.
#[derive(Debug)]
pub struct Unfinished {
    /// The tables' sizes by which it was cut.
    pub sizes: Vec<TableSize>,
}

/// Returns the statement that notes a piece. It fails once another attempt has taken the copy over.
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
    /// Takes over an unfinished copy of the same tables, made by the statements `schema`, from an earlier moment of the
    /// same history; `at` is the snapshot's position in the log.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn take_over(
        &mut self,
        id: &str,
        (snapshot, at): (&Snapshot, Lsn),
        plan: &Plan,
        schema: &str,
    ) -> Result<Option<Unfinished>, CopyError> {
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
            .map(|sizes| Unfinished { sizes }))
    }

    /// Takes out the pieces that have changed on the source, whose session is in the new snapshot, and returns those
    /// that are to be brought.
    ///
    /// # Errors
    ///
    /// What either side refuses.
    pub async fn missing(
        &mut self,
        (source, snapshot): (&mut Connection, &Snapshot),
        plan: &Plan,
        pieces: &[Piece],
    ) -> Result<Vec<Piece>, CopyError> {
        let doing = "go on with an unfinished copy";
        let notes = self
            .connection
            .query(NOTES)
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
                let sql = take_out_sql(table, &changed, keeps_some);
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
    // The rollback gives the table's lock back.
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

/// Returns the transaction that takes out what these transactions of the replica have written.
fn take_out_sql(table: &CopyTable, writers: &[String], keeps_some: bool) -> String {
    let name = sql_name(&table.name);
    let theirs = format!("xmin = ANY ('{{{}}}'::xid[])", writers.join(","));
    let rows = match keeps_some {
        true => format!("DELETE FROM ONLY {name} WHERE {theirs}"),
        false => format!("TRUNCATE ONLY {name}"),
    };
    // The planner would otherwise evaluate the constant calls in the table's checks.
    format!(
        "SET LOCAL constraint_exclusion = off; {rows}; DELETE FROM pgcapture.copied_pieces WHERE {theirs}"
    )
}
