//! Flow control shared by a session's request and delivery halves: the consumer's credit, and a
//! wake-up signal.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// Tracks how many messages a session's consumer accepts.
#[derive(Debug)]
pub(super) struct Flow {
    credit: Option<AtomicU64>,
    /// Notified when capacity or credit may have become available.
    pub(super) wake: Notify,
}

impl Flow {
    pub(super) fn new(credit: Option<u64>) -> Self {
        Self {
            credit: credit.map(AtomicU64::new),
            wake: Notify::new(),
        }
    }

    /// Returns how many more messages the consumer currently allows.
    pub(super) fn credit(&self) -> usize {
        self.credit.as_ref().map_or(usize::MAX, |credit| {
            usize::try_from(credit.load(Ordering::Acquire)).unwrap_or(usize::MAX)
        })
    }

    pub(super) fn grant(&self, messages: u32) {
        if let Some(credit) = &self.credit {
            credit.fetch_add(u64::from(messages), Ordering::AcqRel);
        }
        self.wake.notify_one();
    }

    pub(super) fn spend(&self, messages: usize) {
        if let Some(credit) = &self.credit {
            credit.fetch_sub(messages as u64, Ordering::AcqRel);
        }
    }
}
