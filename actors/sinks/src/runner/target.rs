//! Writes work to the target: opens it again after errors, and diverts rejected events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::sink,
    dump::TableName,
    lsn::Lsn,
    sink::{
        collector::Work,
        error::SinkError,
        event::{Batch, Body, DeadLetter, Event},
        progress::{ONLY_DUMP_ROWS, Progress, last_change},
        request::Request,
        retry::GiveUp,
        table::Table,
    },
};
use tokio::{sync::watch, time::Instant};

use super::{dead_letters, empty_tables, retry::Retry, status::Status};
use crate::{
    definition::Definition,
    host::Host,
    sink::{Repairs, Sink, WriteError},
};

/// How often the cluster state records the target's position, to notice a target that loses data.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

const ENTERED_FILTER: &str = "a row may have entered the filter without its unchanged TOASTed values; \
                              set the table to REPLICA IDENTITY FULL";

/// Stores resync requests in the cluster state.
struct Requests {
    host: Arc<dyn Host>,
    sink: String,
    is_automatic: bool,
}

impl Requests {
    async fn add(&self, requests: Vec<Request>) -> Result<(), SinkError> {
        if requests.is_empty() {
            return Ok(());
        }
        for request in &requests {
            let reason = request.description();
            let table = request
                .table
                .as_ref()
                .map_or("all".to_owned(), ToString::to_string);
            tracing::warn!(
                sink = self.sink,
                code = sink::STALE.code,
                table,
                "resync needed: {reason}"
            );
        }
        let changes = self.host.progress().add_automatic(requests, rand::random());
        self.host.save(changes).await
    }

    /// Lists tables as stale, without starting a dump.
    async fn list(&self, tables: &BTreeSet<TableName>, reason: &str) -> Result<(), SinkError> {
        if tables.is_empty() {
            return Ok(());
        }
        let progress = self.host.progress();
        let requests = tables.iter().filter_map(|it| progress.listing(it, reason));
        self.add(requests.collect()).await
    }

    fn request(&self, table: Option<TableName>, reason: &str, after: Lsn) -> Request {
        Request::new(table, reason, after, self.is_automatic)
    }
}

#[async_trait]
impl Repairs for Requests {
    async fn request(&self, table: &TableName, reason: &str, after: Lsn) -> Result<(), SinkError> {
        self.add(vec![self.request(Some(table.clone()), reason, after)])
            .await
    }

    async fn request_all(&self, reason: &str, after: Lsn) -> Result<(), SinkError> {
        self.add(vec![self.request(None, reason, after)]).await
    }

    fn is_pending(&self, table: &TableName, reason: &str) -> bool {
        self.host.progress().is_pending(table, reason)
    }
}

/// For the destination of dead letters, which no dump could repair.
struct NoRepairs;

#[async_trait]
impl Repairs for NoRepairs {
    async fn request(&self, _: &TableName, _: &str, _: Lsn) -> Result<(), SinkError> {
        Ok(())
    }

    async fn request_all(&self, _: &str, _: Lsn) -> Result<(), SinkError> {
        Ok(())
    }

    fn is_pending(&self, _: &TableName, _: &str) -> bool {
        false
    }
}

pub(super) struct TargetWriter {
    definition: Definition,
    host: Arc<dyn Host>,
    requests: Arc<Requests>,
    status: watch::Sender<Status>,
    sink: Option<Box<dyn Sink>>,
    dead_letter_sink: Option<Box<dyn Sink>>,
    dead_letter_table: Arc<Table>,
    /// The last position that the target stored.
    stored: Option<Checkpoint>,
    stores_position: bool,
    saved_at: Instant,
}

impl TargetWriter {
    pub(super) fn new(
        definition: Definition,
        host: &Arc<dyn Host>,
        status: watch::Sender<Status>,
    ) -> Self {
        let requests = Requests {
            host: Arc::clone(host),
            sink: definition.names().sink.clone(),
            is_automatic: definition.settings.resyncs_automatically,
        };
        Self {
            definition,
            host: Arc::clone(host),
            requests: Arc::new(requests),
            status,
            sink: None,
            dead_letter_sink: None,
            dead_letter_table: dead_letters::table(),
            stored: None,
            stores_position: false,
            saved_at: Instant::now(),
        }
    }

    /// Opens the target and returns its position. Requests a resync if the target has lost changes.
    pub(super) async fn open(&mut self) -> Result<Option<Checkpoint>, SinkError> {
        let mut progress = self.host.progress();
        if progress.has_opened {
            self.definition.end_takeover();
        }
        let connector = self.definition.connector(self.host.as_ref()).await;
        let connector =
            connector.map_err(|it| it.retrying_secrets(self.definition.secret_options()))?;
        let opened = connector
            .open(Arc::clone(&self.requests) as Arc<dyn Repairs>)
            .await?;
        let is_saved = progress.has_opened && progress.written == opened.position;
        progress.written = progress.written.max(self.stored);
        if let Some(reason) = progress.loss(opened.position) {
            let after = progress.written.unwrap_or_default().lsn;
            self.requests.request_all(reason, after).await?;
        }
        if !is_saved {
            // A takeover must also cover the dead letters, which are otherwise opened on demand.
            if !progress.has_opened {
                self.dead_letter_sink = self.open_dead_letters().await?;
            }
            self.host.save(Progress::opened(opened.position)).await?;
        }
        self.sink = Some(opened.sink);
        (self.stored, self.stores_position) = (opened.position, opened.stores_position);
        self.status.send_modify(|status| {
            status.position = last_change(opened.position).or(status.position);
        });
        Ok(opened.position)
    }

    /// Ends a session. The stored position is kept, so that the next session notices a target that has lost it.
    pub(super) fn close(&mut self) {
        (self.sink, self.dead_letter_sink) = (None, None);
    }

    /// Takes `&mut self` because a sink is not `Sync`, and the future must be `Send`.
    async fn open_dead_letters(&mut self) -> Result<Option<Box<dyn Sink>>, SinkError> {
        let Some(connector) = self
            .definition
            .dead_letter_connector(self.host.as_ref())
            .await?
        else {
            return Ok(None);
        };
        let mut opened = connector.open(Arc::new(NoRepairs)).await?;
        opened.sink.limit_output(self.host.output_bytes_max());
        Ok(Some(opened.sink))
    }

    /// Requests a resync if the target's values were hashed with another key.
    pub(super) async fn use_mask_key(&mut self, key: &[u8]) -> Result<(), SinkError> {
        let Some((had_key, changes)) = self.host.progress().new_mask_key(key) else {
            return Ok(());
        };
        if had_key {
            let after = self.stored.unwrap_or_default().lsn;
            self.requests
                .request_all("the mask key has changed", after)
                .await?;
        }
        self.host.save(changes).await
    }

    /// Records the target's position in the cluster state, if that is due.
    pub(super) async fn save_position(&mut self) -> Result<(), SinkError> {
        if self.saved_at.elapsed() < SAVE_INTERVAL {
            return Ok(());
        }
        self.saved_at = Instant::now();
        match self.host.progress().written == self.stored {
            true => Ok(()),
            false => self.host.save(Progress::opened(self.stored)).await,
        }
    }

    /// Makes one attempt to write a dump's `DumpEnd` events. Returns `Ok(Some(error))` if a later attempt may succeed.
    pub(super) async fn write_ends(
        &mut self,
        ends: Vec<Event>,
        retry: &mut Retry,
    ) -> Result<Option<SinkError>, SinkError> {
        if ends.is_empty() {
            return Ok(None);
        }
        match self.end_dump(ends, retry).await {
            Err(error) if error.is_retryable() && !error.is_fenced() => {
                self.sink = None;
                Ok(Some(error))
            }
            result => result.map(|()| None),
        }
    }

    /// Writes the `DumpEnd` events, and then the schemas of the tables for which the dump had no rows.
    async fn end_dump(&mut self, ends: Vec<Event>, retry: &mut Retry) -> Result<(), SinkError> {
        self.write_once(ends.clone(), retry).await?;
        let mut empty = Vec::new();
        for end in ends {
            if let Some((sink, table)) = self.sink.as_mut().zip(end.table())
                && sink.needs_schema(table).await?
            {
                empty.push(end);
            }
        }
        let schemas = empty_tables::schema_events(&self.definition, self.host.as_ref(), &empty);
        let schemas = schemas.await?;
        self.write_once(schemas, retry).await
    }

    async fn write_once(&mut self, events: Vec<Event>, retry: &mut Retry) -> Result<(), SinkError> {
        let mut work = Work::default();
        work.batch.events = events;
        self.write_work(work, retry, GiveUp::Always).await
    }

    /// Makes all of `work` durable.
    pub(super) async fn write(&mut self, work: Work, retry: &mut Retry) -> Result<(), SinkError> {
        // Ending the session frees the batch's memory, but a new session would write the same dead letters again.
        let give_up = match retry.is_large_write_pending && work.dead_letters.is_empty() {
            true => GiveUp::UnlessProgressed,
            false => GiveUp::Never,
        };
        self.write_work(work, retry, give_up).await
    }

    async fn write_work(
        &mut self,
        work: Work,
        retry: &mut Retry,
        mut give_up: GiveUp,
    ) -> Result<(), SinkError> {
        let Work {
            mut requests,
            moved,
            rewritten,
            incomplete,
            dead_letters,
            mut batch,
            oldest_commit_time,
            ..
        } = work;
        self.status
            .send_modify(|status| status.oldest_unwritten = oldest_commit_time);
        if !moved.is_empty() {
            let after = batch.position.unwrap_or_default().lsn;
            let progress = self.host.progress();
            let dump = progress
                .claim
                .as_ref()
                .and_then(|it| self.host.dump(it.dump));
            requests.extend(progress.follow_moves(moved, dump.as_deref(), after));
        }
        for (stale, after) in rewritten {
            let published = self.host.published_name(&stale.name).await?;
            let settings = &self.definition.settings;
            requests.extend(Request::for_stale(&stale, published, after, settings));
        }
        self.requests.add(requests).await?;
        // No dump starts, because every further update of such a row would start another.
        self.requests.list(&incomplete, ENTERED_FILTER).await?;
        self.divert(&dead_letters, retry).await?;
        // A batch of `DumpEnd` events has no position of its own.
        batch.position = batch.position.max(self.stored);
        if self.stores_position && !batch.events.is_empty() {
            batch.position = batch.position.or(Some(ONLY_DUMP_ROWS));
        }
        let position = batch.position;
        let mut batch = Arc::new(batch);
        while !batch.events.is_empty() {
            let (written, rejected) = self.write_batch(&batch, retry, give_up).await?;
            give_up = GiveUp::Never;
            let mut rest = Batch {
                events: Vec::new(),
                position,
            };
            let (mut letters, mut row_count) = (Vec::new(), 0);
            for (index, event) in batch.events.iter().enumerate() {
                match rejected.get(&index).cloned() {
                    Some(reason) => letters.push(DeadLetter {
                        event: event.clone(),
                        reason,
                    }),
                    None if index >= written => rest.events.push(event.clone()),
                    None => row_count += u64::from(matches!(event.body, Body::Row(_))),
                }
            }
            self.status
                .send_modify(|status| status.row_count += row_count);
            if rest.events.len() == batch.events.len() {
                let message = "the target rejected a batch without naming an event";
                return Err(SinkError::new(&sink::INCOMPATIBLE, message));
            }
            self.divert(&letters, retry).await?;
            batch = Arc::new(rest);
        }
        self.status.send_modify(|status| {
            status.position = last_change(position).or(status.position);
            status.oldest_unwritten = None;
        });
        Ok(())
    }

    /// Retries until the target takes or rejects the batch. Returns the number of leading events that
    /// need no repeat, and the reasons of the rejected events by index. `give_up` applies to the first failure.
    async fn write_batch(
        &mut self,
        batch: &Arc<Batch>,
        retry: &mut Retry,
        mut give_up: GiveUp,
    ) -> Result<(usize, BTreeMap<usize, String>), SinkError> {
        let advances = batch.position > self.stored;
        loop {
            match self.attempt(batch, advances).await {
                Ok(()) => {
                    self.stored = batch.position.filter(|_| self.stores_position);
                    retry.succeeded();
                    return Ok((batch.events.len(), BTreeMap::new()));
                }
                Err(WriteError::Rejected { written, events }) => {
                    return Ok((written, events.into_iter().collect()));
                }
                Err(WriteError::Failed(error)) if give_up.applies_to(&error) => return Err(error),
                Err(WriteError::Failed(error)) => {
                    (self.sink, give_up) = (None, GiveUp::Never);
                    retry.wait(error).await?;
                }
            }
        }
    }

    async fn attempt(&mut self, batch: &Arc<Batch>, advances: bool) -> Result<(), WriteError> {
        if self.sink.is_none() {
            let position = self.open().await?;
            if position > batch.position {
                return Err(overtaken().into());
            }
            if advances && position == batch.position {
                return Ok(());
            }
        }
        let sink = self.sink.as_mut().ok_or_else(overtaken)?;
        sink.limit_output(self.host.output_bytes_max());
        sink.write(batch).await
    }

    /// Writes dead letters, or fails if the sink has no destination for them.
    async fn divert(&mut self, letters: &[DeadLetter], retry: &mut Retry) -> Result<(), SinkError> {
        let Some(first) = letters.first() else {
            return Ok(());
        };
        let name = self.definition.names().sink.clone();
        if self.definition.settings.dead_letter.is_none() {
            return Err(first.to_error());
        }
        let mut rest = letters;
        while let Some(next) = rest.first() {
            let bytes_max = self.host.output_bytes_max();
            let batch = dead_letters::batch(&self.dead_letter_table, &name, rest, bytes_max)?;
            rest = rest.get(batch.events.len()..).unwrap_or_default();
            self.write_dead_letters(Arc::new(batch), next, retry)
                .await?;
        }
        // A dump would reject the same rows until an operator has removed the cause.
        let tables: BTreeSet<_> = letters
            .iter()
            .filter_map(|it| it.event.table().cloned())
            .collect();
        self.requests
            .list(&tables, "rows were written as dead letters")
            .await?;
        let (count, code) = (letters.len(), sink::ROW_REJECTED.code);
        tracing::warn!(
            sink = name,
            code,
            count,
            "wrote dead letters: {}",
            first.to_error()
        );
        self.status
            .send_modify(|status| status.dead_letter_count += count as u64);
        Ok(())
    }

    /// Retries until the destination has taken a batch of dead letters that starts with `first`.
    async fn write_dead_letters(
        &mut self,
        batch: Arc<Batch>,
        first: &DeadLetter,
        retry: &mut Retry,
    ) -> Result<(), SinkError> {
        loop {
            let opened = match self.dead_letter_sink.take() {
                Some(sink) => Ok(Some(sink)),
                None => self.open_dead_letters().await,
            };
            let mut error = match opened {
                Ok(None) => return Err(first.to_error()),
                Ok(Some(mut sink)) => match sink.write(&batch).await {
                    Ok(()) => {
                        self.dead_letter_sink = Some(sink);
                        return Ok(());
                    }
                    Err(WriteError::Failed(error)) => error,
                    Err(WriteError::Rejected { events, .. }) => {
                        let reason = events.first().map_or("", |(_, reason)| reason);
                        SinkError::new(
                            &sink::ROW_REJECTED,
                            format!(
                                "{}; its dead letter was rejected too, so set dead_letter to a file: URL: {reason}",
                                first.to_error()
                            ),
                        )
                    }
                },
                Err(error) => error,
            };
            error.message.insert_str(0, "cannot write dead letters: ");
            retry.wait(error).await?;
        }
    }
}

fn overtaken() -> SinkError {
    SinkError::new(
        &sink::FENCED,
        "the target has a later position than this instance of the sink",
    )
}
