//! Value integrity: readers receive exactly the values that were written.
//!
//! A ledger row's text is a function of its writer and key, so every delivered text can be checked.
//! An insert always carries the text. An update may omit it if it is TOASTed and unchanged.

use super::{evidence::Evidence, findings::Findings};
use crate::{
    history::{
        event::Reader,
        row::{Operation, Row, Table, hash_text},
    },
    workload::{journal::Write, plan::pad},
};

/// Reports rows whose values differ from those written.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    for reader in [Reader::Log, Reader::Consumer] {
        for (position, op, row) in evidence.changes(reader) {
            if row.table == Table::Ledger && !is_as_written(op, row) {
                findings.add("values/garbled", || {
                    format!("{op:?} {row:?} at {position:?}")
                });
            }
        }
    }
    for (position, row, written) in evidence.known_changes() {
        let Write { op, id, .. } = written.write;
        if Some(id) != row.id {
            findings.add("values/wrong_key", || {
                format!("{op:?} {row:?} at {position:?}")
            });
        }
    }
}

fn is_as_written(op: Operation, row: &Row) -> bool {
    let (Some(writer), Some(id)) = (row.writer, row.id) else {
        return false;
    };
    let is_right = |hash| hash == hash_text(pad(writer, id).as_bytes());
    match op {
        Operation::Insert => row.pad.is_some_and(is_right),
        Operation::Update => row.pad.is_none_or(is_right),
        Operation::Delete => true,
    }
}
