//! Tests for a consumer that leaves right after its last acknowledgement.

use std::{future::pending, pin::Pin};

use async_trait::async_trait;
use futures_util::Stream as _;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    delivery::ledger::AckKind,
    log::batch::{BatchBuilder, EntryKind},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{CaptureInit, Change, Message, message};
use prost::Message as _;
use tokio::sync::Notify;

use super::*;
use crate::{
    cursors::{NoCursors, SubscriptionId},
    dump::NoRanges,
    gateway::{GatewayLimits, ResolveError, Resolved, UriResolver, transport::pair},
    log::memory::{MemoryLog, MemoryLogOptions},
    task_actor::mailbox,
};

/// The only change in the change log.
const CHANGE: Checkpoint = Checkpoint {
    lsn: Lsn(10),
    seq: 1,
};

/// How the consumer leaves.
#[derive(Clone, Copy, Debug)]
enum Disconnect {
    /// The transport reports the disconnect together with the acknowledgement.
    Reported,
    /// The `Deliveries` are dropped while the acknowledgement is pending.
    Dropped,
}

#[derive(Debug)]
struct Shop(Arc<MemoryLog>);

#[async_trait]
impl UriResolver for Shop {
    async fn resolve(&self, _: &str) -> Result<Resolved, ResolveError> {
        let name = || "shop".to_owned();
        Ok(Resolved {
            subscription: SubscriptionId {
                stream: name(),
                consumer: name(),
            },
            log: Arc::<MemoryLog>::clone(&self.0),
        })
    }
}

/// Sends `init`. Once the change has been delivered, sends an acknowledgement and disconnects.
struct Requests {
    init: Option<CaptureInit>,
    has_change: Arc<Notify>,
    disconnect: Disconnect,
}

#[async_trait]
impl RequestSource for Requests {
    async fn next(&mut self, acks: &mut Vec<Ack>) -> Result<SessionRequest, RequestError> {
        if let Some(init) = self.init.take() {
            return Ok(SessionRequest::Init(init));
        }
        self.has_change.notified().await;
        acks.push(Ack {
            checkpoint: CHANGE,
            kind: AckKind::Done,
        });
        match self.disconnect {
            Disconnect::Reported => Err(RequestError::Disconnected {
                reason: "cancelled".to_owned(),
            }),
            Disconnect::Dropped => Ok(SessionRequest::Acks),
        }
    }
}

async fn log() -> Arc<MemoryLog> {
    let log = MemoryLog::new(MemoryLogOptions::default());
    let change = Change {
        schema: "public".to_owned(),
        table: "t".to_owned(),
        ..Change::default()
    };
    let change = Message {
        r#type: Some(message::Type::Change(change)),
    };
    let payload = change.encode_to_vec();
    let mut builder = BatchBuilder::default();
    let kind = EntryKind::from_tag(payload[0]).unwrap();
    builder.push(CHANGE, kind, &payload);
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let batch = builder.finish(Lsn(11), PgTime(0));
    writer.append(batch).await.unwrap();
    writer.flush().await.unwrap();
    log
}

/// Returns the committed position after a consumer has disconnected in the given way.
async fn low_watermark_after(disconnect: Disconnect) -> Option<Checkpoint> {
    let resolver = Arc::new(Shop(log().await));
    let limits = GatewayLimits::default();
    let hub = Hub::new(resolver, Arc::new(NoCursors), Arc::new(NoRanges), limits);
    let hub = Arc::new(hub);
    let has_change = Arc::new(Notify::new());
    let start = prost_types::value::Kind::StringValue("earliest".to_owned());
    let start = prost_types::Value { kind: Some(start) };
    let requests = Requests {
        init: Some(CaptureInit {
            uri: "shop".to_owned(),
            parameters: Some(prost_types::Struct {
                fields: [("Start".to_owned(), start)].into(),
            }),
        }),
        has_change: Arc::clone(&has_change),
        disconnect,
    };
    let (session, mut deliveries) = pair(Box::new(requests));
    let (_addr, mailbox) = mailbox(1);
    let leaving = async {
        std::future::poll_fn(|cx| Pin::new(&mut deliveries).poll_next(cx)).await;
        has_change.notify_one();
        if matches!(disconnect, Disconnect::Dropped) {
            drop(deliveries);
        }
        pending::<()>().await;
    };
    tokio::select! {
        () = serve(session, 1, Arc::clone(&hub), mailbox) => {}
        () = leaving => {}
    }
    let subscription = hub.subscriptions().remove(0);
    subscription
        .status(hub.now())
        .map(|status| status.low_watermark)
}

#[tokio::test]
async fn final_acks_are_applied_however_the_consumer_disconnects() {
    assert_eq!(
        low_watermark_after(Disconnect::Reported).await,
        Some(CHANGE)
    );
    // `select!` polls its branches in random order, so repeat the test.
    for _ in 0..50 {
        assert_eq!(low_watermark_after(Disconnect::Dropped).await, Some(CHANGE));
    }
}
