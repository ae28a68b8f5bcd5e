//! Encodes the changes of a committed transaction as pgoutput messages, like `pgoutput.c` and
//! `proto.c`.
//!
//! The decoder does not need Origin and Type messages, or the Relation message of a partition that
//! is published as its root. They are not written.

use std::{collections::BTreeMap, mem};

use bytes::BufMut as _;

use super::{
    catalog::{Catalog, Rows, Table},
    catalog_rows::FileNode,
    event::{Change, Kind},
    fallback::FallbackReason,
    fields::words,
    past::Past,
    reorder::Changes,
    send::Column,
    toast::{Toast, plain_bytes},
    tuple::{Datum, Tuple},
    validity::TransactionEnds,
};
use crate::{
    decode::pgoutput::{Begin, Commit},
    lsn::Lsn,
};

/// The buffer capacity that is retained after a larger message.
const RETAINED_BYTES_MAX: usize = 1 << 20;

/// The result of encoding one change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    /// The change produces no message.
    Nothing,
    /// The change's message was written.
    Message,
    /// A message that must precede the change was written. Pass the same change again.
    Preface,
    /// Nothing was written, because the catalog does not contain the change's file.
    UnknownFile,
    /// Nothing was written, because no definition is known for the row that ends at this LSN.
    Undefined(FileNode, Lsn),
}

/// The table definitions, and the positions that decide which of them applies to a change.
#[derive(Debug)]
pub(super) struct Definitions {
    pub(super) catalog: Catalog,
    pub(super) past: Past,
    pub(super) ended: TransactionEnds,
}

#[derive(Debug, Default)]
pub(super) struct Output {
    /// The most recently written message.
    pub(super) message: Vec<u8>,
    /// The number of old rows written for partitions with defaults, for which pgoutput in
    /// PostgreSQL 14 may send NULL instead.
    pub(super) partition_default_count: u64,
    /// The pending Begin, which is written before the first change that produces a message.
    begin: Option<Begin>,
    pub(super) toast: Toast,
    /// The speculative insert that awaits confirmation.
    speculative: Changes,
    /// The end of the last row that the transaction has sent.
    pub(super) last_row: Lsn,
    /// The last Relation message of each table that also has a past definition, by OID.
    pub(super) descriptions: BTreeMap<u32, Vec<u8>>,
    xid: u32,
}

impl Output {
    pub(super) const fn begin(&mut self, begin: Begin) {
        (self.begin, self.xid, self.last_row) = (Some(begin), begin.xid, Lsn::ZERO);
    }

    /// Ends the transaction. Returns whether the Commit message must be sent, which it must only if
    /// the Begin was.
    pub(super) fn commit(&mut self, commit: Commit) -> bool {
        self.toast.clear();
        self.speculative.clear();
        self.start(b'C').put_u8(0);
        self.message.shrink_to(RETAINED_BYTES_MAX);
        self.message.put_u64(commit.commit_lsn.0);
        self.message.put_u64(commit.end_lsn.0);
        self.message.put_i64(commit.commit_time.0);
        self.begin.take().is_none()
    }

    #[inline]
    pub(super) fn change(
        &mut self,
        change: &Change<'_>,
        definitions: &mut Definitions,
    ) -> Result<Written, FallbackReason> {
        match change.kind {
            Kind::Insert | Kind::MultiInsert => self.row(b'I', change, definitions),
            Kind::Update => self.row(b'U', change, definitions),
            Kind::Delete => self.row(b'D', change, definitions),
            Kind::Speculative => {
                self.speculative.clear();
                self.speculative.push(change);
                Ok(Written::Nothing)
            }
            Kind::Confirm => {
                let speculative = mem::take(&mut self.speculative);
                let (row, _) = speculative.peek().ok_or_else(|| malformed(change))?;
                let written = self.row(b'I', &row, definitions);
                self.speculative = speculative;
                written
            }
            Kind::SpeculativeAbort => {
                self.speculative.clear();
                self.toast.clear();
                Ok(Written::Nothing)
            }
            Kind::Chunk => {
                let added = self.toast.add(change.new).map(|()| Written::Nothing);
                added.ok_or(FallbackReason::Limit(
                    "the size of a row's TOASTed values is",
                ))
            }
            Kind::Message if self.write_begin() => Ok(Written::Preface),
            Kind::Message => {
                self.logical(change, true);
                Ok(Written::Message)
            }
            Kind::Truncate => self.truncate(change, definitions),
        }
    }

    pub(super) fn logical(&mut self, change: &Change<'_>, is_transactional: bool) {
        self.start(b'M').put_u8(is_transactional.into());
        self.message.put_u64(change.lsn.0);
        self.message.put_slice(change.old);
        self.message.put_u32(change.new.len() as u32);
        self.message.put_slice(change.new);
    }

    fn row(
        &mut self,
        letter: u8,
        change: &Change<'_>,
        definitions: &mut Definitions,
    ) -> Result<Written, FallbackReason> {
        let Definitions {
            catalog,
            past,
            ended,
        } = definitions;
        let mut unpublished = Rows::Unpublished;
        let rows = if let Some(file) = catalog.by_node(change.file) {
            match file.validity.holds(change.lsn, ended) {
                true => Some(&mut file.rows),
                false if past.is_unsent(change.file, change.lsn) => Some(&mut unpublished),
                false => past.rows(change.file, change.lsn),
            }
        } else if !catalog.snapshot.sees(self.xid) {
            return Ok(Written::UnknownFile);
        } else if past.excludes_unknown_files(change.lsn, ended) {
            Some(&mut unpublished)
        } else {
            past.rows(change.file, change.lsn)
        };
        let Some(rows) = rows else {
            return Ok(Written::Undefined(change.file, change.lsn));
        };
        let written = match rows {
            Rows::Published(table) if table.operations.contains(&letter) => {
                if self.write_preface(table) {
                    return Ok(Written::Preface);
                }
                self.write_row(letter, change, table)
                    .map_err(|column| match column {
                        Some(column) => FallbackReason::Value {
                            table: table.name.clone(),
                            column: column.to_owned(),
                        },
                        None => malformed(change),
                    })?;
                if table.has_partition_defaults && !change.old.is_empty() {
                    self.partition_default_count += 1;
                }
                self.last_row = change.lsn;
                Written::Message
            }
            Rows::Published(_) | Rows::Unpublished => Written::Nothing,
            Rows::Unknown(reason) => return Err(*reason.clone()),
        };
        if change.kind != Kind::MultiInsert {
            self.toast.clear();
        }
        Ok(written)
    }

    #[cold]
    fn truncate(
        &mut self,
        change: &Change<'_>,
        definitions: &mut Definitions,
    ) -> Result<Written, FallbackReason> {
        let Definitions {
            catalog,
            past,
            ended,
        } = definitions;
        let mut published = Vec::new();
        for oid in words(change.new) {
            let Some(file) = catalog.by_oid(oid) else {
                if catalog.snapshot.sees(self.xid) && past.excludes_unknown_files(change.lsn, ended)
                {
                    continue;
                }
                return Ok(Written::UnknownFile);
            };
            if !file.validity.holds(change.lsn, ended) {
                return Err(FallbackReason::TableChanged(file.name.clone()));
            }
            match &mut file.rows {
                // A partition that is published as its root is not listed.
                Rows::Published(table) if table.oid == oid && table.operations.contains(&b'T') => {
                    if self.write_preface(table) {
                        return Ok(Written::Preface);
                    }
                    published.push(oid.to_be_bytes());
                }
                Rows::Published(_) | Rows::Unpublished => {}
                Rows::Unknown(reason) => return Err(*reason.clone()),
            }
        }
        if published.is_empty() {
            return Ok(Written::Nothing);
        }
        self.start(b'T').put_u32(published.len() as u32);
        self.message.put_slice(change.old);
        self.message.put_slice(published.as_flattened());
        Ok(Written::Message)
    }

    /// Writes the pending Begin or Relation message that must precede a change to `table`. Returns
    /// whether one was written.
    #[inline(always)]
    fn write_preface(&mut self, table: &mut Table) -> bool {
        if self.begin.is_some() {
            return self.write_begin();
        }
        let mut is_due = !mem::replace(&mut table.is_described, true);
        if let Some(last) = self.descriptions.get_mut(&table.oid)
            && *last != table.description
        {
            last.clone_from(&table.description);
            is_due = true;
        }
        if is_due {
            self.message.clone_from(&table.description);
        }
        is_due
    }

    /// Writes the pending Begin. Returns `false` if none is pending.
    #[inline]
    fn write_begin(&mut self) -> bool {
        let Some(begin) = self.begin.take() else {
            return false;
        };
        self.start(b'B').put_u64(begin.final_lsn.0);
        self.message.put_i64(begin.commit_time.0);
        self.message.put_u32(begin.xid);
        true
    }

    /// Fails with `Some(column)` if that column's value cannot be encoded, or with `None` if a
    /// tuple does not match the table.
    fn write_row<'t>(
        &mut self,
        letter: u8,
        change: &Change<'_>,
        table: &'t Table,
    ) -> Result<(), Option<&'t str>> {
        self.start(letter).put_u32(table.oid);
        if !change.old.is_empty() {
            self.message.push(table.old_letter);
            self.write_tuple(change.old, table)?;
        }
        if letter != b'D' {
            self.message.push(b'N');
            self.write_tuple(change.new, table)?;
        }
        Ok(())
    }

    fn write_tuple<'t>(&mut self, bytes: &[u8], table: &'t Table) -> Result<(), Option<&'t str>> {
        let whole = Tuple::new(bytes)
            .filter(|it| it.count <= table.columns.len())
            .ok_or(None)?;
        let (mut tuple, out) = (whole, &mut self.message);
        out.put_u16(table.sent.len() as u16);
        for &index in &table.sent {
            if index != tuple.index {
                // A partition's column order may differ from its root's.
                let from = if index < tuple.index { whole } else { tuple };
                tuple = seek(from, index, table).ok_or(None)?;
            }
            let column = table.columns.get(index).ok_or(None)?;
            let datum = tuple.next(column.storage).ok_or(None)?;
            if !column.put_fast(datum, out) {
                put_value(column, datum, &self.toast, out)?;
            }
        }
        Ok(())
    }

    #[inline]
    fn start(&mut self, letter: u8) -> &mut Vec<u8> {
        self.message.clear();
        self.message.push(letter);
        &mut self.message
    }
}

fn seek<'a>(mut tuple: Tuple<'a>, index: usize, table: &Table) -> Option<Tuple<'a>> {
    for column in table.columns.get(tuple.index..index)? {
        tuple.next(column.storage)?;
    }
    Some(tuple)
}

/// Slow path: writes any value with its kind byte. It is not inlined, so that the fast-path loop
/// keeps its registers.
#[inline(never)]
fn put_value<'t, 'v>(
    column: &'t Column,
    mut datum: Datum<'v>,
    toast: &'v Toast,
    out: &mut Vec<u8>,
) -> Result<(), Option<&'t str>> {
    if let Datum::External(pointer) = datum {
        datum = toast.resolve(pointer).ok_or(None)?;
    }
    if column.is_null(datum) {
        out.push(b'n');
    } else if matches!(datum, Datum::External(_)) {
        out.push(b'u');
    } else {
        out.push(b'b');
        // Check first, because decompressing allocates the whole value.
        let fits = out.len() + plain_bytes(datum) <= toast.bytes_max();
        let put = fits.then(|| column.put(datum, out)).flatten();
        put.filter(|()| out.len() <= toast.bytes_max())
            .ok_or(Some(column.name.as_str()))?;
    }
    Ok(())
}

const fn malformed(change: &Change<'_>) -> FallbackReason {
    FallbackReason::Malformed {
        what: "the row that ends",
        at: change.lsn,
    }
}
