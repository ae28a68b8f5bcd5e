//! P3, at-least-once delivery, with redelivery only for a reason.
//!
//! - Every row in the change log after the consumer's first row was delivered to the consumer.
//! - A row is redelivered in the same session only after the consumer requeued it.
//! - A row is redelivered in a later session only if it was not settled in the previous session.
//!
//! A row is *settled* if it was acknowledged and the session then kept delivering for `SETTLED_US`.
//! The protocol has no response to an ack, so a shorter time proves nothing. Only time in which the
//! session delivered counts, which excludes a frozen node or a stalled disk.

use std::collections::{HashMap, HashSet};

use super::{evidence::Evidence, findings::Findings};
use crate::history::event::{Entry, Event, Item, MessagePosition, Reader};

/// How long a session must keep delivering after an ack for the ack to be settled. A node persists
/// its committed positions ten times a second.
const SETTLED_US: u64 = 1_000_000;

/// A pause between two deliveries counts for at most this long, because the node may have persisted
/// nothing during the pause.
const SILENCE_US_MAX: u64 = 250_000;

/// Tracks how long a session has been delivering.
#[derive(Clone, Copy, Debug)]
struct Clock {
    last_delivery_us: u64,
    delivering_us: u64,
}

/// State of a row's latest delivery.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    session: u32,
    /// The session's `delivering_us` at the time of the ack.
    acked_at: Option<u64>,
    is_requeued: bool,
}

/// Reports rows that were never delivered and rows that were redelivered without a reason.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    never_delivered(evidence, findings);
    let mut judge = Redeliveries::default();
    for entry in &evidence.entries {
        judge.observe(entry, findings);
    }
}

fn never_delivered(evidence: &Evidence, findings: &mut Findings) {
    let got: HashSet<_> = evidence
        .changes(Reader::Consumer)
        .map(|(position, ..)| position.checkpoint())
        .collect();
    let Some(first) = got.iter().min().copied() else {
        findings.add("at_least_once/nothing_delivered", || {
            "the consumer received no rows".to_owned()
        });
        return;
    };
    for (position, op, row) in evidence.changes(Reader::Log) {
        let at = position.checkpoint();
        if at > first && !got.contains(&at) {
            findings.add("at_least_once/never_delivered", || {
                format!("{op:?} {row:?} at {at:?}")
            });
        }
    }
}

#[derive(Debug, Default)]
struct Redeliveries {
    deliveries: HashMap<(u64, u32), Delivery>,
    clocks: HashMap<u32, Clock>,
    ended: HashSet<u32>,
}

impl Redeliveries {
    fn observe(&mut self, entry: &Entry, findings: &mut Findings) {
        if let Event::Delivered {
            place: position,
            item,
        } = &entry.event
        {
            if is_row(position, item) {
                self.delivered(entry.at_us, position, findings);
            }
        } else if let Event::Acked(position) = &entry.event {
            if let Some(delivery) = self.deliveries.get_mut(&position.checkpoint()) {
                let clock = self.clocks.get(&delivery.session);
                delivery.acked_at = clock.map(|clock| clock.delivering_us);
            }
        } else if let Event::Nacked(position) = &entry.event {
            if let Some(delivery) = self.deliveries.get_mut(&position.checkpoint()) {
                delivery.is_requeued = true;
            }
        } else if let Event::Ended {
            reader: Reader::Consumer,
            session,
            ..
        } = &entry.event
        {
            self.ended.insert(*session);
        }
    }

    fn delivered(&mut self, at_us: u64, position: &MessagePosition, findings: &mut Findings) {
        let clock = self.clocks.entry(position.session).or_insert(Clock {
            last_delivery_us: at_us,
            delivering_us: 0,
        });
        let silence_us = at_us.saturating_sub(clock.last_delivery_us);
        clock.delivering_us += silence_us.min(SILENCE_US_MAX);
        clock.last_delivery_us = at_us;
        let now = Delivery {
            session: position.session,
            acked_at: None,
            is_requeued: false,
        };
        let Some(before) = self.deliveries.insert(position.checkpoint(), now) else {
            return;
        };
        if before.is_requeued {
            return;
        }
        let is_after_the_end =
            before.session != position.session && self.ended.contains(&before.session);
        if !is_after_the_end {
            findings.add("at_least_once/again_without_cause", || {
                format!(
                    "{position:?}, previously delivered in session {}",
                    before.session
                )
            });
            return;
        }
        let clock = self.clocks.get(&before.session);
        let is_settled = (before.acked_at.zip(clock))
            .is_some_and(|(acked, clock)| clock.delivering_us.saturating_sub(acked) > SETTLED_US);
        if is_settled {
            findings.add("at_least_once/again_after_ack", || {
                format!("{position:?}, acknowledged in session {}", before.session)
            });
        }
    }
}

fn is_row(position: &MessagePosition, item: &Item) -> bool {
    position.reader == Reader::Consumer && matches!(item, Item::Change { .. })
}
