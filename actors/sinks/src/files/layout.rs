//! The names of the directories and files in a target. Readers depend on them.

use pgcapture_engine::dump::TableName;
use sha2::{Digest as _, Sha256};

pub(super) const MANIFESTS: &str = "_pgcapture/manifests";
pub(super) const STAGED: &str = "_pgcapture/staged";
pub(super) const MESSAGES: &str = "_messages";

const NUMBER_DIGITS: usize = 20;
const NAME_CHARS_MAX: usize = 63;
const HASH_DIGITS: usize = 24;

/// Returns the directory name for a schema or table.
///
/// Only a plain lower-case name is used as it is, because file systems can ignore case and query
/// engines skip names that start with `_`. The hash keeps all other names distinct.
fn segment(name: &str) -> String {
    let is_plain = |it: char| matches!(it, 'a'..='z' | '0'..='9' | '_');
    let has_plain_length = (1..=NAME_CHARS_MAX).contains(&name.len());
    if has_plain_length && !name.starts_with('_') && name.chars().all(is_plain) {
        return name.to_owned();
    }
    let words = name.split(|it: char| !it.is_ascii_alphanumeric());
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    let mut readable = words.join("_");
    readable.truncate(NAME_CHARS_MAX);
    if readable.is_empty() {
        readable.push('x');
    }
    let hash = Sha256::digest(name);
    let hash = hash.iter().take(HASH_DIGITS / 2);
    let hash: String = hash.map(|byte| format!("{byte:02x}")).collect();
    format!("{readable}-{hash}")
}

pub(super) fn table_directory(name: &TableName) -> String {
    format!("{}/{}", segment(&name.schema), segment(&name.table))
}

/// Returns the directory with the schemas that the tables of this name have had.
pub(super) fn shapes_by_name(name: &TableName) -> String {
    format!("_pgcapture/tables/{}", table_directory(name))
}

/// Returns the directory with the schemas that a table has had under any name.
pub(super) fn shapes_by_oid(oid: u32) -> String {
    format!("_pgcapture/oids/{oid}")
}

pub(super) fn manifest(number: u64) -> String {
    format!("{MANIFESTS}/{number:0NUMBER_DIGITS$}.json")
}

/// Returns a unique file name, without an extension, for one attempt to commit a batch.
pub(super) fn unique_stem(number: u64) -> String {
    format!("{number:0NUMBER_DIGITS$}-{:016x}", rand::random::<u64>())
}

/// Returns the batch number with which a file name starts.
pub(super) fn number_of(name: &str) -> Option<u64> {
    name.get(..NUMBER_DIGITS)?.parse().ok()
}

/// Returns whether a path from a manifest stays below the root.
pub(super) fn is_safe(path: &str) -> bool {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "_-.".contains(it);
    path.split('/')
        .all(|part| !part.is_empty() && !part.starts_with('.') && part.chars().all(is_allowed))
}
