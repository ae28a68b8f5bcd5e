//! The rows of a table in a form that all targets share, and their comparison with the source.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Context as _, Result};
use pgcapture_harness::Rows;

use crate::{checkers::findings::Findings, dump::digest::Digester};

/// A longer value is stored as its beginning and a hash.
const VALUE_CHARS_MAX: usize = 32;

/// A column's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cell {
    Null,
    Text(Box<str>),
    /// In an event: an unchanged TOASTed value. In a table: a value that never arrived.
    Absent,
}

impl Cell {
    #[must_use]
    pub fn of(value: Option<&str>) -> Self {
        match value {
            None => Self::Null,
            Some(text) if text.len() <= VALUE_CHARS_MAX => Self::Text(text.into()),
            Some(text) => {
                let mut hash = Digester::default();
                hash.add(Some(text.as_bytes()));
                Self::Text(format!("{text:.8}… {:x?}", hash.finish()).into())
            }
        }
    }
}

/// The rows by key. Each has one cell for each of the source's columns.
pub type Content = BTreeMap<i64, Vec<Cell>>;

/// Converts the result of a query whose first column is the key.
pub fn content_of(table: &str, rows: Rows, findings: &mut Findings) -> Result<Content> {
    let mut content = Content::new();
    for row in rows {
        let key = row.first().and_then(|key| key.as_ref()?.parse().ok());
        let key: i64 = key.with_context(|| format!("a row of {table} has no key"))?;
        let cells = row.iter().map(|value| Cell::of(value.as_deref()));
        if content.insert(key, cells.collect()).is_some() {
            findings.add("rows/doubled", || format!("{table} {key}"));
        }
    }
    Ok(content)
}

pub fn compare(table: &str, source: &Content, target: &Content, findings: &mut Findings) {
    for (key, wanted) in source {
        match target.get(key) {
            None => findings.add("rows/lost", || format!("{table} {key}")),
            Some(found) if found == wanted => {}
            Some(found) => findings.add("rows/different", || {
                format!("{table} {key}: the source has {wanted:?}, the target has {found:?}")
            }),
        }
    }
    for key in target.keys().filter(|key| !source.contains_key(key)) {
        findings.add("rows/surplus", || format!("{table} {key}"));
    }
}

/// Checks that a target's table has exactly the source's columns. Each row of `described` starts with
/// a column's name.
pub fn compare_columns(table: &str, source: &[String], described: &Rows, findings: &mut Findings) {
    let names = described.iter().filter_map(|row| row.first()?.clone());
    let target: Vec<_> = names.collect();
    if target != source {
        findings.add("rows/columns", || {
            format!("{table}: the source has {source:?}, the target has {target:?}")
        });
    }
}

/// Checks that each row of an append-only table arrived as an insert, and not only in a dump.
pub fn check_inserts(source: &Content, inserted: &HashSet<i64>, findings: &mut Findings) {
    for key in source.keys().filter(|key| !inserted.contains(key)) {
        findings.add("changes/lost", || {
            format!("the insert of journal row {key}")
        });
    }
}
