//! Harness for Capture tests: a gateway on a free port, an in-memory change log, and consumers that
//! use the generated client.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_actors::{
    cursors::{Cursor, CursorError, CursorStore, SubscriptionId},
    dump::{NoRanges, RangeSource},
    gateway::{
        GatewayHandle, GatewayLimits, ResolveError, Resolved, SubscriptionStatus, UriResolver,
    },
    log::{
        ChangeLog as _, LogWriter,
        memory::{MemoryLog, MemoryLogOptions},
    },
    supervise::Task,
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::batch::{Batch, BatchBuilder, EntryKind},
    lsn::{Lsn, PgTime},
};
use pgcapture_harness::{Capture, until};
use pgcapture_node::rpc::capture::{CaptureService, configure};
use pgcapture_proto::pgcapture::{
    Begin, CaptureAck, CaptureMessage, Change, Commit, Credit, LogicalMessage, Message, Truncate,
    capture_request, message,
};
use prost::Message as _;
use prost_types::Value;
use tonic::{
    Status,
    transport::{Channel, Server},
};

use crate::support::{listen, serve_on};

/// An in-memory store of committed positions. It survives a simulated restart.
#[derive(Debug, Default)]
pub(crate) struct MemoryCursors {
    pub(crate) cursors: Mutex<BTreeMap<SubscriptionId, Cursor>>,
    pub(crate) is_failing: AtomicBool,
    /// Subscriptions owned by another node, whose saves are rejected.
    pub(crate) rejected: Mutex<BTreeSet<SubscriptionId>>,
}

impl MemoryCursors {
    /// Returns the committed position of the URI `shop`.
    pub(crate) fn of_shop(&self) -> Cursor {
        self.cursors.lock().unwrap()[&id("shop", "shop")].clone()
    }

    /// Simulates another node taking ownership of `shop`.
    pub(crate) fn reject_shop(&self) {
        self.rejected.lock().unwrap().insert(id("shop", "shop"));
    }

    /// Simulates another node moving the committed position of `shop`.
    pub(crate) fn move_shop(&self, low_watermark: Checkpoint) -> Cursor {
        let moved = Cursor {
            low_watermark,
            acked_above: Vec::new(),
        };
        let mut cursors = self.cursors.lock().unwrap();
        cursors.insert(id("shop", "shop"), moved.clone());
        moved
    }
}

#[async_trait]
impl CursorStore for MemoryCursors {
    async fn load(&self, id: &SubscriptionId) -> Result<Option<Cursor>, CursorError> {
        Ok(self.cursors.lock().unwrap().get(id).cloned())
    }

    async fn save(
        &self,
        cursors: Vec<(SubscriptionId, Cursor)>,
    ) -> Result<Vec<SubscriptionId>, CursorError> {
        if self.is_failing.load(Ordering::SeqCst) {
            let reason = "the disk is full".to_owned();
            return Err(CursorError::of_store(reason));
        }
        let rejected = self.rejected.lock().unwrap();
        let is_refused = |(id, _): &(SubscriptionId, Cursor)| rejected.contains(id);
        let (others, mine): (Vec<_>, Vec<_>) = cursors.into_iter().partition(is_refused);
        self.cursors.lock().unwrap().extend(mine);
        Ok(others.into_iter().map(|(id, _)| id).collect())
    }

    async fn remove(&self, id: &SubscriptionId) -> Result<(), CursorError> {
        self.cursors.lock().unwrap().remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<Vec<(SubscriptionId, Cursor)>, CursorError> {
        let cursors = self.cursors.lock().unwrap();
        Ok(cursors.clone().into_iter().collect())
    }
}

/// A resolver that knows only the stream `shop`.
#[derive(Debug)]
pub(crate) struct Shop(pub(crate) Arc<MemoryLog>);

#[async_trait]
impl UriResolver for Shop {
    async fn resolve(&self, uri: &str) -> Result<Resolved, ResolveError> {
        let (stream, consumer) = uri.split_once('/').unwrap_or((uri, uri));
        if stream != "shop" {
            return Err(ResolveError::Unknown {
                uri: uri.to_owned(),
                known: "shop".to_owned(),
            });
        }
        let log: Arc<MemoryLog> = Arc::clone(&self.0);
        Ok(Resolved {
            subscription: id(stream, consumer),
            log,
        })
    }
}

pub(crate) fn id(stream: &str, consumer: &str) -> SubscriptionId {
    SubscriptionId {
        stream: stream.to_owned(),
        consumer: consumer.to_owned(),
    }
}

/// A node's gateway with a stream `shop`.
pub(crate) struct Node {
    pub(crate) gateway: GatewayHandle,
    pub(crate) cursors: Arc<MemoryCursors>,
    pub(crate) log: Arc<MemoryLog>,
    pub(crate) channel: Channel,
    writer: Box<dyn LogWriter>,
    _server: Task<()>,
}

pub(crate) async fn node() -> Node {
    node_with(GatewayLimits::default()).await
}

/// Returns a node whose change log has one transaction, and a consumer of `shop` that starts at the
/// beginning.
pub(crate) async fn consuming(tables: &[&str], more: &[(&str, Value)]) -> (Node, Consumer) {
    let mut node = node().await;
    node.publish(1, tables).await;
    let consumer = node.open("shop", &[&[earliest()], more].concat()).await;
    (node, consumer)
}

pub(crate) async fn node_with(limits: GatewayLimits) -> Node {
    let log = MemoryLog::new(MemoryLogOptions::default());
    start(log, Arc::default(), limits).await
}

/// Returns a node with the given range source.
pub(crate) async fn node_with_ranges(ranges: Arc<dyn RangeSource>, limits: GatewayLimits) -> Node {
    let log = MemoryLog::new(MemoryLogOptions::default());
    start_with(log, Arc::default(), ranges, limits).await
}

async fn start(log: Arc<MemoryLog>, cursors: Arc<MemoryCursors>, limits: GatewayLimits) -> Node {
    start_with(log, cursors, Arc::new(NoRanges), limits).await
}

async fn start_with(
    log: Arc<MemoryLog>,
    cursors: Arc<MemoryCursors>,
    ranges: Arc<dyn RangeSource>,
    limits: GatewayLimits,
) -> Node {
    let resolver = Arc::new(Shop(Arc::clone(&log)));
    let store: Arc<MemoryCursors> = Arc::clone(&cursors);
    let gateway = GatewayHandle::start(resolver, store, ranges, limits);
    let listener = listen().await;
    let service = CaptureService::new(gateway.clone());
    serve(listener, service, gateway, log, cursors).await
}

/// Serves a gateway on `listener`.
pub(crate) async fn serve(
    listener: tokio::net::TcpListener,
    service: CaptureService,
    gateway: GatewayHandle,
    log: Arc<MemoryLog>,
    cursors: Arc<MemoryCursors>,
) -> Node {
    let services = configure(Server::builder()).add_service(service);
    let (channel, server) = serve_on(listener, services).await;
    Node {
        gateway,
        cursors,
        writer: log.open_writer(Epoch(1)).await.unwrap(),
        log,
        channel,
        _server: server,
    }
}

impl Node {
    /// Restarts the node with the same change log and store, without draining it first.
    pub(crate) async fn restart(self, limits: GatewayLimits) -> Self {
        let (log, cursors) = (Arc::clone(&self.log), Arc::clone(&self.cursors));
        drop(self);
        start(log, cursors, limits).await
    }

    /// Appends one transaction with one change per table. Its commit time is `lsn` seconds after
    /// the PostgreSQL epoch.
    pub(crate) async fn publish(&mut self, lsn: u64, tables: &[&str]) {
        let changes = tables.iter().map(|table| {
            let (schema, table) = table.split_once('.').unwrap_or(("public", table));
            message::Type::Change(Change {
                schema: schema.to_owned(),
                table: table.to_owned(),
                ..Change::default()
            })
        });
        let changes: Vec<_> = changes.collect();
        self.publish_messages(lsn, changes).await;
    }

    /// Appends a progress marker at `lsn`, as an idle source does.
    pub(crate) async fn progress(&mut self, lsn: u64) {
        let batch = Batch::progress(Lsn(lsn), PgTime(0));
        self.writer.append(batch).await.unwrap();
        self.writer.flush().await.unwrap();
    }

    /// Appends one transaction of `count` changes whose table names are `size` bytes long.
    pub(crate) async fn publish_large(&mut self, lsn: u64, count: usize, size: usize) {
        let table = "t".repeat(size);
        self.publish(lsn, &vec![table.as_str(); count]).await;
    }

    pub(crate) async fn publish_messages(&mut self, lsn: u64, messages: Vec<message::Type>) {
        let time = PgTime(lsn.cast_signed() * 1_000_000);
        let commit_time = time.0.cast_unsigned();
        let begin = message::Type::Begin(Begin {
            final_lsn: lsn,
            commit_time,
            ..Begin::default()
        });
        let commit = message::Type::Commit(Commit {
            commit_lsn: lsn,
            end_lsn: lsn + 1,
            commit_time,
        });
        let mut builder = BatchBuilder::default();
        let all = std::iter::once(begin)
            .chain(messages)
            .chain(std::iter::once(commit));
        for (seq, message) in all.enumerate() {
            let payload = Message {
                r#type: Some(message),
            }
            .encode_to_vec();
            let checkpoint = Checkpoint::new(Lsn(lsn), u32::try_from(seq).unwrap());
            let kind = EntryKind::from_tag(payload[0]).unwrap();
            builder.push(checkpoint, kind, &payload);
            if builder.is_full() {
                let batch = builder.finish(Lsn(lsn), time);
                self.writer.append(batch).await.unwrap();
            }
        }
        let batch = builder.finish(Lsn(lsn + 1), time);
        self.writer.append(batch).await.unwrap();
        self.writer.flush().await.unwrap();
    }

    /// Publishes a logical message outside any transaction, in a batch with the commit time of an earlier one.
    pub(crate) async fn publish_standalone_message(&mut self, lsn: u64) {
        let r#type = Some(message::Type::Logical(LogicalMessage::default()));
        let (mut builder, payload) = (BatchBuilder::default(), Message { r#type }.encode_to_vec());
        builder.push(Checkpoint::new(Lsn(lsn), 1), EntryKind::Logical, &payload);
        let batch = builder.finish(Lsn(lsn + 1), PgTime(1));
        self.writer.append(batch).await.unwrap();
        self.writer.flush().await.unwrap();
    }

    pub(crate) async fn open(&self, uri: &str, parameters: &[(&str, Value)]) -> Consumer {
        let stream = Capture::open(self.channel.clone(), uri, parameters).await;
        Consumer(stream.unwrap())
    }

    /// Opens a stream without sending the init message.
    pub(crate) async fn open_bare(&self) -> Consumer {
        let stream = Capture::without_init(self.channel.clone()).await;
        Consumer(stream.unwrap())
    }

    /// Starts a call without sending anything, and returns the status that rejects it.
    pub(crate) async fn refuses(&self) -> Status {
        let rejected = Capture::without_init(self.channel.clone()).await;
        rejected.unwrap_err()
    }

    /// Opens a stream and waits until its session has joined the subscription.
    pub(crate) async fn join(&self, uri: &str, parameters: &[(&str, Value)]) -> Consumer {
        let before = self.status(uri).await.map_or(0, |s| s.session_count);
        let consumer = self.open(uri, parameters).await;
        self.status_when(uri, |status| status.session_count > before)
            .await;
        consumer
    }

    pub(crate) async fn status(&self, uri: &str) -> Option<SubscriptionStatus> {
        let (stream, consumer) = uri.split_once('/').unwrap_or((uri, uri));
        let wanted = id(stream, consumer);
        let all = self.gateway.subscriptions().await.unwrap();
        all.into_iter().find(|status| status.id == wanted)
    }

    /// Waits until a URI has `count` sessions.
    pub(crate) async fn until_sessions(&self, uri: &str, count: usize) {
        self.status_when(uri, |it| it.session_count == count).await;
    }

    /// Waits until a subscription's status satisfies `is_wanted`.
    pub(crate) async fn status_when(
        &self,
        uri: &str,
        is_wanted: impl Fn(&SubscriptionStatus) -> bool,
    ) -> SubscriptionStatus {
        until("the status", async || {
            let status = self.status(uri).await;
            status
                .clone()
                .filter(|status| is_wanted(status))
                .ok_or_else(|| format!("{status:?}"))
        })
        .await
        .unwrap()
    }
}

/// A consumer that panics if any step fails.
pub(crate) struct Consumer(pub(crate) Capture);

impl Consumer {
    pub(crate) async fn send(&self, request: capture_request::Type) {
        self.0.send(request).await.unwrap();
    }

    pub(crate) async fn next(&mut self) -> CaptureMessage {
        self.0.next().await.unwrap()
    }

    /// Receives a message and acknowledges it.
    pub(crate) async fn take(&mut self) -> CaptureMessage {
        self.0.take().await.unwrap()
    }

    /// Receives `count` messages and returns their positions.
    pub(crate) async fn positions(&mut self, count: usize) -> Vec<(u64, u32)> {
        let mut positions = Vec::new();
        for _ in 0..count {
            positions.push(position(&self.next().await));
        }
        positions
    }

    pub(crate) async fn ack(&self, message: &CaptureMessage) {
        self.respond(message, "", false).await;
    }

    pub(crate) async fn ack_at(&self, (lsn, seq): (u64, u32)) {
        let checkpoint = pgcapture_proto::pgcapture::Checkpoint {
            lsn,
            seq,
            ..Default::default()
        };
        let message = CaptureMessage {
            checkpoint: Some(checkpoint),
            ..CaptureMessage::default()
        };
        self.ack(&message).await;
    }

    pub(crate) async fn respond(&self, message: &CaptureMessage, reason: &str, cumulative: bool) {
        self.send(capture_request::Type::Ack(CaptureAck {
            checkpoint: message.checkpoint.clone(),
            requeue_reason: reason.to_owned(),
            cumulative,
        }))
        .await;
    }

    pub(crate) async fn grant(&self, messages: u32) {
        self.send(capture_request::Type::Credit(Credit { messages }))
            .await;
    }

    /// Reads until the stream ends and returns its status.
    pub(crate) async fn end(&mut self) -> Status {
        self.0.end().await.unwrap()
    }

    /// Closes the request stream and returns the node's final status.
    pub(crate) async fn close(&mut self) -> Status {
        self.0.finish_and_wait().await.unwrap()
    }

    /// Returns whether nothing arrives within 50 ms, which is a long time for this in-memory
    /// gateway.
    pub(crate) async fn is_quiet(&mut self) -> bool {
        let moment = Duration::from_millis(50);
        tokio::time::timeout(moment, self.0.try_next())
            .await
            .is_err()
    }
}

pub(crate) fn position(message: &CaptureMessage) -> (u64, u32) {
    let checkpoint = message.checkpoint.as_ref().unwrap();
    (checkpoint.lsn, checkpoint.seq)
}

pub(crate) fn list(texts: &[&str]) -> Value {
    let values = texts.iter().map(|text| Value::from(*text));
    values.collect::<Vec<_>>().into()
}

/// The `Start` parameter for the oldest entry.
pub(crate) fn earliest() -> (&'static str, Value) {
    ("Start", "earliest".into())
}

pub(crate) fn truncate(table: &str) -> message::Type {
    message::Type::Truncate(Truncate {
        relations: vec![pgcapture_proto::pgcapture::Relation {
            schema: "public".to_owned(),
            table: table.to_owned(),
        }],
        ..Truncate::default()
    })
}
