//! Tests of sessions whose consumer runs in the same process.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_actors::{
    cursors::NoCursors,
    dump::NoRanges,
    gateway::{
        CaptureError, EndReason, GatewayHandle, GatewayLimits, LocalSession, ResolveError,
        Resolved, SessionEnded, UriResolver,
    },
    log::{
        ChangeLog as _,
        memory::{MemoryLog, MemoryLogOptions},
    },
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    delivery::ledger::{Ack, AckKind, Capacity},
    log::batch::{BatchBuilder, EntryKind},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{CaptureInit, CaptureMessage, Change, Message, message};
use prost::Message as _;
use prost_types::{Struct, Value, value::Kind};

use super::paused::{run, shop};

#[derive(Debug)]
struct ShopResolver(Arc<MemoryLog>);

#[async_trait]
impl UriResolver for ShopResolver {
    async fn resolve(&self, _: &str) -> Result<Resolved, ResolveError> {
        Ok(Resolved {
            subscription: shop(),
            log: Arc::<MemoryLog>::clone(&self.0),
        })
    }
}

/// Returns a gateway whose change log has one batch, with changes at LSNs 10, 20 and 30.
async fn gateway() -> GatewayHandle {
    let change = Change {
        schema: "public".to_owned(),
        table: "t".to_owned(),
        ..Change::default()
    };
    let r#type = Some(message::Type::Change(change));
    let payload = Message { r#type }.encode_to_vec();
    let mut builder = BatchBuilder::default();
    for lsn in [10, 20, 30] {
        let kind = EntryKind::from_tag(payload[0]).unwrap();
        builder.push(Checkpoint::new(Lsn(lsn), 1), kind, &payload);
    }
    let log = MemoryLog::new(MemoryLogOptions::default());
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let batch = builder.finish(Lsn(31), PgTime(0));
    writer.append(batch).await.unwrap();
    writer.flush().await.unwrap();
    let (resolver, limits) = (Arc::new(ShopResolver(log)), GatewayLimits::default());
    GatewayHandle::start(resolver, Arc::new(NoCursors), Arc::new(NoRanges), limits)
}

/// Opens a session at the oldest change, with one numeric parameter.
async fn subscribe(gateway: &GatewayHandle, name: &str, number: f64) -> LocalSession {
    gateway.subscribe(init(name, number)).await.unwrap()
}

async fn subscribe_exclusively(gateway: &GatewayHandle) -> LocalSession {
    let window = Capacity {
        messages: 10,
        bytes: 1_000,
    };
    gateway
        .subscribe_with_window(init("BatchSize", 2.0), window)
        .await
        .unwrap()
}

fn init(name: &str, number: f64) -> CaptureInit {
    let fields = [
        ("Start", Kind::StringValue("earliest".to_owned())),
        (name, Kind::NumberValue(number)),
    ];
    let fields = fields.map(|(name, kind)| (name.to_owned(), Value { kind: Some(kind) }));
    CaptureInit {
        uri: "shop".to_owned(),
        parameters: Some(Struct {
            fields: fields.into(),
        }),
    }
}

async fn receive(session: &mut LocalSession, count: usize) -> Vec<CaptureMessage> {
    let mut messages = Vec::new();
    while messages.len() < count {
        messages.extend(session.next_batch().await.unwrap().unwrap());
    }
    messages
}

fn lsns(messages: &[CaptureMessage]) -> Vec<u64> {
    let checkpoints = messages.iter().map(|it| it.checkpoint.as_ref().unwrap());
    checkpoints.map(|checkpoint| checkpoint.lsn).collect()
}

#[test]
fn only_unacknowledged_messages_are_delivered_to_the_next_session() {
    run(async {
        let gateway = gateway().await;
        let mut first = subscribe(&gateway, "BatchSize", 2.0).await;
        let messages = receive(&mut first, 3).await;
        assert_eq!(lsns(&messages), [10, 20, 30]);
        assert_eq!(messages[0].change.as_ref().unwrap().table, "t");
        first.ack(&messages[..2]).await.unwrap();
        // The second session keeps the subscription in memory, because this store saves nothing.
        let mut second = subscribe(&gateway, "BatchSize", 2.0).await;
        // The paused clock advances only after the second session has joined and is idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
        first.close().await.unwrap();
        assert_eq!(lsns(&receive(&mut second, 1).await), [30]);
    });
}

#[test]
fn a_session_follows_its_credit_and_reports_why_it_ended() {
    run(async {
        let gateway = gateway().await;
        let mut session = subscribe(&gateway, "Credits", 1.0).await;
        assert_eq!(lsns(&receive(&mut session, 1).await), [10]);
        session.grant(2).await.unwrap();
        let messages = receive(&mut session, 2).await;
        assert_eq!(lsns(&messages), [20, 30]);
        gateway.drain().await.unwrap();
        assert_eq!(session.ack(&messages).await, Err(SessionEnded));
        let end = session.next_batch().await;
        let is_drained = matches!(end, Err(CaptureError::Ended(EndReason::Draining)));
        assert!(is_drained, "{end:?}");
    });
}

#[test]
fn the_successor_of_an_exclusive_session_gets_its_unacknowledged_rows() {
    for is_successor_exclusive in [false, true] {
        run(async move {
            let gateway = gateway().await;
            let mut first = subscribe_exclusively(&gateway).await;
            let messages = receive(&mut first, 3).await;
            first.ack(&messages[..1]).await.unwrap();
            let mut second = match is_successor_exclusive {
                true => subscribe_exclusively(&gateway).await,
                false => subscribe(&gateway, "BatchSize", 2.0).await,
            };
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(first);
            assert_eq!(receive(&mut second, 2).await, messages[1..]);
        });
    }
}

#[test]
fn an_exclusive_session_ends_when_it_requeues_a_change() {
    run(async {
        let gateway = gateway().await;
        let mut session = subscribe_exclusively(&gateway).await;
        receive(&mut session, 3).await;
        let requeue = Ack {
            checkpoint: Checkpoint::new(Lsn(20), 1),
            kind: AckKind::Requeue,
        };
        session.send_ack(requeue).await.unwrap();
        assert!(matches!(
            session.next_batch().await,
            Err(CaptureError::Failed)
        ));
    });
}
