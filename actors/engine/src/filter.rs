//! Decides which log entries a session gets.
//!
//! Looks at the first fields of an encoded `Change` only (operation, schema, table) and remembers
//! the verdict for each table, so that patterns run once a table and never once a row. Owns no
//! entry and never builds a protobuf value for a row.
//!
//! # Invariants
//!
//! - Our own bookkeeping is never delivered: `pgcapture.sources`, `pgcapture.ddl_patterns`, and the notices for replicas
//!   in `pgcapture.ddl_logs`.
//! - DDL that the extension `pgcapture` has recorded comes like any change: consumers rely on it. What our own event
//!   triggers record comes to whoever asks: they are made with a source, whose consumers know of no such table.
//! - What is not delivered is the gateway's to acknowledge.

pub mod go_regex;

use std::collections::HashMap;

use pgcapture_proto::pgcapture::Truncate;
use prost::{Message as _, encoding::decode_varint};

use crate::{
    apply::{change::Change, ddl::tag_of, effects::NOTICE_TAG},
    batch::{Entry, EntryKind, MalformedBatch},
    capture_options::CaptureOptions,
    checkpoint::Checkpoint,
    table_pattern::TablePattern,
};

/// Verdicts kept at once; beyond this the memory is cleared and learned again. A database with
/// more tables than this loses only the speed.
const REMEMBERED_TABLES_MAX: usize = 4_096;

/// Where DDL is recorded.
const DDL_LOGS: (&[u8], &[u8]) = (b"pgcapture", b"ddl_logs");

/// A column of that table that the extension does not have.
const OUR_COLUMN: &str = "search_path";

/// Selects entries for one session.
#[derive(Debug)]
pub struct Filter {
    options: CaptureOptions,
    /// Whether the table of recorded DDL was asked for by its name.
    names_ddl_logs: bool,
    /// Verdict by the encoded schema and table fields.
    remembered: HashMap<Box<[u8]>, bool>,
    /// The fields of the last change and their verdict: rows of one table come in runs.
    last: (Vec<u8>, bool),
}

/// The first fields of an encoded `Change`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangePeek<'a> {
    /// Wire number of the operation.
    pub operation: u32,
    /// Schema of the table.
    pub schema: &'a [u8],
    /// Name of the table.
    pub table: &'a [u8],
    /// Both fields as they are encoded, tags included.
    pub encoded_name: &'a [u8],
}

impl Filter {
    /// Makes the filter of a session.
    #[must_use]
    pub fn new(options: CaptureOptions) -> Self {
        Self {
            names_ddl_logs: names_ddl_logs(&options),
            options,
            remembered: HashMap::new(),
            last: (Vec::new(), false),
        }
    }

    /// Tells whether the session gets the entry.
    ///
    /// # Errors
    ///
    /// [`MalformedBatch`] when the entry is not what the log writes.
    #[inline]
    pub fn wants(&mut self, entry: &Entry<'_>) -> Result<bool, MalformedBatch> {
        match entry.kind {
            EntryKind::Change => {
                let peek = peek_change(entry.inner()?)?;
                if (peek.schema, peek.table) == DDL_LOGS {
                    return self.wants_ddl(entry, &peek);
                }
                Ok(self.wants_table(&peek) && self.options.operations.contains(peek.operation))
            }
            EntryKind::Begin | EntryKind::Commit => Ok(self.options.with_boundaries),
            EntryKind::Truncate if self.options.with_truncate => self.wants_truncate(entry),
            EntryKind::Logical => Ok(self.options.with_logical),
            EntryKind::Gap => Ok(self.options.with_gaps),
            EntryKind::Truncate | EntryKind::KeepAlive => Ok(false),
        }
    }

    /// Tells whether the session gets a row of a dump, an encoded `pgcapture.Message`. It is no
    /// operation on the table, so only the table is looked at.
    ///
    /// # Errors
    ///
    /// [`MalformedBatch`] when it is not what a dump writes.
    pub fn wants_row(&mut self, payload: &[u8]) -> Result<bool, MalformedBatch> {
        let entry = Entry {
            checkpoint: Checkpoint::default(),
            kind: EntryKind::Change,
            payload,
        };
        let tag = payload.first().copied();
        if tag.and_then(EntryKind::from_tag) != Some(EntryKind::Change) {
            return Err(MalformedBatch);
        }
        Ok(self.wants_table(&peek_change(entry.inner()?)?))
    }

    /// A statement that changed the schema concerns whoever wants them, whichever tables he reads.
    fn wants_ddl(
        &mut self,
        entry: &Entry<'_>,
        peek: &ChangePeek<'_>,
    ) -> Result<bool, MalformedBatch> {
        let change = Change::parse(entry.inner()?)?;
        let is_ours = change.new.iter().any(|field| field.name == OUR_COLUMN);
        if is_ours && tag_of(&change) == NOTICE_TAG {
            return Ok(false);
        }
        if self.options.with_ddl {
            return Ok(true);
        }
        if !self.wants_table(peek) || !self.options.operations.contains(peek.operation) {
            return Ok(false);
        }
        Ok(self.names_ddl_logs || !is_ours)
    }

    #[inline]
    fn wants_table(&mut self, peek: &ChangePeek<'_>) -> bool {
        if self.last.0 == peek.encoded_name {
            return self.last.1;
        }
        let verdict = if let Some(verdict) = self.remembered.get(peek.encoded_name) {
            *verdict
        } else {
            let verdict = self.decide(peek.schema, peek.table);
            if self.remembered.len() >= REMEMBERED_TABLES_MAX {
                self.remembered.clear();
            }
            self.remembered.insert(peek.encoded_name.into(), verdict);
            verdict
        };
        self.last.0.clear();
        self.last.0.extend_from_slice(peek.encoded_name);
        self.last.1 = verdict;
        verdict
    }

    /// A truncation is wanted when one of its tables is.
    fn wants_truncate(&self, entry: &Entry<'_>) -> Result<bool, MalformedBatch> {
        let truncate = Truncate::decode(entry.inner()?).map_err(|_| MalformedBatch)?;
        Ok(truncate
            .relations
            .iter()
            .any(|relation| self.decide(relation.schema.as_bytes(), relation.table.as_bytes())))
    }

    fn decide(&self, schema: &[u8], table: &[u8]) -> bool {
        if schema == b"pgcapture" && matches!(table, b"sources" | b"ddl_patterns") {
            return false;
        }
        let schema = String::from_utf8_lossy(schema);
        let table = String::from_utf8_lossy(table);
        let options = &self.options;
        let is_in = |patterns: &[TablePattern]| {
            patterns
                .iter()
                .any(|pattern| pattern.matches(&schema, &table))
        };
        options
            .table_regex
            .as_ref()
            .is_none_or(|regex| regex.is_match(&table))
            && (options.tables.is_empty() || is_in(&options.tables))
            && !is_in(&options.exclude_tables)
    }
}

fn names_ddl_logs(options: &CaptureOptions) -> bool {
    let regex = options.table_regex.as_ref();
    let mut tables = options.tables.iter();
    regex.is_some_and(|regex| regex.as_str().contains("ddl_logs"))
        || tables.any(|pattern| pattern.to_string().contains("ddl_logs"))
}

/// Reads operation, schema and table of an encoded `Change` without looking at its columns.
///
/// Relies on fields in the order of their numbers, as our encoder and prost write them.
///
/// # Errors
///
/// [`MalformedBatch`] when the bytes are no `Change`.
#[inline]
pub fn peek_change(change: &[u8]) -> Result<ChangePeek<'_>, MalformedBatch> {
    let mut rest = change;
    let operation = match rest.split_first() {
        Some((0x08, after)) => {
            rest = after;
            decode_varint(&mut rest).map_err(|_| MalformedBatch)?
        }
        _ => 0,
    };
    let named = rest;
    let schema = field(&mut rest, 0x12)?;
    let table = field(&mut rest, 0x1A)?;
    let encoded_name = named
        .get(..named.len() - rest.len())
        .ok_or(MalformedBatch)?;
    Ok(ChangePeek {
        operation: u32::try_from(operation).map_err(|_| MalformedBatch)?,
        schema,
        table,
        encoded_name,
    })
}

/// Reads the length-delimited field `tag` if it comes next; proto3 leaves empty ones out.
#[inline]
fn field<'a>(rest: &mut &'a [u8], tag: u8) -> Result<&'a [u8], MalformedBatch> {
    let Some((found, mut after)) = rest.split_first() else {
        return Ok(&[]);
    };
    if *found != tag {
        return Ok(&[]);
    }
    let length = decode_varint(&mut after).map_err(|_| MalformedBatch)?;
    let length = usize::try_from(length).map_err(|_| MalformedBatch)?;
    let (value, after) = after.split_at_checked(length).ok_or(MalformedBatch)?;
    *rest = after;
    Ok(value)
}

#[cfg(test)]
mod tests;
