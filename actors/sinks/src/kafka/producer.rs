//! The transactional producer.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use pgcapture_engine::{codes::sink, sink::error::SinkError};
use rdkafka::{
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
    message::{Header, OwnedHeaders},
    producer::{BaseProducer, BaseRecord, Producer as _, PurgeConfig},
};
use tokio_util::sync::CancellationToken;

use super::{
    client::{Context, DeliveryFailure, RETRY_DELAY},
    cluster::{self, Topic, TopicId},
    config::Config,
    errors::{self, PURGED, SEQUENCE_GAP},
    queue::{BATCH_BYTES, QUEUE_BYTES, Queue},
    records::{Record, VERSION_HEADER},
};

/// rdkafka's own flush and commit wait in steps of 100 ms.
const POLL_STEP: Duration = Duration::from_millis(1);

/// After this time the brokers abort a transaction. It is a third of their default limit, `transaction.max.timeout.ms`.
/// A transaction that a crash leaves open delays no data meanwhile, because the next producer aborts it first.
const TRANSACTION_TIMEOUT: Duration = Duration::from_mins(5);

/// How long a discarded producer tries to abort its transaction.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a transaction cannot be committed.
#[derive(Debug)]
pub(super) enum Failure {
    /// No record is in flight, so the transaction can be aborted.
    Refused(DeliveryFailure),
    Failed(SinkError),
}

impl From<SinkError> for Failure {
    fn from(error: SinkError) -> Self {
        Self::Failed(error)
    }
}

/// Keeps the record batches of a topic small. A broker applies the topic's size limit to a whole
/// batch, and librdkafka has only one batch size for all topics.
#[derive(Debug)]
struct Window {
    bytes_max: usize,
    bytes_sent: usize,
}

pub(super) struct Producer {
    inner: BaseProducer<Context>,
    /// By topic, only for those with a limit below [`BATCH_BYTES`].
    windows: HashMap<String, Window>,
    queue: Queue,
    /// When the open transaction began.
    transaction_start: Option<Instant>,
}

impl Producer {
    /// Creates a producer, which fences the previous one and ends its transaction.
    pub(super) fn start(config: &Config, stop: &CancellationToken) -> Result<Self, SinkError> {
        let request_bytes = config.record_bytes_max.max(BATCH_BYTES) + 4_096;
        let queue_kib = QUEUE_BYTES.max(request_bytes).div_ceil(1_024);
        let id = config.prefix.transactional_id();
        let inner = config
            .client()
            .set("transactional.id", &id)
            .set(
                "transaction.timeout.ms",
                TRANSACTION_TIMEOUT.as_millis().to_string(),
            )
            .set("partitioner", "murmur2_random")
            .set("compression.type", config.compression)
            .set("linger.ms", config.linger_ms.to_string())
            .set("batch.size", BATCH_BYTES.to_string())
            .set("message.max.bytes", request_bytes.to_string())
            .set("queue.buffering.max.kbytes", queue_kib.to_string())
            .set("delivery.report.only.error", "true")
            .create_with_context(Context::new(&config.target.names.sink, stop));
        let producer = Self {
            inner: inner.map_err(|error| errors::from_creation(&error))?,
            windows: HashMap::new(),
            queue: Queue::default(),
            transaction_start: None,
        };
        // Without a connection, librdkafka looks for the coordinator only every 500 ms.
        producer.fetch_metadata(&config.prefix.position_topic())?;
        let action = format!("initialize the transactional ID {id}");
        producer.retry(&action, |timeout| producer.inner.init_transactions(timeout))?;
        Ok(producer)
    }

    /// Loads a topic's partitions, which librdkafka would otherwise do up to a second later.
    pub(super) fn prepare(&mut self, topic: &Topic) -> Result<(), SinkError> {
        let partitions = usize::try_from(topic.partitions).unwrap_or(usize::MAX);
        self.queue.set_partition_count(&topic.name, partitions);
        self.windows.remove(&topic.name);
        if let Some(bytes_max) = topic.bytes_max.filter(|it| *it < BATCH_BYTES) {
            self.set_window(&topic.name, bytes_max);
        }
        self.fetch_metadata(&topic.name)
    }

    /// Uses this client, because it stays connected while the sink is idle.
    pub(super) fn topic_ids(
        &self,
        names: &[&str],
        timeout: Duration,
    ) -> Result<Vec<Option<TopicId>>, SinkError> {
        let ids = cluster::topic_ids(self.inner.client(), names, timeout);
        ids.map_err(|error| errors::convert("read the IDs of the topics", &error))
    }

    /// Makes a topic's batches at most half as large as those that a broker has refused.
    pub(super) fn shrink_batches(&mut self, undelivered: &DeliveryFailure) {
        let window = self.windows.get(&undelivered.topic);
        let current = window.map_or(BATCH_BYTES, |window| window.bytes_max);
        self.set_window(&undelivered.topic, current.min(undelivered.bytes) / 2);
    }

    fn set_window(&mut self, topic: &str, bytes_max: usize) {
        let window = Window {
            bytes_max,
            bytes_sent: 0,
        };
        self.windows.insert(topic.to_owned(), window);
    }

    /// Runs the callbacks that are due, so that their queue does not grow.
    pub(super) fn poll(&self) {
        self.inner.poll(POLL_STEP);
    }

    pub(super) fn begin(&mut self) -> Result<(), SinkError> {
        self.inner.context().reset();
        self.queue.begin_transaction();
        self.retry("begin a transaction", |_| self.inner.begin_transaction())?;
        self.transaction_start = Some(Instant::now());
        Ok(())
    }

    /// Queues a record of the event at `index`. Waits while the queue is full.
    pub(super) fn send(
        &mut self,
        topic: &str,
        record: Record<'_>,
        index: usize,
    ) -> Result<(), Failure> {
        if let Some(window) = self.windows.get_mut(topic) {
            window.bytes_sent += record.size();
            if window.bytes_sent > window.bytes_max {
                window.bytes_sent = record.size();
                self.flush()?;
            }
        }
        let mut native = native(topic, record, index);
        let mut full_since = None;
        loop {
            let Err((error, returned)) = self.inner.send(native) else {
                self.queue.add(topic, record.size());
                return Ok(());
            };
            let action = format!("write to the topic {topic}");
            if errors::code_of(&error) != Code::QueueFull {
                // The error may only be the result of an earlier delivery failure.
                self.flush()?;
                return Err(self.explain(errors::convert(&action, &error)).into());
            }
            let since = *full_since.get_or_insert_with(Instant::now);
            match self.queue.needs_flush(record.size(), since.elapsed()) {
                true => self.flush_step(),
                false => self.poll(),
            }
            self.check(&action, since)?;
            native = returned;
        }
    }

    /// After [`Failure::Failed`] it is unknown whether the transaction was committed.
    pub(super) fn commit(&mut self) -> Result<(), Failure> {
        self.flush()?;
        let commit = |timeout| self.inner.commit_transaction(timeout);
        self.retry("commit a transaction", commit)?;
        self.transaction_start = None;
        Ok(())
    }

    pub(super) fn abort(&mut self) -> Result<(), SinkError> {
        // An abort waits for the delivery reports, but does not poll for them.
        self.drain()?;
        let abort = |timeout| self.inner.abort_transaction(timeout);
        self.retry("abort a transaction", abort)?;
        self.inner.context().take_delivery_failure();
        self.transaction_start = None;
        Ok(())
    }

    /// Converts a delivery failure that another attempt cannot avoid.
    pub(super) fn to_error(&self, undelivered: &DeliveryFailure) -> SinkError {
        let action = format!("write to the topic {}", undelivered.topic);
        self.explain(match self.abort_cause(undelivered) {
            Some(cause) => errors::convert(&format!("{action} or another in its batch"), &cause),
            None => errors::from_code(&action, undelivered.code),
        })
    }

    pub(super) fn is_sequence_gap(&self, undelivered: &DeliveryFailure) -> bool {
        let cause = self.abort_cause(undelivered);
        SEQUENCE_GAP.contains(&cause.as_ref().map_or(undelivered.code, errors::code_of))
    }

    /// Returns why librdkafka has purged records. Inside a transaction, a second `begin` has no
    /// effect and returns the transaction's error.
    fn abort_cause(&self, undelivered: &DeliveryFailure) -> Option<KafkaError> {
        let is_purged = PURGED.contains(&undelivered.code);
        is_purged.then(|| self.inner.begin_transaction().err())?
    }

    fn flush(&self) -> Result<(), Failure> {
        self.drain()?;
        match self.inner.context().take_delivery_failure() {
            Some(undelivered) => Err(Failure::Refused(undelivered)),
            None => Ok(()),
        }
    }

    fn drain(&self) -> Result<(), SinkError> {
        let (since, mut is_purged) = (Instant::now(), false);
        while self.inner.in_flight_count() > 0 {
            // After a delivery failure, librdkafka holds back the other records until they time out.
            if !is_purged && self.inner.context().has_refusal() {
                self.inner.purge(PurgeConfig::default().queue());
                is_purged = true;
            }
            self.flush_step();
            if is_purged {
                // Poll again, because the purge produces one failure report per partition.
                self.poll();
            }
            self.check("write to Kafka", since)?;
        }
        Ok(())
    }

    /// Sends queued record batches even if they are not full, and runs at most one callback.
    fn flush_step(&self) {
        pgcapture_kafka_native::flush(&self.inner, POLL_STEP);
        self.inner.poll(Duration::ZERO);
    }

    fn check(&self, action: &str, since: Instant) -> Result<(), SinkError> {
        let checked = self.inner.context().check(action, since);
        checked.map_err(|error| self.explain(error))
    }

    fn fetch_metadata(&self, topic: &str) -> Result<(), SinkError> {
        let call = |timeout| self.inner.client().fetch_metadata(Some(topic), timeout);
        self.retry(&format!("look up the topic {topic}"), call)
            .map(drop)
    }

    fn retry<T>(
        &self,
        action: &str,
        call: impl FnMut(Duration) -> KafkaResult<T>,
    ) -> Result<T, SinkError> {
        let poll = || self.inner.poll(RETRY_DELAY);
        let result = self.inner.context().retry(action, poll, call);
        result.map_err(|error| self.explain(error))
    }

    /// Replaces a vague error with the producer's fatal error, such as being fenced.
    fn explain(&self, error: SinkError) -> SinkError {
        let error = match self.inner.client().fatal_error() {
            Some((code, reason)) if error.code.code == sink::UNAVAILABLE.code => {
                SinkError::new(errors::classify(code), format!("{error}: {reason}"))
            }
            Some(_) | None => error,
        };
        let age = self
            .transaction_start
            .map_or(Duration::ZERO, |it| it.elapsed());
        explain_timeout(error, age)
    }
}

/// The brokers fence the producer of a transaction that has timed out, although no other instance has taken over.
fn explain_timeout(error: SinkError, transaction_age: Duration) -> SinkError {
    if transaction_age < TRANSACTION_TIMEOUT || error.code.code != sink::FENCED.code {
        return error;
    }
    let message = format!(
        "a transaction took more than {TRANSACTION_TIMEOUT:?}, so the brokers aborted it; \
         if they accept data this slowly, lower the option batch_rows"
    );
    SinkError::new(&sink::UNAVAILABLE, message)
}

impl Drop for Producer {
    /// An open transaction would block `read_committed` consumers until it times out.
    fn drop(&mut self) {
        if self.transaction_start.is_none() || self.inner.client().fatal_error().is_some() {
            return;
        }
        self.inner.purge(PurgeConfig::default().queue());
        let flushed = self.inner.flush(ABORT_TIMEOUT);
        if let Err(error) = flushed.and_then(|()| self.inner.abort_transaction(ABORT_TIMEOUT)) {
            tracing::debug!(%error, "left a Kafka transaction for the next producer to end");
        }
    }
}

fn native<'a>(
    topic: &'a str,
    record: Record<'a>,
    index: usize,
) -> BaseRecord<'a, [u8], [u8], usize> {
    let version = record.version.map(|version| (VERSION_HEADER, version));
    let mut headers = OwnedHeaders::new_with_capacity(2);
    for (key, value) in record.other_key.into_iter().chain(version) {
        let value = Some(value);
        headers = headers.insert(Header { key, value });
    }
    BaseRecord {
        topic,
        partition: record.partition,
        payload: record.value,
        key: record.key,
        timestamp: None,
        headers: Some(headers),
        delivery_opaque: index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fenced_producer_with_an_old_transaction_has_timed_out() {
        for (code, seconds, expected) in [
            (Code::Fenced, 299, "PGC-K11"),
            (Code::Fenced, 300, "PGC-K05"),
            (Code::TopicAuthorizationFailed, 300, "PGC-K06"),
        ] {
            let error = explain_timeout(
                errors::from_code("commit", code),
                Duration::from_secs(seconds),
            );
            assert_eq!(error.code.code, expected, "{code} after {seconds} s");
        }
    }
}
