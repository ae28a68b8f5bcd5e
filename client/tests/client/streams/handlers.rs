//! Tests of handlers against the mock gateway: acknowledgements, per-key ordering and termination.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, Mutex},
};

use pgcapture::{
    Ack, Error, Event, Row,
    testkit::{Gateway, row},
};

use super::common::{Order, client, gateway_with, id_of, order_row, within};

#[derive(Debug, Row)]
#[pgcapture(table = "public.items")]
struct Item {
    #[pgcapture(key)]
    #[expect(dead_code, reason = "decoded, not read")]
    id: i64,
}

#[tokio::test]
async fn order_is_kept_per_key_while_keys_run_concurrently() {
    const KEYS: i64 = 8;
    const ROUNDS: i64 = 40;
    let gateway = Gateway::start().await;
    for round in 0..ROUNDS {
        for key in 0..KEYS {
            gateway.update(order_row(key, &format!("{round:04}"), "x"));
        }
    }
    gateway.commit();
    let seen: Arc<Mutex<HashMap<i64, Vec<String>>>> = Arc::default();
    let recorded = Arc::clone(&seen);
    let run = client(&gateway)
        .consumer("c")
        .stream("orders")
        .on(move |event: Event<Order>| {
            let seen = Arc::clone(&recorded);
            async move {
                // Make the processing time differ between keys.
                for _ in 0..id_of(&event) {
                    tokio::task::yield_now().await;
                }
                let pgcapture::Change::Update { new, .. } = event.change() else {
                    panic!("only updates were made: {event:?}");
                };
                let customer = new.customer.clone();
                seen.lock()
                    .unwrap()
                    .entry(id_of(&event))
                    .or_default()
                    .extend(customer);
                Ok::<_, Infallible>(Ack)
            }
        })
        .parallel_by_key(4)
        .run_until(gateway.wait_for_acks((KEYS * ROUNDS) as usize));
    within(run).await.unwrap();
    let seen = seen.lock().unwrap();
    assert_eq!(seen.len() as i64, KEYS);
    for rounds in seen.values() {
        assert!(
            rounds.is_sorted() && rounds.len() as i64 == ROUNDS,
            "{rounds:?}"
        );
    }
}

#[tokio::test]
async fn a_handler_error_requeues_the_change_and_other_tables_are_acknowledged() {
    let gateway = Gateway::start().await;
    gateway
        .insert(order_row(1, "ann", "x"))
        .insert(row("public.items").set("id", 1_i64))
        .insert(row("public.others").set("id", 1_i64))
        .insert(row("public.items").set("id", "bad"))
        .commit();
    let failed = Arc::new(Mutex::new(false));
    let run = client(&gateway)
        .stream("orders")
        .table_regex(".")
        .skip_undecodable()
        .on(move |_: Event<Order>| {
            let first = !std::mem::replace(&mut *failed.lock().unwrap(), true);
            async move { if first { Err("index is down") } else { Ok(Ack) } }
        })
        .on(|event: Event<Item>| async move { event.ack().await })
        .run_until(gateway.wait_for_acks(4));
    within(run).await.unwrap();
    let reasons: Vec<_> = gateway
        .answers()
        .into_iter()
        .map(|response| response.requeue_reason)
        .collect();
    assert_eq!(
        reasons
            .iter()
            .filter(|reason| *reason == "index is down")
            .count(),
        1
    );
    assert_eq!(
        reasons.len(),
        5,
        "a manual ack or requeue replaces the automatic one: {reasons:?}"
    );
}

#[tokio::test]
async fn an_undecodable_row_ends_the_run_before_any_later_change() {
    let gateway = Gateway::start().await;
    for id in 1..=5 {
        gateway.insert(order_row(id, "ann", "x"));
    }
    gateway.insert(row("public.orders").set("id", "bad"));
    for id in 7..=40 {
        gateway.insert(order_row(id, "ann", "x"));
    }
    gateway.commit();
    let run = client(&gateway)
        .stream("orders")
        .on(|event: Event<Order>| async move {
            assert!(
                id_of(&event) < 6,
                "a row after the undecodable row was delivered"
            );
        })
        .parallel_by_key(4)
        .run_until(std::future::pending());
    let error = within(run).await.unwrap_err();
    assert!(matches!(error, Error::Decode(_)), "{error}");
    // The changes dispatched before the bad row are acknowledged.
    assert_eq!(gateway.acked(), 5);
}

#[tokio::test]
async fn a_panicking_handler_ends_the_run_and_its_change_stays_unacknowledged() {
    let gateway = gateway_with([1]).await;
    let run = client(&gateway)
        .stream("orders")
        .on(|event: Event<Order>| async move {
            assert!(id_of(&event) != 1, "injected panic");
        })
        .run_until(std::future::pending());
    assert!(matches!(within(run).await, Err(Error::HandlerPanicked)));
    assert_eq!(gateway.acked(), 0);
}

#[tokio::test]
async fn a_truncate_is_requeued_when_the_first_of_its_handlers_fails() {
    let gateway = Gateway::start().await;
    gateway
        .truncate(&["public.orders", "public.items"])
        .commit();
    let has_failed = Arc::new(Mutex::new(false));
    let run = client(&gateway)
        .consumer("c")
        .stream("orders")
        .truncates()
        .on(move |_: Event<Order>| {
            let first = !std::mem::replace(&mut *has_failed.lock().unwrap(), true);
            async move { if first { Err("index is down") } else { Ok(Ack) } }
        })
        .on(|_: Event<Item>| async { Ok::<_, Infallible>(Ack) })
        .run_until(gateway.wait_for_acks(1));
    within(run).await.unwrap();
    let responses = gateway.answers().into_iter();
    let reasons: Vec<_> = responses.map(|response| response.requeue_reason).collect();
    assert_eq!(reasons, ["index is down", ""]);
}
