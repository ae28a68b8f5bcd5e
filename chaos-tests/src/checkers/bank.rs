//! Bank invariant: at every commit in the change log, the account balances add up to the initial
//! total.
//!
//! Each transfer is one transaction, so a lost, duplicated or torn transfer is detected
//! immediately.

use std::collections::HashMap;

use super::{evidence::Evidence, findings::Findings};
use crate::history::{
    event::{Item, Reader},
    row::{Operation, Table},
};

/// Replays the account changes and checks the total at each commit.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    let wanted = usize::try_from(evidence.header.accounts).unwrap_or(usize::MAX);
    if wanted == 0 {
        return;
    }
    let mut balances: HashMap<i64, i64> = HashMap::new();
    let mut sum: i64 = 0;
    let mut is_dirty = false;
    for (position, item) in evidence.delivered(Reader::Log) {
        match item {
            Item::Change { op, row } if row.table == Table::Accounts => {
                let (Some(id), Some(balance)) = (row.id, row.balance) else {
                    findings.add("bank/unreadable", || {
                        format!("{op:?} {row:?} at {position:?}")
                    });
                    continue;
                };
                let before = balances.insert(id, balance);
                if before.is_some() != (*op == Operation::Update) {
                    findings.add("bank/unexpected", || {
                        format!("{op:?} {row:?} at {position:?}")
                    });
                }
                sum += balance - before.unwrap_or(0);
                is_dirty = true;
            }
            Item::Commit { .. } => {
                let is_off = balances.len() == wanted && sum != evidence.header.total_balance;
                if is_off && is_dirty {
                    findings.add("bank/sum", || {
                        format!("{sum} after the commit at {position:?}")
                    });
                }
                is_dirty = false;
            }
            Item::Begin | Item::Change { .. } | Item::Gap { .. } | Item::Other { .. } => {}
        }
    }
    if balances.len() != wanted {
        findings.add("bank/accounts_missing", || {
            format!("{} of {wanted} accounts in the change log", balances.len())
        });
    }
}
