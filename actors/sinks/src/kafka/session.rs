//! An open Kafka target, which writes each batch in one transaction. All calls block.

use std::{
    collections::HashSet,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::sink,
    dump::TableName,
    lsn::Lsn,
    sink::{
        error::SinkError,
        event::{Batch, Body, Event, Operation},
        settings::Format,
    },
};
use rdkafka::error::RDKafkaErrorCode as Code;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::{
    client::{DeliveryFailure, NO_EVENT},
    cluster::{Cluster, Topic, TopicId, is_recreated},
    config::Config,
    errors::TOO_LARGE,
    position::{self, OWNER_KEY, STAMP_KEY},
    producer::{Failure, Producer},
    reader::Reader,
    records::{Record, Records, json_delete},
    repair::{self, StaleKey},
    routes::{Route, Routes, keyless_in_compacted, route},
};
use crate::{
    clock,
    format::{Unencodable, json::write_version},
    sink::WriteError,
};

/// The most transactions for one batch. Learning a topic's size limit takes up to about 25.
const ATTEMPTS_MAX: usize = 64;

/// The shortest time between two comparisons of the IDs of all topics in use.
const ID_CHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });

/// The request for the IDs goes to one broker. If that broker is down, the write must continue.
const ID_CHECK_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 30 } else { 2 });

/// Each rejected event's index and reason.
type Rejections = Vec<(usize, String)>;

pub(super) struct Session {
    config: Arc<Config>,
    stop: CancellationToken,
    producer: Producer,
    cluster: Option<Cluster>,
    records: Records,
    routes: Routes,
    position_topic: String,
    position_topic_id: Option<TopicId>,
    ids_checked_at: Instant,
    /// The tables whose topic was created again, until the next write looks that topic up.
    recreated: Vec<TableName>,
    position: Option<Checkpoint>,
}

impl Session {
    /// Fences the previous writer, reads the position, and stores this writer's stamp.
    pub(super) fn open(config: Arc<Config>, stop: CancellationToken) -> Result<Self, SinkError> {
        let (writer, position_topic) = (&config.target.writer, config.prefix.position_topic());
        let cluster = Cluster::new(&config, &stop)?;
        let topic = match cluster.find(&position_topic)? {
            Some(topic) => topic,
            None => cluster.create(&position_topic)?,
        };
        let reader = Reader::new(&config, &stop)?;
        writer.resume(position::peek(&reader, &topic)?.stamp.as_ref())?;
        let producer = Producer::start(&config, &stop)?;
        let stored = position::read(&cluster, &reader, &topic)?;
        let mut session = Self {
            position: writer.resume(stored.stamp.as_ref())?,
            records: Records::new(&config),
            routes: Routes::new(stored.owners),
            cluster: Some(cluster),
            position_topic,
            position_topic_id: topic.id,
            ids_checked_at: Instant::now(),
            recreated: Vec::new(),
            producer,
            config,
            stop,
        };
        session.write_own(|_| Ok(()))?;
        Ok(session)
    }

    pub(super) const fn position(&self) -> Option<Checkpoint> {
        self.position
    }

    /// Call it regularly while there is nothing to write.
    pub(super) fn idle(&mut self) {
        self.cluster = None;
        self.producer.poll();
    }

    /// Returns the tables whose topic was deleted, each with the position from which this batch writes. Call it before
    /// [`Self::write`], which creates the topics again.
    pub(super) fn deleted_topics(
        &mut self,
        batch: &Batch,
    ) -> Result<Vec<(TableName, Lsn)>, SinkError> {
        if self.ids_checked_at.elapsed() >= ID_CHECK_INTERVAL {
            if let Err(error) = self.compare_ids() {
                let sink = &self.config.target.names.sink;
                tracing::warn!(
                    sink,
                    "{error}; a topic that was created again is noticed at a later write"
                );
            }
            self.ids_checked_at = Instant::now();
        }
        let recreated = self.recreated.clone();
        let first = batch.events.first().map(|it| it.version).or(self.position);
        let after = first.map_or(Lsn::ZERO, |it| it.lsn);
        let mut deleted = Vec::from_iter(recreated.iter().map(|table| (table.clone(), after)));
        let (mut seen, mut previous) = (recreated.iter().collect::<HashSet<_>>(), None);
        for event in &batch.events {
            let table = match &event.body {
                // The repair looks the topic up again, even if it is cached.
                Body::DumpEnd(table) => table,
                Body::Row(row)
                    if previous.replace(Arc::as_ptr(&row.table))
                        != Some(Arc::as_ptr(&row.table))
                        && self.routes.get(Some(&row.table.name)).is_none() =>
                {
                    &row.table.name
                }
                Body::Row(_) | Body::Truncate(_) | Body::Message { .. } | Body::Schema(_) => {
                    continue;
                }
            };
            if !seen.insert(table) {
                continue;
            }
            let topic = self.config.prefix.table_topic(table);
            let Some(known) = self
                .routes
                .written(&topic, table)
                .map(|it| it.topic_id.clone())
            else {
                continue;
            };
            let found = self.cluster()?.find(&topic)?;
            if found.is_none_or(|it| is_recreated(known.as_ref(), it.id.as_ref())) {
                deleted.push((table.clone(), event.version.lsn));
            }
        }
        Ok(deleted)
    }

    /// Finds the topics in use that were created again. The producer continues with such a topic without an error.
    fn compare_ids(&mut self) -> Result<(), SinkError> {
        let topics = Vec::from_iter(self.routes.cached_topics().map(str::to_owned));
        let names = std::iter::once(&self.position_topic).chain(&topics);
        let names = Vec::from_iter(names.map(String::as_str));
        let mut ids = self
            .producer
            .topic_ids(&names, ID_CHECK_TIMEOUT)?
            .into_iter();
        if let Some(id) = ids.next().flatten()
            && self
                .position_topic_id
                .replace(id.clone())
                .is_some_and(|known| known != id)
        {
            self.routes.mark_unsaved();
        }
        let ids = topics.iter().zip(ids);
        let tables = ids.filter_map(|(name, id)| self.routes.compare_id(name, id?));
        self.recreated = tables.collect();
        Ok(())
    }

    /// After [`WriteError::Failed`] the session must be dropped.
    pub(super) fn write(&mut self, batch: &Batch) -> Result<(), WriteError> {
        for table in std::mem::take(&mut self.recreated) {
            self.look_up(Some(&table))?;
        }
        let mut previous = None;
        for event in &batch.events {
            let route = route(event);
            match &event.body {
                Body::DumpEnd(table) => {
                    // Look up the event's own topic first, so that a missing topic fails before the long scan.
                    self.look_up(route)?;
                    self.repair(table, event.version)?;
                }
                // A TRUNCATE must also reach the partitions that were added since the last lookup.
                Body::Truncate(_) => drop(self.look_up(route)?),
                Body::Row(_) | Body::Message { .. } => {}
                Body::Schema(_) => continue,
            }
            if previous.replace(route) != Some(route) && self.routes.get(route).is_none() {
                self.look_up(route)?;
            }
        }
        let position = batch.position.or(self.position);
        let events = self.transact(position, &batch.events, |it| it.send_events(&batch.events))?;
        if events.is_empty() {
            return Ok(());
        }
        // The user may raise a topic's limit in response.
        for event in events.iter().filter_map(|it| batch.events.get(it.0)) {
            self.routes.forget(route(event));
        }
        Err(WriteError::Rejected { written: 0, events })
    }

    fn cluster(&mut self) -> Result<&Cluster, SinkError> {
        let cluster = match self.cluster.take() {
            Some(cluster) => cluster,
            None => Cluster::new(&self.config, &self.stop)?,
        };
        Ok(self.cluster.insert(cluster))
    }

    /// Reads a topic's current settings. Creates the topic if it is missing.
    fn look_up(&mut self, route: Route<'_>) -> Result<Topic, SinkError> {
        let prefix = &self.config.prefix;
        let name = route.map_or_else(|| prefix.message_topic(), |it| prefix.table_topic(it));
        let found = self.cluster()?.find(&name)?;
        if let Some(table) = route {
            self.routes.claim(&name, table, found.is_some())?;
        }
        let topic = match found {
            Some(topic) => topic,
            None => self.cluster()?.create(&name)?,
        };
        self.producer.prepare(&topic)?;
        self.routes.insert(route, topic.clone());
        Ok(topic)
    }

    /// Commits the records of `send` together with `position`, unless any of `events` is rejected.
    fn transact(
        &mut self,
        position: Option<Checkpoint>,
        events: &[Event],
        mut send: impl FnMut(&mut Self) -> Result<Rejections, Failure>,
    ) -> Result<Rejections, SinkError> {
        for _ in 0..ATTEMPTS_MAX {
            self.producer.begin()?;
            let outcome = self.send_stamp(position).and_then(|()| {
                let rejected = send(self)?;
                self.records.shrink();
                if rejected.is_empty() {
                    self.producer.commit()?;
                }
                Ok(rejected)
            });
            let rejected = match outcome {
                Ok(rejected) if rejected.is_empty() => {
                    self.position = position;
                    self.routes.mark_committed();
                    return Ok(rejected);
                }
                Ok(rejected) => rejected,
                Err(Failure::Refused(undelivered)) => self.learn_from(&undelivered, events)?,
                Err(Failure::Failed(error)) => return Err(error),
            };
            self.producer.abort()?;
            if !rejected.is_empty() {
                return Ok(rejected);
            }
        }
        let message = format!("the brokers refused the same batch {ATTEMPTS_MAX} times");
        Err(SinkError::new(&sink::UNAVAILABLE, message))
    }

    /// Commits records that belong to no event, at the current position.
    fn write_own(
        &mut self,
        mut send: impl FnMut(&mut Producer) -> Result<(), Failure>,
    ) -> Result<(), SinkError> {
        let send = |session: &mut Self| send(&mut session.producer).map(|()| Vec::new());
        self.transact(self.position, &[], send).map(drop)
    }

    /// Handles a delivery failure that is due to a topic setting which has changed or cannot be read.
    /// Returns no rejection if another attempt can succeed.
    fn learn_from(
        &mut self,
        undelivered: &DeliveryFailure,
        events: &[Event],
    ) -> Result<Rejections, SinkError> {
        if self.producer.is_sequence_gap(undelivered) {
            return Ok(Vec::new());
        }
        let event = events.get(undelivered.index);
        let is_too_large = TOO_LARGE.contains(&undelivered.code);
        // A broker refuses a whole record batch, so only a lone record is known to be too large.
        if is_too_large && undelivered.count > 1 {
            self.producer.shrink_batches(undelivered);
            return Ok(Vec::new());
        }
        if is_too_large && event.is_some() {
            let limit = format!("max.message.bytes of the topic {}", undelivered.topic);
            return Ok(vec![(
                undelivered.index,
                too_large(undelivered.bytes, &limit),
            )]);
        }
        if undelivered.code == Code::InvalidRecord
            && let Some(route) = event.map(route)
            && let Some(topic) = self.routes.get(route).filter(|it| !it.is_compacted)
        {
            let topic = Topic {
                is_compacted: true,
                ..topic.clone()
            };
            self.routes.insert(route, topic);
            return Ok(Vec::new());
        }
        Err(self.producer.to_error(undelivered))
    }

    /// Sends the stamp and any unsaved owner records. They come first in a transaction, so that one
    /// request can register all partitions of a small transaction.
    fn send_stamp(&mut self, position: Option<Checkpoint>) -> Result<(), Failure> {
        let stamp = to_json(&self.config.target.writer.stamp(position))?;
        let mut entries = vec![(STAMP_KEY.to_owned(), stamp)];
        for (topic, owner) in self.routes.unsaved() {
            entries.push((format!("{OWNER_KEY}{topic}"), to_json(owner)?));
        }
        entries.iter().try_for_each(|(key, value)| {
            let record = Record {
                partition: Some(position::PARTITION),
                key: Some(key.as_bytes()),
                value: Some(value),
                ..Record::default()
            };
            self.producer.send(&self.position_topic, record, NO_EVENT)
        })
    }

    /// Sends the events before the first rejected one, and only checks the others.
    fn send_events(&mut self, events: &[Event]) -> Result<Rejections, Failure> {
        let (now, mut rejected, mut previous) = (clock::now(), Vec::new(), None);
        for (index, event) in events.iter().enumerate() {
            if matches!(event.body, Body::Schema(_)) {
                continue;
            }
            let route = route(event);
            let topic = match previous {
                Some((same, topic)) if same == route => topic,
                _ => self.routes.get(route).ok_or_else(|| {
                    SinkError::new(&sink::UNAVAILABLE, "a topic was deleted during a write")
                })?,
            };
            previous = Some((route, topic));
            let encoded = self.records.encode(event, now, topic.is_compacted);
            let record = encoded.map_err(|Unencodable(reason)| reason);
            match record.and_then(|record| check_size(record, topic, &self.config)) {
                Ok(_) if !rejected.is_empty() => {}
                Ok(record) => send_event(&mut self.producer, topic, (index, event), record)?,
                Err(reason) => rejected.push((index, reason)),
            }
        }
        Ok(rejected)
    }

    /// Deletes the keys from before `version`. A repeat after a crash deletes only the rest.
    fn repair(&mut self, table: &TableName, version: Checkpoint) -> Result<(), SinkError> {
        let topic = self.look_up(Some(table))?;
        let reader = Reader::new(&self.config, &self.stop)?;
        let ranges = reader.settle(&topic.name, &self.cluster()?.high_watermarks(&topic)?)?;
        let mut header = String::new();
        write_version(version, &mut header);
        // Debezium's delete event needs the table's columns, which a key does not have.
        let writes_deletes = self.config.target.format == Format::Json;
        let delete = |producer: &mut Producer, (partition, key): &StaleKey| {
            let tombstone = Record {
                partition: Some(*partition),
                key: Some(key),
                version: Some(&header),
                ..Record::default()
            };
            if writes_deletes && let Some(event) = json_delete(table, version, key) {
                let value = Some(event.as_bytes());
                producer.send(&topic.name, Record { value, ..tombstone }, NO_EVENT)?;
            }
            producer.send(&topic.name, tombstone, NO_EVENT)
        };
        repair::for_stale_keys(&reader, &topic.name, &ranges, &header, |keys| {
            self.write_own(|producer| keys.iter().try_for_each(|key| delete(producer, key)))
        })
    }
}

fn send_event(
    producer: &mut Producer,
    topic: &Topic,
    (index, event): (usize, &Event),
    record: Record<'_>,
) -> Result<(), Failure> {
    let mut send = |record| producer.send(&topic.name, record, index);
    match &event.body {
        Body::Truncate(_) => (0..topic.partitions).map(Some).try_for_each(|partition| {
            send(Record {
                partition,
                ..record
            })
        }),
        Body::Row(row) if record.key.is_none() && topic.is_compacted => {
            Err(keyless_in_compacted(&row.table.name, topic).into())
        }
        Body::Row(row) if record.key.is_some() && row.operation == Operation::Delete => {
            send(record)?;
            send(Record {
                value: None,
                ..record
            })
        }
        Body::Row(_) | Body::Message { .. } | Body::DumpEnd(_) | Body::Schema(_) => send(record),
    }
}

fn check_size<'a>(
    record: Record<'a>,
    topic: &Topic,
    config: &Config,
) -> Result<Record<'a>, String> {
    let size = record.size();
    let limit = match (topic.bytes_max, config.record_bytes_max) {
        (_, max) if size > max => format!("the option max_record_bytes ({max})"),
        (Some(max), _) if size > max => {
            format!("max.message.bytes of the topic {} ({max})", topic.name)
        }
        _ => return Ok(record),
    };
    Err(too_large(size, &limit))
}

fn too_large(bytes: usize, limit: &str) -> String {
    format!("its record has about {bytes} bytes, which exceeds {limit}")
}

fn to_json(value: &impl Serialize) -> Result<Vec<u8>, SinkError> {
    serde_json::to_vec(value).map_err(|it| SinkError::new(&sink::INCOMPATIBLE, it.to_string()))
}
