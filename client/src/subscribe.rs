//! The subscription builder, which opens a typed stream, a raw stream or a set of handlers.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    decode::DecodeError,
    error::{Error, Gap},
    events::Events,
    hooks::{Hooks, OnGap},
    link::Plan,
    options::{Options, Start},
    raw::Operation,
    raw_events::RawEvents,
    row::Row,
    session::Shared,
    settings::Settings,
};

/// Builder for a subscription. Nothing is sent until `subscribe` or `run_until` is called.
#[derive(Clone, Debug)]
#[must_use = "call subscribe, subscribe_raw or on"]
pub struct Subscribe {
    settings: Arc<Settings>,
    options: Options,
    hooks: Hooks,
}

impl Subscribe {
    pub(crate) fn new(settings: Arc<Settings>, options: Options) -> Self {
        Self {
            settings,
            options,
            hooks: Hooks::default(),
        }
    }

    /// Subscribes to `T`'s table. Call it once for each table. If no table is chosen, `subscribe`
    /// and `on` add theirs.
    pub fn table<T: Row>(mut self) -> Self {
        self.want(T::SCHEMA, T::TABLE);
        self
    }

    /// Subscribes to these tables, each given as `schema.table`.
    pub fn tables<S: Into<String>>(mut self, tables: impl IntoIterator<Item = S>) -> Self {
        self.options
            .tables
            .extend(tables.into_iter().map(Into::into));
        self
    }

    /// Subscribes to the tables whose name matches this regular expression. The match is not
    /// anchored.
    pub fn table_regex(mut self, regex: impl Into<String>) -> Self {
        self.options.table_regex = Some(regex.into());
        self
    }

    /// Receives only these operations.
    pub fn operations(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.options.operations = operations.into_iter().collect();
        self
    }

    /// Sets where a new consumer starts. It has no effect on an existing consumer.
    pub fn start(mut self, start: Start) -> Self {
        self.options.start = Some(start);
        self
    }

    /// Delivers all changes in order to one active session. Other sessions with the same name are
    /// on standby.
    pub fn ordered(mut self) -> Self {
        self.options.ordered = true;
        self
    }

    /// Sets the maximum number of delivered but unacknowledged changes.
    pub fn max_in_flight(mut self, changes: u32) -> Self {
        self.options.max_in_flight = Some(changes);
        self
    }

    /// Sets the time after which an unacknowledged change is redelivered.
    pub fn ack_timeout(mut self, timeout: Duration) -> Self {
        self.options.ack_timeout = Some(timeout);
        self
    }

    /// Lets the gateway send up to this many changes per message, for throughput.
    ///
    /// Each change is still a separate event. With `ordered`, their acknowledgements are also
    /// combined.
    pub fn batch(mut self, changes: u32) -> Self {
        self.options.batch_size = Some(changes);
        self
    }

    /// Limits how many messages the gateway sends ahead of what the consumer has read from the
    /// stream.
    pub fn credits(mut self, messages: u32) -> Self {
        self.options.credits = Some(messages);
        self
    }

    /// Hides redeliveries of changes whose acknowledgement the gateway had not stored yet.
    ///
    /// The last 65,536 acknowledged changes are remembered. Dumped rows are not. Once an older
    /// message is delivered again, all later changes are too, so that the consumer does not keep a
    /// stale row. Nothing is hidden after an operator moves the consumer's position.
    pub fn dedup(mut self, on: bool) -> Self {
        self.options.dedup = on;
        self
    }

    /// Requests the Begin and Commit messages of transactions. Only raw streams deliver them.
    pub fn boundaries(mut self) -> Self {
        self.options.boundaries = true;
        self
    }

    /// Requests TRUNCATE messages.
    pub fn truncates(mut self) -> Self {
        self.options.truncates = true;
        self
    }

    /// Requests DDL statements, as rows of `pgcapture.ddl_logs`, regardless of the chosen tables.
    pub fn ddl(mut self) -> Self {
        self.options.ddl = true;
        self
    }

    /// Requests the messages written with `pg_logical_emit_message`. Only raw streams deliver them.
    pub fn logical_messages(mut self) -> Self {
        self.options.logical_messages = true;
        self
    }

    /// Requests gap messages on a raw stream.
    ///
    /// Typed streams and handlers always receive gaps. They end with [`Error::Gap`] unless
    /// [`on_gap`](Self::on_gap) chooses to continue.
    pub fn gaps(mut self) -> Self {
        self.options.gaps = true;
        self
    }

    /// Requests the commit time with every change.
    pub fn commit_time(mut self) -> Self {
        self.options.commit_time = true;
        self
    }

    /// Reports gaps to this callback, which decides whether to continue.
    pub fn on_gap(mut self, hook: impl Fn(&Gap) -> OnGap + Send + Sync + 'static) -> Self {
        self.options.gaps = true;
        self.hooks.on_gap = Arc::new(hook);
        self
    }

    /// Acknowledges and skips rows that cannot be decoded. This consumer then never receives them.
    ///
    /// Skipped rows are counted ([`Events::skipped`]) and logged without their values.
    ///
    /// By default such a row ends the stream with [`Error::Decode`] and is not acknowledged. It is
    /// then redelivered until the program can decode it.
    pub fn skip_undecodable(mut self) -> Self {
        self.hooks.on_decode_error.get_or_insert(Arc::new(|_| {}));
        self
    }

    /// Like [`skip_undecodable`](Self::skip_undecodable), but also passes each row's error to this
    /// callback before the row is acknowledged.
    pub fn on_decode_error(mut self, hook: impl Fn(&DecodeError) + Send + Sync + 'static) -> Self {
        self.hooks.on_decode_error = Some(Arc::new(hook));
        self
    }

    /// Opens the stream of `T`'s changes. If no tables were chosen, subscribes only to `T`'s table.
    ///
    /// A new subscription that starts at the latest change exists when this returns, so it receives
    /// every change that commits afterwards. That does not hold for a node of release 0.2.0 or older, or if
    /// the node cannot accept the subscription within 10 seconds. The stream then keeps trying.
    ///
    /// # Errors
    /// An option is invalid, no node is reachable, or the gateway rejects the subscription
    /// permanently.
    pub async fn subscribe<T: Row>(mut self) -> Result<Events<T>, Error> {
        if self.options.tables.is_empty() && self.options.table_regex.is_none() {
            self.want(T::SCHEMA, T::TABLE);
        }
        let hooks = self.hooks.clone();
        Ok(Events::new(self.gaps().subscribe_raw().await?, hooks))
    }

    /// Opens a stream of all requested messages, undecoded.
    ///
    /// # Errors
    /// As for [`subscribe`](Self::subscribe).
    pub async fn subscribe_raw(self) -> Result<RawEvents, Error> {
        let init = self.options.init(&self.settings.program_name())?;
        let shared = Arc::new(Shared::default());
        if self.options.dedup {
            shared.start_dedup();
        }
        // Boxed, so that the futures of callers stay small.
        Box::pin(RawEvents::open(Plan {
            settings: self.settings,
            init,
            shared,
            combines_acks: self.options.ordered && self.options.batch_size.is_some(),
            credits: self.options.credits,
        }))
        .await
    }

    pub(crate) fn hooks(&self) -> &Hooks {
        &self.hooks
    }

    pub(crate) fn is_open_to_all(&self) -> bool {
        self.options.tables.is_empty() && self.options.table_regex.is_none()
    }

    pub(crate) fn want(&mut self, schema: &str, table: &str) {
        let name = format!("{schema}.{table}");
        if !self.options.tables.contains(&name) {
            self.options.tables.push(name);
        }
    }
}

impl fmt::Display for Subscribe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.options.uri())
    }
}
