//! A test consumer that uses the legacy `Capture` call, acknowledges each message and records all
//! messages in order.
//!
//! It reads in the background until it is dropped. When a session fails it reconnects, to the next
//! node if there are several.

mod message;
mod session;

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context as _, Result};
use prost_types::Value;
use tokio::{sync::watch, task::JoinSet, time::timeout};

pub use self::message::{Message, text};
use self::session::{Target, read};
use crate::{
    CheckResult, History, Node, Server, Writer, check_deliveries, checker::Delivery, wait::TIMEOUT,
};

/// Prefix of the logical messages that are written as markers in the stream.
const MARKER_PREFIX: &str = "pgcapture-harness";

/// Builder for a `Consumer`.
#[derive(Clone, Debug)]
pub struct ConsumerSetup {
    uri: String,
    parameters: Vec<(&'static str, Value)>,
}

impl ConsumerSetup {
    /// Sets a parameter of the `Capture` call.
    #[must_use]
    pub fn parameter(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.parameters.push((name, value.into()));
        self
    }

    /// Clears all parameters, like a legacy client. The consumer starts at the end of the change
    /// log and receives only changes.
    #[must_use]
    pub fn legacy(mut self) -> Self {
        self.parameters.clear();
        self
    }

    /// Connects, and returns once the node reports the subscription.
    ///
    /// # Errors
    ///
    /// Fails on a timeout, with the error that ended the last session.
    pub async fn open(self, nodes: &[&Node]) -> Result<Consumer> {
        let uri = self.uri;
        let received = Arc::new(watch::Sender::new(Received::default()));
        let mut reading = JoinSet::new();
        reading.spawn(read(
            Target {
                addresses: nodes.iter().map(|node| node.address()).collect(),
                uri: uri.clone(),
                parameters: self.parameters,
            },
            Arc::clone(&received),
        ));
        let node = nodes.first().context("a consumer needs a node")?;
        let diagnostic = || received.borrow().last_error.clone();
        node.until_joined(&uri).await.with_context(diagnostic)?;
        Ok(Consumer { received, reading })
    }
}

/// A running test consumer. Dropping it disconnects.
#[derive(Debug)]
pub struct Consumer {
    received: Arc<watch::Sender<Received>>,
    reading: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Received {
    messages: Vec<Message>,
    /// The highest marker number received.
    mark: u64,
    /// The error that ended the last session or prevented a connection.
    last_error: String,
}

impl Consumer {
    /// Returns a builder for a consumer of `uri` (`STREAM` or `STREAM/CONSUMER`). By default the
    /// consumer starts at the beginning of the change log and also receives gaps and logical
    /// messages.
    #[must_use]
    pub fn of(uri: &str) -> ConsumerSetup {
        let setup = ConsumerSetup {
            uri: uri.to_owned(),
            parameters: Vec::new(),
        };
        setup
            .parameter("Start", "earliest")
            .parameter("Gaps", true)
            .parameter("LogicalMessages", true)
    }

    /// Returns all messages received so far, in order.
    #[must_use]
    pub fn received(&self) -> Vec<Message> {
        self.received.borrow().messages.clone()
    }

    /// Disconnects and returns all messages received. Another consumer can then continue the
    /// subscription.
    pub async fn disconnect(mut self) -> Vec<Message> {
        self.reading.shutdown().await;
        self.received.send_replace(Received::default()).messages
    }

    /// Discards the messages received so far, to bound memory in long runs.
    pub fn clear(&self) {
        self.received
            .send_modify(|received| received.messages.clear());
    }

    /// Waits until `find` returns a value for the received messages. Calls `find` again after each
    /// message.
    ///
    /// # Errors
    ///
    /// Fails on a timeout, with the last message and the last session error.
    pub async fn until<T>(
        &self,
        what: &str,
        mut find: impl FnMut(&[Message]) -> Option<T>,
    ) -> Result<T> {
        let mut found = None;
        let mut received = self.received.subscribe();
        let wait = received.wait_for(|received| {
            found = find(&received.messages);
            found.is_some()
        });
        // The mutable borrow of `found` by `wait` ends on this line.
        let is_in_time = timeout(TIMEOUT, wait).await.is_ok();
        let seen = || {
            let received = self.received.borrow();
            let (count, last) = (received.messages.len(), received.messages.last());
            let diagnostic = &received.last_error;
            format!(
                "timed out after {TIMEOUT:?} waiting for {what}; received {count} messages, the last one \
                 {last:?}; last error: {diagnostic}"
            )
        };
        found.filter(|_| is_in_time).with_context(seen)
    }

    /// Waits until the consumer has received everything that `server` has committed so far. Writes
    /// a marker and waits for the marker to arrive.
    pub async fn caught_up(&self, server: &Server) -> Result<()> {
        let mark = session::next_mark();
        let write = format!("SELECT pg_logical_emit_message(true, '{MARKER_PREFIX}', '{mark}')");
        server.sql(&write).await?;
        let is_there = |received: &Received| received.mark >= mark;
        let mut received = self.received.subscribe();
        let is_in_time = timeout(TIMEOUT, received.wait_for(is_there)).await.is_ok();
        let diagnostic = || {
            let received = self.received.borrow();
            let (count, diagnostic) = (received.messages.len(), &received.last_error);
            format!(
                "received {count} messages, but not the marker that follows them; last error: {diagnostic}"
            )
        };
        is_in_time.then_some(()).with_context(diagnostic)
    }

    /// Returns the rows written to `table`, in order, as maps from column name to text value.
    #[must_use]
    pub fn rows(&self, table: &str) -> Vec<BTreeMap<String, Option<String>>> {
        let received = self.received.borrow();
        let messages = received.messages.iter();
        messages.filter_map(|message| message.row(table)).collect()
    }

    /// Waits for the consumer to catch up, then checks its messages against the history of a
    /// stopped writer and the contents of `server`.
    ///
    /// # Errors
    ///
    /// Fails, with counts and examples, if a change was lost, duplicated or reordered, or if it was
    /// undone and the node did not declare that.
    pub async fn compare(&self, writer: &Writer, server: &Server) -> Result<CheckResult> {
        let history = writer.history(server).await?;
        let caught_up = self.caught_up(server).await;
        let verdict = self.check(&history);
        // The list of missing changes is more useful than the timeout error alone.
        caught_up.with_context(|| verdict.to_string())?;
        verdict.ensure_ok()
    }

    /// Checks the messages received so far against `history`.
    #[must_use]
    pub fn check(&self, history: &History) -> CheckResult {
        let received = self.received.borrow();
        let messages = received.messages.iter();
        let got: Vec<Delivery> = messages.filter_map(Message::as_delivery).collect();
        check_deliveries(history, &got)
    }
}
