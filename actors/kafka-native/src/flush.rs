//! Makes a Kafka producer send its queued records without waiting for `linger.ms`.
//!
//! librdkafka sends a partial batch early only during a call of `rd_kafka_flush`. The `flush` of rdkafka
//! 0.40 calls it with a timeout of zero, so it usually returns before a broker thread has noticed.

use std::time::Duration;

use rdkafka::{
    bindings::rd_kafka_flush,
    producer::{BaseProducer, Producer as _, ProducerContext},
};

/// Sends records until none is left or `timeout` has passed. It runs no callbacks, so the caller must
/// poll the producer afterwards.
pub fn flush<C: ProducerContext>(producer: &BaseProducer<C>, timeout: Duration) {
    let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    // For a producer, the result only says whether records are left.
    // SAFETY: the borrow keeps the handle alive, and the function may be called from any thread.
    unsafe { rd_kafka_flush(producer.client().native_ptr(), timeout_ms) };
}
