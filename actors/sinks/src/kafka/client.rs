//! The librdkafka callbacks of all clients, and waits that end early once a callback reports why a connection fails.
//!
//! librdkafka retries a wrong password or certificate until a call times out. It reports the cause
//! only through callbacks, which run when the client is polled.

use std::{
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pgcapture_engine::{codes::sink, sink::error::SinkError};
use rdkafka::{
    ClientContext, Message as _,
    config::RDKafkaLogLevel,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext},
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
    producer::{DeliveryResult, ProducerContext},
};
use tokio_util::sync::CancellationToken;

use super::errors::{self, PURGED, TOO_LARGE, code_of};

/// The longest wait for any one step.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// How long a wait continues although all brokers are down, so that a reconnect can succeed.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);

/// The first and the maximum timeout for attempts at a blocking call. The timeout grows, so that a slow
/// network works too.
const FIRST_STEP: Duration = Duration::from_millis(250);
const STEP_MAX: Duration = Duration::from_secs(4);

/// The pause before a call is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The index of a record that belongs to no event.
pub(super) const NO_EVENT: usize = usize::MAX;

/// Records of one topic that were not delivered, for the same reason.
#[derive(Debug)]
pub(super) struct DeliveryFailure {
    pub(super) code: Code,
    pub(super) topic: String,
    /// The index of the first undelivered record's event.
    pub(super) index: usize,
    pub(super) count: usize,
    /// The size of the keys and values.
    pub(super) bytes: usize,
}

#[derive(Default)]
struct Observed {
    cause: Option<SinkError>,
    are_brokers_down: bool,
    undelivered: Option<DeliveryFailure>,
}

pub(super) struct Context {
    sink: String,
    stop: CancellationToken,
    observed: Mutex<Observed>,
}

impl Context {
    pub(super) fn new(sink: &str, stop: &CancellationToken) -> Self {
        Self {
            sink: sink.to_owned(),
            stop: stop.clone(),
            observed: Mutex::default(),
        }
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets connection errors that the client has recovered from.
    pub(super) fn reset(&self) {
        let mut observed = self.observed();
        (observed.cause, observed.are_brokers_down) = (None, false);
    }

    pub(super) fn has_refusal(&self) -> bool {
        self.observed().undelivered.is_some()
    }

    pub(super) fn take_delivery_failure(&self) -> Option<DeliveryFailure> {
        mem::take(&mut self.observed().undelivered)
    }

    pub(super) fn check_stop(&self) -> Result<(), SinkError> {
        match self.stop.is_cancelled() {
            true => Err(SinkError::new(&sink::UNAVAILABLE, "the sink was stopped")),
            false => Ok(()),
        }
    }

    /// Fails if the wait that began at `since` should end.
    pub(super) fn check(&self, action: &str, since: Instant) -> Result<(), SinkError> {
        self.check_stop()?;
        let (observed, waited) = (self.observed(), since.elapsed());
        let is_down = observed.are_brokers_down && waited >= RECONNECT_GRACE;
        let (code, reason) = match &observed.cause {
            Some(cause) if is_denial(cause) || is_down || waited >= TIMEOUT => {
                (cause.code, cause.message.clone())
            }
            None if is_down => (&sink::UNAVAILABLE, ALL_DOWN.to_owned()),
            None if waited >= TIMEOUT => (&sink::UNAVAILABLE, format!("no result in {TIMEOUT:?}")),
            Some(_) | None => return Ok(()),
        };
        Err(SinkError::new(code, format!("cannot {action}: {reason}")))
    }

    /// Repeats `call` while it fails temporarily. `poll` must run the client's callbacks.
    pub(super) fn retry<T>(
        &self,
        action: &str,
        poll: impl Fn(),
        mut call: impl FnMut(Duration) -> KafkaResult<T>,
    ) -> Result<T, SinkError> {
        let (since, mut step) = (Instant::now(), FIRST_STEP);
        loop {
            self.check_stop()?;
            let error = match call(step) {
                Ok(value) => {
                    self.reset();
                    return Ok(value);
                }
                Err(error) => error,
            };
            let is_temporary = if let KafkaError::Transaction(error) = &error {
                error.is_retriable()
            } else {
                let class = errors::classify(code_of(&error)).code;
                class == sink::UNAVAILABLE.code || class == sink::TARGET_MISSING.code
            };
            if !is_temporary || since.elapsed() >= TIMEOUT && self.observed().cause.is_none() {
                return Err(errors::convert(action, &error));
            }
            poll();
            self.check(action, since)?;
            step = STEP_MAX.min(step * 2);
        }
    }
}

/// librdkafka gives no cause if a broker closes the connection at the first request.
const ALL_DOWN: &str = "all brokers are down, or this port needs TLS or SASL";

fn is_denial(error: &SinkError) -> bool {
    error.code.code == sink::DENIED.code
}

impl ClientContext for Context {
    /// The runner logs the errors that matter, once. No debug context is enabled, so these lines
    /// contain neither settings nor records.
    fn log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        match level as i32 <= RDKafkaLogLevel::Critical as i32 {
            true => tracing::warn!(sink = self.sink, facility, "librdkafka: {line}"),
            false => tracing::debug!(sink = self.sink, facility, "librdkafka: {line}"),
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let code = code_of(&error);
        if [Code::PartitionEOF, Code::GroupAuthorizationFailed].contains(&code) {
            return;
        }
        tracing::debug!(sink = self.sink, %code, "librdkafka: {reason}");
        let mut observed = self.observed();
        if code == Code::AllBrokersDown {
            observed.are_brokers_down = true;
        } else if !observed.cause.as_ref().is_some_and(is_denial) {
            observed.cause = Some(errors::from_connection(code, reason));
        }
    }
}

impl ConsumerContext for Context {}

impl ProducerContext for Context {
    /// The index of the record's event.
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, index: usize) {
        let Err((error, record)) = result else {
            return;
        };
        let (code, bytes) = (code_of(error), record.key_len() + record.payload_len());
        // One delivery failure makes librdkafka fail the other records of the transaction too.
        let rank = |code: Code, index: usize| {
            let is_specific = errors::classify(code).code != sink::UNAVAILABLE.code;
            (
                TOO_LARGE.contains(&code),
                is_specific,
                !PURGED.contains(&code),
                index != NO_EVENT,
            )
        };
        match &mut self.observed().undelivered {
            Some(known) if known.code == code && known.topic == record.topic() => {
                known.count += 1;
                known.bytes += bytes;
            }
            Some(known) if rank(known.code, known.index) >= rank(code, index) => {}
            undelivered => {
                *undelivered = Some(DeliveryFailure {
                    code,
                    topic: record.topic().to_owned(),
                    index,
                    count: 1,
                    bytes,
                });
            }
        }
    }
}

/// Runs the callbacks of a consumer that has no partitions, for about [`RETRY_DELAY`].
pub(super) fn pause(consumer: &BaseConsumer<Context>) {
    let since = Instant::now();
    // The context has already recorded each error that `poll` returns.
    while consumer.poll(RETRY_DELAY).is_some() && since.elapsed() < FIRST_STEP {}
}

/// Returns a partition's end, as the consumer's isolation level defines it.
pub(super) fn end_offset(
    consumer: &BaseConsumer<Context>,
    topic: &str,
    partition: i32,
) -> Result<i64, SinkError> {
    let action = format!("read the end of the topic {topic}");
    let call = |timeout| consumer.fetch_watermarks(topic, partition, timeout);
    let (_, end) = consumer
        .context()
        .retry(&action, || pause(consumer), call)?;
    Ok(end)
}
