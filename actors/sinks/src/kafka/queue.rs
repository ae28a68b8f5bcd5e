//! Decides whether librdkafka's queue needs a flush when it is full.
//!
//! librdkafka sends a full record batch at once. Other records wait for `linger.ms` or for a flush.
//! During a flush it busy-loops while an earlier request blocks a partition, so a queue that probably
//! has a full batch is not flushed.

use std::{collections::HashMap, time::Duration};

/// The most bytes that librdkafka combines into one record batch.
pub(super) const BATCH_BYTES: usize = 1_000_000;

/// The most bytes of values that wait for the brokers, unless `max_record_bytes` is higher.
pub(super) const QUEUE_BYTES: usize = 3 << 20;

/// A longer wait suggests that no batch is full, for example because a topic got more partitions.
const WAIT_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// By topic. A sink has at most [`TOPICS_MAX`](super::position::TOPICS_MAX) table topics.
    partition_counts: HashMap<String, usize>,
    last_topic: String,
    /// The size of the records since the last record of another topic.
    last_topic_bytes: usize,
    /// Whether a wait has exceeded [`WAIT_MAX`] in this transaction.
    has_stalled: bool,
}

impl Queue {
    pub(super) fn set_partition_count(&mut self, topic: &str, count: usize) {
        self.partition_counts.insert(topic.to_owned(), count);
    }

    pub(super) const fn begin_transaction(&mut self) {
        self.has_stalled = false;
    }

    pub(super) fn add(&mut self, topic: &str, bytes: usize) {
        if self.last_topic != topic {
            topic.clone_into(&mut self.last_topic);
            self.last_topic_bytes = 0;
        }
        self.last_topic_bytes = self.last_topic_bytes.saturating_add(bytes);
    }

    /// Returns whether to flush for a record of `bytes`, which has found no room for `waited`.
    pub(super) fn needs_flush(&mut self, bytes: usize, waited: Duration) -> bool {
        self.has_stalled |= waited > WAIT_MAX;
        let batches = QUEUE_BYTES.saturating_sub(bytes) / BATCH_BYTES;
        let partitions = self.partition_counts.get(&self.last_topic);
        self.has_stalled
            || self.last_topic_bytes < QUEUE_BYTES
            || partitions.is_none_or(|it| *it > batches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_queue_for_few_partitions_of_one_topic_needs_no_flush() {
        let mut queue = Queue::default();
        queue.set_partition_count("one", 1);
        queue.set_partition_count("eight", 8);
        queue.add("eight", QUEUE_BYTES);
        assert!(queue.needs_flush(100, Duration::ZERO));
        queue.add("one", QUEUE_BYTES / 2);
        assert!(queue.needs_flush(100, Duration::ZERO));
        queue.add("one", QUEUE_BYTES / 2);
        assert!(!queue.needs_flush(100, Duration::ZERO));
        assert!(queue.needs_flush(QUEUE_BYTES - 100, Duration::ZERO));
    }

    #[test]
    fn a_transaction_stalls_at_most_once() {
        let mut queue = Queue::default();
        queue.set_partition_count("grown", 1);
        queue.add("grown", QUEUE_BYTES);
        assert!(queue.needs_flush(100, WAIT_MAX * 2));
        assert!(queue.needs_flush(100, Duration::ZERO));
        queue.begin_transaction();
        assert!(!queue.needs_flush(100, Duration::ZERO));
    }
}
