//! Dumps (backfills) of existing rows. [`Client::dump`](crate::Client::dump) starts a dump and
//! returns a handle to monitor and control it.
//!
//! The rows arrive on the consumer's own stream as [`Change::Snapshot`](crate::Change::Snapshot),
//! interleaved with its changes. A handle holds no connection. Dropping it leaves the dump running,
//! and [`Client::find_dump`](crate::Client::find_dump) creates a new handle from the dump's id.

mod progress;

use std::{sync::Arc, time::Duration};

use pgcapture_proto::admin::v1::{
    CancelDumpRequest, Dump, GetDumpRequest, PageRange, PauseDumpRequest, ResumeDumpRequest,
    RetryDumpRequest, StartDumpRequest, dumps_client::DumpsClient,
};
use tonic::{Response, Status};

pub use progress::{DumpEvents, DumpProgress, DumpState, DumpTrouble};

use crate::{error::Error, row::Row, settings::Settings};

/// Builder for a dump. Nothing is sent until `start` is called.
#[derive(Clone, Debug)]
#[must_use = "call start"]
pub struct StartDump {
    settings: Arc<Settings>,
    stream: String,
    consumer: Option<String>,
    request: StartDumpRequest,
}

impl StartDump {
    pub(crate) fn new(settings: Arc<Settings>, stream: String) -> Self {
        Self {
            settings,
            stream,
            consumer: None,
            request: StartDumpRequest::default(),
        }
    }

    /// Sets the consumer that receives the rows, by its subscription name. The default is the
    /// consumer whose URI is the stream's name alone.
    pub fn into(mut self, consumer: impl Into<String>) -> Self {
        self.consumer = Some(consumer.into());
        self
    }

    /// Adds `T`'s table to the dump. Call it once for each table.
    pub fn table<T: Row>(self) -> Self {
        let name = format!("{}.{}", T::SCHEMA, T::TABLE);
        self.tables([name])
    }

    /// Adds these tables to the dump, each as `schema.table` or as a pattern such as `public.*`.
    pub fn tables<S: Into<String>>(mut self, tables: impl IntoIterator<Item = S>) -> Self {
        let tables = tables.into_iter().map(Into::into);
        self.request.tables.extend(tables);
        self
    }

    /// Limits a dump of a single table to these heap pages. If `last` is `None`, reads to the end
    /// of the table.
    pub fn pages(mut self, first: u32, last: Option<u32>) -> Self {
        self.request.pages = Some(PageRange { first, last });
        self
    }

    /// Sets how many page ranges are read concurrently.
    pub fn parallel(mut self, ranges: u32) -> Self {
        self.request.parallel = ranges;
        self
    }

    /// Limits the read rate.
    pub fn bytes_per_second(mut self, bytes: u64) -> Self {
        self.request.bytes_per_second = bytes;
        self
    }

    /// Sets the priority. A dump with a positive priority runs before other dumps, and one with a
    /// negative priority after them.
    pub fn priority(mut self, priority: i32) -> Self {
        self.request.priority = priority;
        self
    }

    /// Sets a pause after each range.
    pub fn cool_down(mut self, pause: Duration) -> Self {
        let micros = i64::try_from(pause.as_micros());
        self.request.cool_down_micros = micros.unwrap_or(i64::MAX);
        self
    }

    /// Starts the dump and returns once the request is durable. A consumer that is not connected
    /// receives the rows when it connects.
    ///
    /// # Errors
    /// No node is reachable, or the node rejects the request: the stream is unknown, a table is
    /// missing or not readable, or there is no dump source.
    ///
    /// If the connection breaks before the response, the dump may or may not have started. Check
    /// before starting it again.
    pub async fn start(mut self) -> Result<DumpHandle, Error> {
        if self.stream.is_empty() || self.consumer.as_deref() == Some("") {
            let what = "stream and consumer names must not be empty";
            return Err(Error::Config(what.to_owned()));
        }
        if self.request.tables.is_empty() {
            let what = "a dump needs at least one table";
            return Err(Error::Config(what.to_owned()));
        }
        self.request.uri = match &self.consumer {
            Some(consumer) => format!("{}/{consumer}", self.stream),
            None => self.stream,
        };
        let mut dumps = DumpsClient::new(self.settings.connect_any().await?);
        let request = self.settings.authorized(self.request)?;
        let dump = dumps.start_dump(request).await?.into_inner();
        Ok(DumpHandle {
            settings: self.settings,
            id: dump.id,
        })
    }
}

/// A handle to a dump in the cluster. Cheap to clone; dropping it leaves the dump running.
#[derive(Clone, Debug)]
pub struct DumpHandle {
    settings: Arc<Settings>,
    id: String,
}

/// Makes one RPC about this dump to the first reachable node.
macro_rules! ask {
    ($self:ident, $method:ident, $request:ident) => {{
        let mut dumps = DumpsClient::new($self.settings.connect_any().await?);
        let id = $self.id.clone();
        let request = $self.settings.authorized($request { id })?;
        into_progress(dumps.$method(request).await)
    }};
}

impl DumpHandle {
    pub(crate) fn new(settings: Arc<Settings>, id: String) -> Self {
        Self { settings, id }
    }

    /// The dump's id, such as `d-41`.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the dump's current progress.
    ///
    /// # Errors
    /// No node is reachable, or the dump does not exist.
    pub async fn get(&self) -> Result<DumpProgress, Error> {
        ask!(self, get_dump, GetDumpRequest)
    }

    /// Returns a `Stream` of the dump's progress: the current value, then each update. The stream
    /// ends after the final state.
    ///
    /// It reconnects to another node if its node becomes unavailable. Dropping it does not affect
    /// the dump.
    pub fn progress(&self) -> DumpEvents {
        DumpEvents::new(Arc::clone(&self.settings), self.id.clone())
    }

    /// Waits until the dump has finished, failed or been cancelled.
    ///
    /// # Errors
    /// The dump does not exist, or reconnecting exceeded the client's `give_up_after` limit.
    pub async fn wait(&self) -> Result<DumpProgress, Error> {
        let mut events = self.progress();
        let mut last = None;
        while let Some(progress) = events.try_next().await? {
            last = Some(progress);
        }
        last.ok_or(Error::Closed)
    }

    /// Pauses the dump. Running ranges finish, and no new ranges start.
    ///
    /// # Errors
    /// No node is reachable, or the dump has ended.
    pub async fn pause(&self) -> Result<DumpProgress, Error> {
        ask!(self, pause_dump, PauseDumpRequest)
    }

    /// Resumes a paused dump.
    ///
    /// # Errors
    /// No node is reachable, or the dump has ended.
    pub async fn resume(&self) -> Result<DumpProgress, Error> {
        ask!(self, resume_dump, ResumeDumpRequest)
    }

    /// Cancels the dump permanently. Rows that were already delivered are not retracted.
    ///
    /// # Errors
    /// No node is reachable, or the dump does not exist.
    pub async fn cancel(&self) -> Result<DumpProgress, Error> {
        ask!(self, cancel_dump, CancelDumpRequest)
    }

    /// Retries the failed parts of the dump. Finished parts are not repeated.
    ///
    /// # Errors
    /// No node is reachable, or nothing has failed.
    pub async fn retry(&self) -> Result<DumpProgress, Error> {
        ask!(self, retry_dump, RetryDumpRequest)
    }
}

fn into_progress(response: Result<Response<Dump>, Status>) -> Result<DumpProgress, Error> {
    Ok(response?.into_inner().into())
}
