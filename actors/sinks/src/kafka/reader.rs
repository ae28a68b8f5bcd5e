//! Reads the committed records of a topic, up to fixed offsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Range,
    time::{Duration, Instant},
};

use pgcapture_engine::{codes::sink, sink::error::SinkError};
use rdkafka::{
    Message as _, Offset, TopicPartitionList,
    consumer::{BaseConsumer, Consumer as _},
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
    message::BorrowedMessage,
};
use tokio_util::sync::CancellationToken;

use super::{
    client::{self, Context},
    config::Config,
    errors,
};

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// How long to wait when a partition ends before its offset range does. Either retention has removed the
/// last records, or a new leader does not expose them yet. Only waiting distinguishes these cases.
const SHORT_PARTITION_WAIT: Duration = Duration::from_secs(5);

/// The offsets to read, by partition.
pub(super) type Ranges = BTreeMap<i32, Range<i64>>;

pub(super) struct Reader(BaseConsumer<Context>);

impl Reader {
    pub(super) fn new(config: &Config, stop: &CancellationToken) -> Result<Self, SinkError> {
        let consumer = config
            .client()
            .set("group.id", config.prefix.transactional_id())
            .set("isolation.level", "read_committed")
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            .set("enable.partition.eof", "true")
            .set("auto.offset.reset", "earliest")
            .set("check.crcs", "true")
            .set("fetch.wait.max.ms", "10")
            .set("fetch.queue.backoff.ms", "5")
            .set("fetch.error.backoff.ms", "50")
            // These are compressed bytes, and Debezium's schemas compress very well.
            .set("fetch.max.bytes", "1048576")
            .set("queued.max.messages.kbytes", "16384")
            .create_with_context(Context::new(&config.target.names.sink, stop));
        consumer.map(Self).map_err(|it| errors::from_creation(&it))
    }

    /// Returns the offsets of a partition that precede its first open transaction.
    pub(super) fn stable(&self, topic: &str, partition: i32) -> Result<Range<i64>, SinkError> {
        Ok(0..client::end_offset(&self.0, topic, partition)?)
    }

    /// Waits until no transaction is open before `ends`, which has one offset per partition.
    /// Until then a committed record could be hidden by an open transaction.
    pub(super) fn settle(&self, topic: &str, ends: &[i64]) -> Result<Ranges, SinkError> {
        let action = format!("read the topic {topic} past an open transaction");
        let mut ranges = Ranges::new();
        for (partition, &end) in (0..).zip(ends) {
            let since = Instant::now();
            while self.stable(topic, partition)?.end < end {
                client::pause(&self.0);
                self.0.context().check(&action, since)?;
            }
            ranges.insert(partition, 0..end);
        }
        Ok(ranges)
    }

    /// Visits each record in `ranges`, which must not include an open transaction.
    pub(super) fn scan(
        &self,
        topic: &str,
        ranges: &Ranges,
        mut visit: impl FnMut(&BorrowedMessage<'_>) -> Result<(), SinkError>,
    ) -> Result<(), SinkError> {
        let (action, context) = (format!("read the topic {topic}"), self.0.context());
        let failed = |error| errors::convert(&action, &error);
        let mut unread = ranges.clone();
        unread.retain(|_, range| !range.is_empty());
        let mut assignment = TopicPartitionList::new();
        for (&partition, range) in &unread {
            let start = Offset::Offset(range.start);
            let added = assignment.add_partition_offset(topic, partition, start);
            added.map_err(failed)?;
        }
        self.0.assign(&assignment).map_err(failed)?;
        // The partitions that have reported their end before the end of their range.
        let mut short = BTreeSet::new();
        let mut idle_since = None;
        while !unread.is_empty() {
            match self.0.poll(POLL_TIMEOUT) {
                Some(Ok(record)) => {
                    let partition = record.partition();
                    if let Some(end) = unread.get(&partition).map(|range| range.end) {
                        if idle_since.take().is_some() {
                            context.reset();
                        }
                        short.remove(&partition);
                        if record.offset() < end {
                            visit(&record)?;
                        }
                        if record.offset() + 1 >= end {
                            unread.remove(&partition);
                        }
                        context.check_stop()?;
                        continue;
                    }
                }
                Some(Err(KafkaError::PartitionEOF(partition))) => {
                    let next = self.next_offset(topic, partition).map_err(failed)?;
                    match unread.get(&partition).is_some_and(|range| next < range.end) {
                        true => drop(short.insert(partition)),
                        false => drop(unread.remove(&partition)),
                    }
                }
                Some(Err(error)) if is_permanent(&error) => return Err(failed(error)),
                Some(Err(_)) | None => {}
            }
            let since = *idle_since.get_or_insert_with(Instant::now);
            context.check(&action, since)?;
            if since.elapsed() >= SHORT_PARTITION_WAIT {
                for partition in mem::take(&mut short) {
                    unread.remove(&partition);
                }
            }
        }
        self.0.unassign().map_err(failed)
    }

    /// Returns the offset after the last record or transaction marker that has been read.
    fn next_offset(&self, topic: &str, partition: i32) -> KafkaResult<i64> {
        let positions = self.0.position()?;
        let position = positions.find_partition(topic, partition);
        Ok(position.and_then(|it| it.offset().to_raw()).unwrap_or(0))
    }
}

/// Returns whether an error must end a read. librdkafka recovers from a connection error, but may skip
/// the records that it cannot decode.
fn is_permanent(error: &KafkaError) -> bool {
    let code = errors::code_of(error);
    let is_corrupt = [Code::BadMessage, Code::BadCompression].contains(&code);
    let is_specific = errors::classify(code).code != sink::UNAVAILABLE.code;
    // Authentication and SSL errors are excluded, because `Context` reports them with their cause.
    is_corrupt || is_specific && ![Code::Authentication, Code::SSL].contains(&code)
}
