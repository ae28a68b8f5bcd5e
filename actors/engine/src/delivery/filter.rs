//! Selects the change log entries that a session receives.
//!
//! The filter reads only the leading fields of an encoded `Change` (operation, schema and table).
//! It caches the result per table, so patterns are evaluated once per table instead of once per
//! row. It borrows entries and never decodes a row into a protobuf struct.
//!
//! # Invariants
//!
//! - Internal bookkeeping is never delivered: `pgcapture.sources`, `pgcapture.ddl_patterns`, and
//!   the notices for replicas in `pgcapture.ddl_logs`.
//! - DDL recorded by the `pgcapture` extension is delivered like any other change, because
//!   consumers rely on it.
//! - DDL recorded by our own event triggers is delivered only on request. Those triggers are
//!   installed with a source, whose consumers do not expect that table.
//! - With the option `Schemas`, every row of `ddl_logs` that records schemas passes. The session
//!   removes the statement from such a message if the other options do not select it.
//! - The gateway must itself acknowledge the entries that are filtered out.

pub mod go_regex;

use std::collections::HashMap;

use pgcapture_proto::pgcapture::Truncate;
use prost::{Message as _, encoding::decode_varint};

use crate::{
    apply::{change::Change, ddl::tag_of, effects::NOTICE_TAG},
    checkpoint::Checkpoint,
    delivery::{capture_options::CaptureOptions, schemas::Recorded},
    log::batch::{Entry, EntryKind, MalformedBatch},
    tables::pattern::TablePattern,
};

/// Maximum cached tables. The cache is cleared when full, so a database with more tables is only
/// slower.
const CACHED_TABLES_MAX: usize = 4_096;

/// The schema and table in which DDL is recorded.
const DDL_LOGS: (&[u8], &[u8]) = (b"pgcapture", b"ddl_logs");

/// A column of `ddl_logs` that our event triggers write and the extension does not have.
const OUR_COLUMN: &str = "search_path";

/// Selects entries for one session.
#[derive(Debug)]
pub struct Filter {
    options: CaptureOptions,
    /// Whether the session's filters name `ddl_logs` explicitly.
    names_ddl_logs: bool,
    /// Cached results, keyed by the encoded schema and table fields.
    cache: HashMap<Box<[u8]>, bool>,
    /// The previous change's encoded name and result. Rows of one table usually arrive
    /// consecutively.
    last: (Vec<u8>, bool),
}

/// The leading fields of an encoded `Change`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangePeek<'a> {
    /// The operation's protobuf enum number.
    pub operation: u32,
    pub schema: &'a [u8],
    pub table: &'a [u8],
    /// The encoded schema and table fields, including their tags.
    pub encoded_name: &'a [u8],
}

impl Filter {
    #[must_use]
    pub fn new(options: CaptureOptions) -> Self {
        Self {
            names_ddl_logs: names_ddl_logs(&options),
            options,
            cache: HashMap::new(),
            last: (Vec::new(), false),
        }
    }

    /// Returns whether the session receives `entry`.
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

    /// Returns whether the session receives a dump row, given as an encoded `pgcapture.Message`. A
    /// dump row is not an operation on the table, so only the table filters apply.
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

    /// Returns whether the session's table filters select this table.
    #[must_use]
    pub fn selects(&self, schema: &str, table: &str) -> bool {
        self.decide(schema.as_bytes(), table.as_bytes())
    }

    /// Filters a row of `ddl_logs`. A session that requested DDL receives it regardless of its
    /// table filters.
    fn wants_ddl(
        &mut self,
        entry: &Entry<'_>,
        peek: &ChangePeek<'_>,
    ) -> Result<bool, MalformedBatch> {
        let change = Change::parse(entry.inner()?)?;
        if self.options.with_schemas && Recorded::of(&change).is_some() {
            return Ok(true);
        }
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
        let is_match = if let Some(is_match) = self.cache.get(peek.encoded_name) {
            *is_match
        } else {
            let is_match = self.decide(peek.schema, peek.table);
            if self.cache.len() >= CACHED_TABLES_MAX {
                self.cache.clear();
            }
            self.cache.insert(peek.encoded_name.into(), is_match);
            is_match
        };
        self.last.0.clear();
        self.last.0.extend_from_slice(peek.encoded_name);
        self.last.1 = is_match;
        is_match
    }

    /// A TRUNCATE is delivered if any of its tables passes the filter.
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

/// Returns whether `change` is a row of `pgcapture.ddl_logs`.
#[must_use]
pub fn is_ddl_row(change: &Change<'_>) -> bool {
    (change.schema.as_bytes(), change.table.as_bytes()) == DDL_LOGS
}

fn names_ddl_logs(options: &CaptureOptions) -> bool {
    let regex = options.table_regex.as_ref();
    let mut tables = options.tables.iter();
    regex.is_some_and(|regex| regex.as_str().contains("ddl_logs"))
        || tables.any(|pattern| pattern.to_string().contains("ddl_logs"))
}

/// Reads the operation, schema and table of an encoded `Change` without parsing its columns.
///
/// Requires the fields to be in field number order, which both our encoder and prost produce.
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

/// Reads the length-delimited field `tag` if it is next. Otherwise returns an empty slice, because
/// proto3 omits empty fields.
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
