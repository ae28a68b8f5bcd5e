//! The debounce scheduler, which decides when each key's changes are due.
//!
//! This module is pure: time is passed in. It tracks the changes that wait per key and the keys
//! that are being processed.
//!
//! # Invariants
//!
//! - At most one group per key is in flight.
//! - An added change is kept until `complete` is called with `None` for its group.

use std::{
    collections::{HashMap, VecDeque},
    hash::Hash,
    time::Duration,
};

use tokio::time::Instant;

/// A group of changes of one key that can be merged into a single change.
pub(super) trait Merge: Sized {
    /// Whether this group, which arrived after `other`, is also ordered after it.
    fn is_after(&self, other: &Self) -> bool;
    /// Whether a single change can represent both groups.
    fn can_merge(&self, later: &Self) -> bool;
    /// Merges a group that arrived later into this one.
    fn merge(self, later: Self) -> Self;
    /// The number of changes that the group represents.
    fn weight(&self) -> usize;
}

#[derive(Debug)]
struct Slot<G> {
    /// Oldest first. Holds several groups only if they cannot be merged.
    waiting: VecDeque<G>,
    /// The id and weight of the group that is in flight.
    in_flight: Option<(u64, usize)>,
    is_due: bool,
}

impl<G: Merge> Slot<G> {
    /// Inserts a group at `index`, or merges it with an adjacent group. Returns the number of duplicate
    /// deliveries that the merge removed.
    fn join(&mut self, index: usize, group: G) -> usize {
        for neighbour in [index, index.wrapping_sub(1)] {
            let waiting = self.waiting.get(neighbour);
            if waiting.is_some_and(|waiting| waiting.can_merge(&group))
                && let Some(waiting) = self.waiting.remove(neighbour)
            {
                let before = waiting.weight() + group.weight();
                let merged = waiting.merge(group);
                let lost = before.saturating_sub(merged.weight());
                self.waiting.insert(neighbour, merged);
                return lost;
            }
        }
        self.waiting.insert(index, group);
        0
    }

    /// Puts an unacknowledged group back at the front, merging the first waiting group into it if possible.
    /// Returns the number of duplicate deliveries that the merge removed.
    fn join_first(&mut self, group: G) -> usize {
        let first = self.waiting.pop_front();
        match first {
            Some(first) if group.can_merge(&first) => {
                let before = group.weight() + first.weight();
                let merged = group.merge(first);
                let lost = before.saturating_sub(merged.weight());
                self.waiting.push_front(merged);
                lost
            }
            first => {
                first
                    .into_iter()
                    .for_each(|first| self.waiting.push_front(first));
                self.waiting.push_front(group);
                0
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Pending<K, G> {
    interval: Duration,
    slots: HashMap<K, Slot<G>>,
    /// The deadline of each key's oldest waiting change. The queue is sorted because the interval
    /// is constant.
    timers: VecDeque<(Instant, K)>,
    /// Keys whose changes are ready for delivery.
    due: VecDeque<K>,
    /// Keys of the groups in flight, by group id.
    in_flight: HashMap<u64, K>,
    next_id: u64,
    waiting: usize,
}

impl<K: Clone + Eq + Hash, G: Merge> Pending<K, G> {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            slots: HashMap::new(),
            timers: VecDeque::new(),
            due: VecDeque::new(),
            in_flight: HashMap::new(),
            next_id: 0,
            waiting: 0,
        }
    }

    /// The number of changes waiting for delivery.
    pub(super) fn held(&self) -> usize {
        self.waiting
    }

    /// Whether no change is waiting or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting == 0 && self.in_flight.is_empty()
    }

    pub(super) fn add(&mut self, key: K, group: G, now: Instant) {
        self.waiting += group.weight();
        let slot = self.slots.entry(key.clone()).or_insert(Slot {
            waiting: VecDeque::new(),
            in_flight: None,
            is_due: false,
        });
        if slot.waiting.is_empty() {
            slot.waiting.push_back(group);
            self.timers.push_back((now + self.interval, key));
            return;
        }
        let mut waiting = slot.waiting.iter();
        let index = waiting.position(|other| !group.is_after(other));
        let index = index.unwrap_or(slot.waiting.len());
        self.waiting -= slot.join(index, group);
    }

    /// Makes a key's waiting changes due immediately.
    pub(super) fn release(&mut self, key: &K) {
        if let Some(slot) = self.slots.get_mut(key)
            && !slot.waiting.is_empty()
            && !slot.is_due
        {
            slot.is_due = true;
            self.due.push_back(key.clone());
        }
    }

    pub(super) fn release_all(&mut self) {
        while let Some((_, key)) = self.timers.pop_front() {
            self.release(&key);
        }
    }

    /// The next deadline, or `None` if no timer is pending.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.timers.front().map(|(at, _)| *at)
    }

    /// Returns the next due group with its id.
    pub(super) fn next_due(&mut self, now: Instant) -> Option<(u64, G)> {
        while self.timers.front().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, key)) = self.timers.pop_front() {
                self.release(&key);
            }
        }
        while let Some(key) = self.due.pop_front() {
            let Some(slot) = self.slots.get_mut(&key) else {
                continue;
            };
            // A key with a group in flight is queued again when that group completes.
            if slot.in_flight.is_some() {
                continue;
            }
            let Some(group) = slot.waiting.pop_front() else {
                continue;
            };
            let id = self.next_id;
            self.next_id += 1;
            // Groups that could not be merged follow as soon as this one is acknowledged.
            slot.is_due = !slot.waiting.is_empty();
            slot.in_flight = Some((id, group.weight()));
            self.waiting -= group.weight();
            self.in_flight.insert(id, key);
            return Some((id, group));
        }
        None
    }

    /// Completes a group. `returned` is `None` if it was acknowledged, and otherwise holds the
    /// group for redelivery.
    pub(super) fn complete(&mut self, id: u64, returned: Option<G>, now: Instant) {
        let Some(key) = self.in_flight.remove(&id) else {
            return;
        };
        let Some(slot) = self.slots.get_mut(&key) else {
            return;
        };
        slot.in_flight = None;
        if let Some(group) = returned {
            self.waiting += group.weight();
            if slot.waiting.is_empty() {
                slot.waiting.push_back(group);
                slot.is_due = false;
            } else {
                self.waiting -= slot.join_first(group);
            }
            // Wait a full interval before the retry, even if the key was already due.
            if std::mem::take(&mut slot.is_due) || !self.timers.iter().any(|(_, k)| *k == key) {
                self.timers.push_back((now + self.interval, key));
            }
        } else if slot.waiting.is_empty() {
            self.slots.remove(&key);
        } else if slot.is_due {
            self.due.push_back(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers within the same hundred can be merged.
    impl Merge for Vec<u32> {
        fn is_after(&self, other: &Self) -> bool {
            self.first() >= other.last()
        }

        fn can_merge(&self, later: &Self) -> bool {
            let hundred = |group: &Self| group.first().map(|number| number / 100);
            hundred(self) == hundred(later)
        }

        fn merge(mut self, later: Self) -> Self {
            self.extend(later);
            self
        }

        fn weight(&self) -> usize {
            self.len()
        }
    }

    const INTERVAL: Duration = Duration::from_secs(1);

    #[test]
    fn a_key_is_due_one_interval_after_its_first_change() {
        let start = Instant::now();
        let mut pending = Pending::new(INTERVAL);
        pending.add("a", vec![1], start);
        pending.add("a", vec![2], start + INTERVAL / 2);
        pending.add("b", vec![9], start + INTERVAL / 2);
        assert!(pending.next_due(start + INTERVAL / 2).is_none());
        assert_eq!(pending.next_due(start + INTERVAL).unwrap().1, [1, 2]);
        assert!(pending.next_due(start + INTERVAL).is_none());
        assert_eq!(pending.next_due(start + INTERVAL * 2).unwrap().1, [9]);
        assert_eq!(pending.held(), 0);
    }

    #[test]
    fn changes_of_a_key_wait_while_the_key_is_in_flight() {
        let start = Instant::now();
        let mut pending = Pending::new(INTERVAL);
        pending.add("a", vec![1], start);
        let (id, _) = pending.next_due(start + INTERVAL).unwrap();
        pending.add("a", vec![2], start + INTERVAL);
        assert!(pending.next_due(start + INTERVAL * 5).is_none());
        pending.complete(id, None, start + INTERVAL * 5);
        assert_eq!(pending.next_due(start + INTERVAL * 5).unwrap().1, [2]);
    }

    #[test]
    fn a_requeued_group_is_merged_with_newer_changes_and_waits_an_interval() {
        let start = Instant::now();
        let mut pending = Pending::new(INTERVAL);
        pending.add("a", vec![1], start);
        let (id, group) = pending.next_due(start + INTERVAL).unwrap();
        pending.add("a", vec![2], start + INTERVAL);
        pending.complete(id, Some(group), start + INTERVAL);
        assert!(pending.next_due(start + INTERVAL).is_none());
        let (id, group) = pending.next_due(start + INTERVAL * 2).unwrap();
        assert_eq!(group, [1, 2]);
        pending.complete(id, Some(group), start + INTERVAL * 3);
        assert!(pending.next_due(start + INTERVAL * 3).is_none());
        let (id, group) = pending.next_due(start + INTERVAL * 4).unwrap();
        assert_eq!(group, [1, 2]);
        pending.complete(id, None, start + INTERVAL * 4);
        assert!(pending.slots.is_empty() && pending.held() == 0);
        assert!(pending.deadline().is_none());
    }

    #[test]
    fn an_unmergeable_group_is_due_as_soon_as_the_previous_one_completes() {
        let start = Instant::now();
        let mut pending = Pending::new(INTERVAL);
        for number in [1, 101, 2, 201, 102] {
            pending.add("a", vec![number], start);
        }
        assert_eq!(pending.held(), 5);
        let now = start + INTERVAL;
        let (first, group) = pending.next_due(now).unwrap();
        assert_eq!(group, [1, 2]);
        assert!(pending.next_due(now).is_none(), "one of a key at a time");
        pending.complete(first, None, now);
        let (second, group) = pending.next_due(now).unwrap();
        assert_eq!(group, [101, 102]);
        // A returned group is redelivered before later groups.
        pending.complete(second, Some(group), now);
        assert!(pending.next_due(now).is_none());
        let now = now + INTERVAL;
        let (second, group) = pending.next_due(now).unwrap();
        assert_eq!(group, [101, 102]);
        pending.complete(second, None, now);
        let (third, group) = pending.next_due(now).unwrap();
        assert_eq!(group, [201]);
        pending.complete(third, None, now);
        assert!(pending.slots.is_empty() && pending.is_idle());
    }

    #[test]
    fn a_released_key_goes_first() {
        let start = Instant::now();
        let mut pending = Pending::new(INTERVAL);
        pending.add("a", vec![1], start);
        pending.add("b", vec![2], start);
        pending.release(&"b");
        assert_eq!(pending.next_due(start).unwrap().1, [2]);
        assert!(pending.next_due(start).is_none());
    }
}
