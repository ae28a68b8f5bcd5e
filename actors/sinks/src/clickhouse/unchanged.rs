//! Fills in unchanged TOASTed values from the previous version of each row.
//!
//! The previous version is in the same batch, or in the target. A repeated batch can find later
//! versions in the target; a row that these replace is not written again. A row without a previous
//! version is written as *incomplete*: it is deleted until a dump delivers it.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    ops::Range,
};

use pgcapture_engine::lsn::Lsn;

use super::rows::{Binding, Encoded, EncodedRow, version_number};

/// The most bytes of keys in one query.
const KEY_BYTES_MAX: usize = 1 << 20;

/// The bytes after a row's slots: its version and two flags.
const TRAILER_BYTES: usize = 18;
const INCOMPLETE: [u8; 2] = [1, 1];

/// The latest known version of a row.
#[derive(Clone)]
struct Latest<'a> {
    version: u128,
    /// `None` if the row is deleted.
    bytes: Option<Cow<'a, [u8]>>,
}

/// Rows that are ready to insert.
#[derive(Debug)]
pub(super) struct Filled {
    pub(super) bytes: Vec<u8>,
    /// The index of the first row that is not included.
    pub(super) end: usize,
    /// The position of the last incomplete row.
    pub(super) incomplete_at: Option<Lsn>,
}

fn bytes_of<'a>(encoded: &'a Encoded, row: &EncodedRow) -> &'a [u8] {
    encoded.bytes.get(row.bytes.clone()).unwrap_or_default()
}

fn key_of<'a>(encoded: &'a Encoded, row: &EncodedRow) -> &'a [u8] {
    bytes_of(encoded, row)
        .get(..row.key_length)
        .unwrap_or_default()
}

/// Returns a range of rows that begins at `start`, and the keys to look up for their unchanged values:
/// about `limit` at most.
fn needed_keys(encoded: &Encoded, start: usize, limit: usize) -> (Range<usize>, HashSet<&[u8]>) {
    let (mut keys, mut size, mut previous) = (HashSet::new(), 0, None);
    for (index, row) in encoded.rows.iter().enumerate().skip(start) {
        if !row.has_moved && (keys.len() >= limit || size >= KEY_BYTES_MAX) {
            return (start..index, keys);
        }
        let key = key_of(encoded, row);
        if !row.unchanged.is_empty() {
            for key in previous.filter(|_| row.has_moved).into_iter().chain([key]) {
                size += if keys.insert(key) { key.len() } else { 0 };
            }
        }
        previous = Some(key);
    }
    (start..encoded.rows.len(), keys)
}

/// Returns the keys to read from the target for the rows from `start`, in the format `RowBinary`.
pub(super) fn keys(encoded: &Encoded, start: usize, limit: usize) -> Vec<&[u8]> {
    Vec::from_iter(needed_keys(encoded, start, limit).1)
}

/// Removes a row from the start of `input`. Returns its key too.
fn take_row<'a>(binding: &Binding, input: &mut &'a [u8]) -> Option<(&'a [u8], Latest<'a>)> {
    let (all, mut key_length) = (*input, 0);
    for (index, field) in binding.fields.iter().enumerate() {
        let length = field.target.take(input)?.len();
        key_length += if index < binding.layout.key.len() {
            length
        } else {
            0
        };
    }
    let (version, flags) = input.split_off(..TRAILER_BYTES)?.split_first_chunk()?;
    let bytes = all.get(..all.len() - input.len())?;
    let latest = Latest {
        version: u128::from_le_bytes(*version),
        bytes: (flags == [0, 0]).then_some(Cow::Borrowed(bytes)),
    };
    Some((all.get(..key_length)?, latest))
}

/// Returns `row` with the `unchanged` fields of `previous`.
fn merge(
    binding: &Binding,
    mut row: &[u8],
    unchanged: &[usize],
    mut previous: &[u8],
) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(row.len() + previous.len());
    for (index, field) in binding.fields.iter().enumerate() {
        let (new, old) = (
            field.target.take(&mut row)?,
            field.target.take(&mut previous)?,
        );
        out.extend_from_slice(if unchanged.contains(&index) { old } else { new });
    }
    out.extend_from_slice(row);
    Some(out)
}

/// Completes the rows for which [`keys`] was called with `start` and `limit`, given the target's
/// response. Stops early after `bytes_max`. Returns `None` if the response is malformed.
pub(super) fn fill(
    binding: &Binding,
    encoded: &Encoded,
    (start, limit): (usize, usize),
    mut stored: &[u8],
    bytes_max: usize,
) -> Option<Filled> {
    let (range, keys) = needed_keys(encoded, start, limit);
    let mut latest = HashMap::new();
    while !stored.is_empty() {
        let (key, row) = take_row(binding, &mut stored)?;
        latest.insert(key, row);
    }
    let mut filled = Filled {
        bytes: binding.header.clone(),
        end: start,
        incomplete_at: None,
    };
    // The stored version that the previous row replaced. In a key change, it is the row under the old key.
    let mut replaced: Option<Latest<'_>> = None;
    for row in encoded.rows.get(range)? {
        if !row.has_moved && filled.end > start && filled.bytes.len() >= bytes_max {
            break;
        }
        filled.end += 1;
        let (key, version) = (key_of(encoded, row), version_number(row.version));
        let mut bytes = Cow::Borrowed(bytes_of(encoded, row));
        let old_row = replaced.take().filter(|_| row.has_moved);
        if !keys.contains(key) {
            filled.bytes.extend_from_slice(&bytes);
            continue;
        }
        if latest.get(key).is_some_and(|it| it.version > version) {
            continue;
        }
        replaced = latest.remove(key);
        if !row.unchanged.is_empty() {
            // The row itself is in the target if the batch is repeated.
            let own = replaced
                .as_ref()
                .filter(|it| !row.has_moved || it.version == version);
            let mut sources = old_row.iter().chain(own);
            if let Some(previous) = sources.find_map(|it| it.bytes.as_ref()) {
                let unchanged = encoded.unchanged.get(row.unchanged.clone())?;
                bytes = merge(binding, &bytes, unchanged, previous)?.into();
            } else {
                *bytes.to_mut().last_chunk_mut()? = INCOMPLETE;
                filled.incomplete_at = Some(row.version.lsn);
            }
        }
        filled.bytes.extend_from_slice(&bytes);
        let bytes = bytes.ends_with(&[0, 0]).then_some(bytes);
        latest.insert(key, Latest { version, bytes });
    }
    Some(filled)
}
