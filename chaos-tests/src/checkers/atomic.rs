//! P5, atomicity: the change log is a sequence of complete transactions.
//!
//! - No other entry appears between a transaction's Begin and Commit.
//! - `seq` counts up from 0 without skipping.
//! - All rows of one writer transaction are in one transaction of the change log.

use std::collections::HashMap;

use super::{evidence::Evidence, findings::Findings};
use crate::history::event::{Item, MessagePosition, Reader};

/// Reports torn transactions.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    let mut open: Option<&MessagePosition> = None;
    for (position, item) in evidence.delivered(Reader::Log) {
        match item {
            Item::Begin => {
                if let Some(before) = open {
                    findings.add("atomic/no_commit", || format!("after {before:?}"));
                }
                if position.seq != 0 {
                    findings.add("atomic/begin_is_not_0", || format!("{position:?}"));
                }
                open = Some(position);
            }
            Item::Change { .. } | Item::Commit { .. } | Item::Other { .. } => {
                let follows = open.is_some_and(|before| {
                    before.lsn == position.lsn
                        && before.session == position.session
                        && before.seq.checked_add(1) == Some(position.seq)
                });
                if !follows {
                    findings.add("atomic/hole", || format!("{position:?} after {open:?}"));
                }
                open = (!matches!(item, Item::Commit { .. })).then_some(position);
            }
            Item::Gap { .. } => {}
        }
    }
    if let Some(last) = open {
        findings.add("atomic/no_commit", || format!("at the end, after {last:?}"));
    }
    one_transaction_each(evidence, findings);
}

fn one_transaction_each(evidence: &Evidence, findings: &mut Findings) {
    let mut commit_lsns: HashMap<(i64, i64), u64> = HashMap::new();
    let mut guest: HashMap<u64, (i64, i64)> = HashMap::new();
    for (position, row, written) in evidence.known_changes() {
        let transaction = written.transaction;
        let whose = (transaction.writer, transaction.tx);
        if *commit_lsns.entry(whose).or_insert(position.lsn) != position.lsn {
            findings.add("atomic/torn", || format!("{whose:?} also at {position:?}"));
        }
        let first = *guest.entry(position.lsn).or_insert(whose);
        if first != whose {
            findings.add("atomic/mixed", || {
                format!("{first:?} and {whose:?} at {position:?}")
            });
        }
        let row_is_of_another = row.tx.is_some_and(|tx| tx != transaction.tx);
        if row_is_of_another {
            findings.add("atomic/wrong_transaction", || {
                format!("{row:?} at {position:?}")
            });
        }
    }
}
