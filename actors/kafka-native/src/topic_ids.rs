//! Reads the IDs of topics, which tell a topic from an earlier one with the same name.

use std::{
    ffi::{CString, c_char},
    slice,
    time::Duration,
};

use rdkafka::{
    ClientContext, bindings as native,
    client::Client,
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
};

/// An object of librdkafka with its destructor.
struct Owned<T>(*mut T, unsafe extern "C" fn(*mut T));

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if !self.0.is_null() {
            // SAFETY: this value is the only owner of the object.
            unsafe { (self.1)(self.0) };
        }
    }
}

/// Returns the ID of each topic, in the order of `names`, which must be distinct. An ID is `None` if the topic is missing or
/// hidden, or if the brokers have no topic IDs.
///
/// # Errors
///
/// Fails if the request fails as a whole, or takes longer than `timeout`.
pub fn topic_ids<C: ClientContext>(
    client: &Client<C>,
    names: &[&str],
    timeout: Duration,
) -> KafkaResult<Vec<Option<u128>>> {
    let names = names.iter().map(|name| CString::new(*name));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let mut pointers: Vec<*const c_char> = names.iter().map(|name| name.as_ptr()).collect();
    let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    // SAFETY: the borrow keeps the client alive. The names outlive the calls, which copy them. A request holds its own
    // reference to the queue, so a late result is discarded.
    let event = unsafe {
        let topics =
            native::rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len());
        let topics = Owned(topics, native::rd_kafka_TopicCollection_destroy);
        let queue = native::rd_kafka_queue_new(client.native_ptr());
        let queue = Owned(queue, native::rd_kafka_queue_destroy);
        native::rd_kafka_DescribeTopics(client.native_ptr(), topics.0, std::ptr::null(), queue.0);
        let event = native::rd_kafka_queue_poll(queue.0, timeout_ms);
        Owned(event, native::rd_kafka_event_destroy)
    };
    if event.0.is_null() {
        return Err(KafkaError::MetadataFetch(Code::OperationTimedOut));
    }
    // SAFETY: the event is valid, and owns the result and its descriptions until it is dropped.
    unsafe {
        let code = Code::from(native::rd_kafka_event_error(event.0));
        let result = native::rd_kafka_event_DescribeTopics_result(event.0);
        if code != Code::NoError || result.is_null() {
            return Err(KafkaError::MetadataFetch(code));
        }
        let mut count = 0;
        let topics = native::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        if topics.is_null() {
            return Ok(Vec::new());
        }
        let topics = slice::from_raw_parts(topics, count).iter();
        Ok(topics.map(|topic| id_of(*topic)).collect())
    }
}

/// # Safety
///
/// `topic` must be null or valid.
unsafe fn id_of(topic: *const native::rd_kafka_TopicDescription_t) -> Option<u128> {
    // SAFETY: a valid description contains its ID.
    let (high, low) = unsafe {
        if topic.is_null() || !native::rd_kafka_TopicDescription_error(topic).is_null() {
            return None;
        }
        let id = native::rd_kafka_TopicDescription_topic_id(topic);
        (
            native::rd_kafka_Uuid_most_significant_bits(id),
            native::rd_kafka_Uuid_least_significant_bits(id),
        )
    };
    let id = u128::from(high.cast_unsigned()) << 64 | u128::from(low.cast_unsigned());
    (id != 0).then_some(id)
}
