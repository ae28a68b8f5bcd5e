//! Tracks the open transactions that block slot creation.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use pgcapture_actors::postgres::catalog::OpenTransaction;
use pgcapture_engine::codes::source as codes;

/// The blocking transactions of each source that is being added.
#[derive(Debug, Default)]
pub(super) struct SlotWaits(Mutex<BTreeMap<String, Vec<OpenTransaction>>>);

impl SlotWaits {
    pub(super) fn set(&self, source: &str, waits_for: Vec<OpenTransaction>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_none = waits_for.is_empty();
        let before = all.insert(source.to_owned(), waits_for.clone());
        if is_none {
            all.remove(source);
        } else if before.as_ref() != Some(&waits_for) {
            for open in &waits_for {
                let (code, next) = (codes::OPEN_TRANSACTION.code, open.end_sql());
                tracing::warn!(source, code, next, "slot creation is waiting for {open}");
            }
        }
    }

    pub(super) fn get(&self, source: &str) -> Vec<OpenTransaction> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(source).cloned().unwrap_or_default()
    }
}
