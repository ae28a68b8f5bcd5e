//! The consumer's copy of the table, built from its stream alone, and the checks on that stream.
//!
//! The copy works like a simple consumer: it stores rows by key, overwrites them with each message
//! and reapplies redelivered changes. It stores hashes ([`super::digest`]) instead of values. Keys
//! are dense, so rows are kept in a paged array indexed by key.
//!
//! # Checks on each message
//!
//! - *splice*: within a session, a row's version never decreases. Every write increases the
//!   version, and a session delivers changes in order. So a dumped row with a lower version than
//!   already delivered came after a newer change. A change whose version is not higher than that of
//!   the preceding row came too late. After a disconnect the gateway redelivers unacknowledged
//!   messages, so the check restarts with each session.
//! - *shape*: dumped rows are complete UPDATEs without an old image, from the requested table.
//!   Columns, types and column order match the table. Values are binary.
//!
//! The final comparison with the table ([`Copy::compare`]) finds missing, wrong and extra rows.

use pgcapture_proto::pgcapture::{Change, Field, change::Operation, field::Value};

use super::{
    digest::Digest,
    table::{COLUMNS, Image, Row, SCHEMA, TABLE, WIDE},
};
use crate::{checkers::findings::Findings, history::row::integer};

/// Rows per page of the array.
const PAGE_ROWS: usize = 1 << 16;

/// Upper bound for keys. A larger key means that the run is broken.
const KEYS_MAX: usize = 1 << 30;

/// The state of one key.
#[derive(Clone, Copy, Debug)]
struct Slot {
    /// The latest version seen, or -1 if unknown. A deleted row may only reappear with a higher
    /// version.
    version: i64,
    /// The session that delivered this version.
    session: u32,
    is_present: bool,
    narrow: Digest,
    wide: [Digest; WIDE],
}

impl Slot {
    const EMPTY: Self = Self {
        version: -1,
        session: 0,
        is_present: false,
        narrow: Digest::UNKNOWN,
        wide: [Digest::UNKNOWN; WIDE],
    };
}

#[derive(Debug, Default)]
pub struct Copy {
    pages: Vec<Option<Box<[Slot]>>>,
    session: u32,
    /// Set for a consumer that requested no dump. It must receive no dumped rows, and it stores
    /// nothing.
    is_bystander: bool,
    /// Dumped rows received.
    pub dumped_rows: u64,
    /// Changes of the table received.
    pub changes: u64,
    /// Violations found in the stream.
    pub findings: Findings,
}

impl Copy {
    /// Creates the copy for a consumer that requested no dump.
    #[must_use]
    pub fn bystander() -> Self {
        Self {
            is_bystander: true,
            ..Self::default()
        }
    }

    /// Starts a new session, in which unacknowledged messages may be redelivered.
    pub fn begin_session(&mut self) {
        self.session += 1;
    }

    /// Applies a message. `is_existing` marks a dumped row, whose checkpoint has no LSN.
    pub fn apply(&mut self, change: &Change, is_existing: bool) {
        let name = (change.schema.as_str(), change.table.as_str());
        if self.is_bystander {
            self.changes += u64::from(!is_existing);
            self.dumped_rows += u64::from(is_existing);
            if is_existing {
                let name = format!("{}.{}", change.schema, change.table);
                self.findings.add("isolation/row_of_another_uri", || name);
            }
        } else if is_existing {
            self.dumped_rows += 1;
            self.apply_dumped(change, name == (SCHEMA, TABLE));
        } else if name == (SCHEMA, TABLE) {
            self.changes += 1;
            self.apply_change(change);
        }
    }

    fn apply_dumped(&mut self, change: &Change, is_ours: bool) {
        if !is_ours {
            let name = format!("{}.{}", change.schema, change.table);
            self.findings.add("isolation/row_not_asked_for", || name);
            return;
        }
        if change.op() != Operation::Update || !change.old.is_empty() {
            let what = format!("{:?} with {} old columns", change.op(), change.old.len());
            self.findings.add("shape/existing_row", || what);
        }
        let Some(row) = self.read(&change.new, true) else {
            return;
        };
        let Some(before) = self.slot(row.id).copied() else {
            return;
        };
        let is_known = before.session == self.session;
        self.put(&row);
        let comes_back = !before.is_present && row.version == before.version;
        if is_known && (row.version < before.version || comes_back) {
            let (id, version) = (row.id, row.version);
            self.findings.add("splice/row_behind_newer_change", || {
                format!("key {id}: version {version} of a dump after {before:?}")
            });
        }
    }

    fn apply_change(&mut self, change: &Change) {
        let old_id = change
            .old
            .iter()
            .find(|field| field.name == "id")
            .and_then(integer);
        if change.op() == Operation::Delete {
            match old_id {
                Some(id) => self.remove(id, None),
                None => self.findings.add("shape/delete_without_key", String::new),
            }
            return;
        }
        let is_insert = change.op() == Operation::Insert;
        let Some(mut row) = self.read(&change.new, is_insert) else {
            return;
        };
        let moved_from = old_id.filter(|old| *old != row.id);
        self.check_order(&row);
        let Some(own) = self.slot(row.id).copied() else {
            return;
        };
        // A key change onto an existing key is a redelivery. The values stored there are at least
        // as new.
        let source = match moved_from {
            Some(old) if !own.is_present => self.slot(old).copied().unwrap_or(Slot::EMPTY),
            Some(_) | None => own,
        };
        if source.is_present && !is_insert {
            fill(&mut row.wide, &source.wide);
        }
        self.put(&row);
        if let Some(old) = moved_from {
            self.remove(old, Some(row.version));
        }
    }

    fn check_order(&mut self, row: &Row) {
        let session = self.session;
        let Some(before) = self.slot(row.id).copied() else {
            return;
        };
        if before.session == session && row.version <= before.version {
            let (id, version) = (row.id, row.version);
            self.findings.add("splice/change_after_newer_row", || {
                format!("key {id}: change with version {version} after {before:?}")
            });
        }
    }

    /// Removes a key. `by` is the version of the update that moved the row to another key.
    fn remove(&mut self, id: i64, by: Option<i64>) {
        let session = self.session;
        let Some(slot) = self.slot(id) else { return };
        let known = (slot.session == session).then_some(slot.version);
        let version = by.or(known).unwrap_or(-1);
        *slot = Slot {
            version,
            session,
            ..Slot::EMPTY
        };
    }

    /// Parses a row image. If `is_whole` is set, no column may be omitted.
    fn read(&mut self, fields: &[Field], is_whole: bool) -> Option<Row> {
        let mut image = Image::default();
        let mut fields = fields.iter().peekable();
        for (index, column) in COLUMNS.iter().enumerate() {
            let Some(field) = fields.next_if(|field| field.name == column.name) else {
                if !column.is_wide || is_whole {
                    self.findings
                        .add("shape/column_missing", || column.name.to_owned());
                }
                if column.is_wide {
                    image.leave_out();
                }
                continue;
            };
            if field.oid != column.oid {
                let what = format!("{}: {}", column.name, field.oid);
                self.findings.add("shape/type", || what);
            }
            let value = match &field.value {
                None => None,
                Some(Value::Binary(bytes)) => Some(bytes.as_ref()),
                Some(Value::Text(text)) => {
                    self.findings
                        .add("shape/not_binary", || column.name.to_owned());
                    Some(text.as_bytes())
                }
            };
            image.add(index, value);
        }
        if let Some(field) = fields.next() {
            let name = field.name.clone();
            self.findings.add("shape/column_out_of_place", || name);
        }
        let row = image.finish();
        if row.is_none() {
            self.findings.add("shape/row_without_key", String::new);
        }
        row
    }

    fn slot(&mut self, id: i64) -> Option<&mut Slot> {
        let at = usize::try_from(id).ok().filter(|at| *at < KEYS_MAX);
        let Some(at) = at else {
            self.findings
                .add("copy/key_never_written", || format!("key {id}"));
            return None;
        };
        let (page, offset) = (at / PAGE_ROWS, at % PAGE_ROWS);
        if page >= self.pages.len() {
            self.pages.resize_with(page + 1, || None);
        }
        let page = self.pages.get_mut(page)?;
        let rows = page.get_or_insert_with(|| vec![Slot::EMPTY; PAGE_ROWS].into());
        rows.get_mut(offset)
    }

    /// Stores a row as delivered by the current session.
    fn put(&mut self, row: &Row) {
        let session = self.session;
        if let Some(slot) = self.slot(row.id) {
            *slot = Slot {
                version: row.version,
                session,
                is_present: true,
                narrow: row.narrow,
                wide: row.wide,
            };
        }
    }

    /// Compares a row of the table with the copy and removes it from the copy. Rows that remain at
    /// the end are extra.
    pub fn compare(&mut self, row: &Row) {
        let id = row.id;
        let Some(slot) = self.slot(id) else { return };
        let own = std::mem::replace(slot, Slot::EMPTY);
        if !own.is_present {
            self.findings.add("copy/row_missing", || {
                format!("key {id}, version {}", row.version)
            });
        } else if own.version != row.version {
            let (version, theirs) = (own.version, row.version);
            self.findings.add("copy/row_outdated", || {
                format!("key {id}: version {version}, the table has {theirs}")
            });
        } else if own.wide.contains(&Digest::UNKNOWN) {
            self.findings.add("copy/row_incomplete", || {
                format!(
                    "key {id}, version {}: a wide column was never delivered",
                    row.version
                )
            });
        } else if own.wide != row.wide || own.narrow != row.narrow {
            let what = if own.narrow == row.narrow {
                "wide"
            } else {
                "narrow"
            };
            self.findings.add("copy/row_different", || {
                format!(
                    "key {id}, version {}: the {what} columns differ",
                    row.version
                )
            });
        }
    }

    /// Reports the rows that remain in the copy after the comparison.
    pub fn finish_comparison(&mut self) {
        for (page, rows) in (0_usize..).zip(&self.pages) {
            let rows = rows.iter().flat_map(|rows| rows.iter());
            for (offset, slot) in (0_usize..).zip(rows) {
                if slot.is_present {
                    let (id, version) = (page * PAGE_ROWS + offset, slot.version);
                    self.findings.add("copy/row_too_many", || {
                        format!("key {id}, version {version}")
                    });
                }
            }
        }
    }
}

/// Fills in the wide columns that an update omitted.
fn fill(wide: &mut [Digest; WIDE], from: &[Digest; WIDE]) {
    for (own, previous) in wide.iter_mut().zip(from) {
        if *own == Digest::UNKNOWN {
            *own = *previous;
        }
    }
}
