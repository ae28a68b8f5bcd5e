//! Tests against a receiver that verifies requests with the official Python library.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::Result;
use pgcapture_engine::sink::{
    event::{Batch, Operation},
    settings::Format,
};
use pgcapture_harness::targets::webhook::{Receiver, Rules, SECRET};

use super::fixtures::{connector, failure, inserts, open, target, with_secret, write};
use crate::{
    sink::WriteError,
    testing::{batch, column, int8, orders, row, table, text},
};

const SMALL_BODIES: &[(&str, &str)] = &[("max_body_bytes", "1024")];

fn assert_received(receiver: &Receiver, expected: impl IntoIterator<Item = i64>) {
    let events = receiver.events().unwrap();
    let ids = events.iter().map(|it| it["new"]["id"].as_i64().unwrap());
    assert_eq!(Vec::from_iter(ids), Vec::from_iter(expected));
}

#[tokio::test]
async fn the_official_library_receives_every_event() -> Result<()> {
    if !Receiver::available()? {
        return Ok(());
    }
    let mut receiver = Receiver::start().await?;
    events_arrive_in_order_within_the_size_limit(receiver.reset()?).await?;
    a_retry_repeats_only_the_failed_request(receiver.reset()?).await?;
    statuses_map_to_error_codes(receiver.reset()?).await?;
    a_413_splits_the_request(receiver.reset()?).await?;
    a_refused_event_is_found(receiver.reset()?).await?;
    an_oversized_event_is_rejected(receiver.reset()?).await?;
    equal_rows_without_a_key_get_different_ids(receiver.reset()?).await?;
    a_rotation_needs_no_downtime(receiver.reset()?).await?;
    receiver.reset()?;
    a_killed_receiver_loses_nothing(&mut receiver).await
}

async fn events_arrive_in_order_within_the_size_limit(receiver: &Receiver) -> Result<()> {
    let target = target(&receiver.url("/hook?a=1"), SMALL_BODIES);
    assert!(connector(&target).check(&[]).await?.is_empty());
    assert!(receiver.attempts()?.is_empty());
    write(&target, &inserts(1..30)).await.unwrap();
    assert_received(receiver, 1..30);
    assert_eq!(receiver.events()?[0]["new"]["note"], "note 1: \"grüße\"\n");
    let requests = receiver.requests()?;
    assert!(requests.iter().all(|it| it.body.len() <= 1024));
    assert!(requests.iter().all(|it| it.path == "/hook?a=1"));
    assert!(requests[0].body.len() > 768);
    Ok(())
}

async fn a_retry_repeats_only_the_failed_request(receiver: &Receiver) -> Result<()> {
    for format in [Format::Json, Format::Debezium] {
        receiver.reset()?;
        let mut target = target(&receiver.url("/"), &[("max_body_bytes", "4096")]);
        target.format = format;
        // The failed request is the second half of a split, which a new sink must cut the same way.
        receiver.respond_with(&[200, 413, 200, 503, 500])?;
        let batch = inserts(1..100);
        assert!(failure(write(&target, &batch).await).has_progressed);
        assert!(!failure(write(&target, &batch).await).has_progressed);
        write(&target, &batch).await.unwrap();
        assert_eq!(receiver.events()?.len(), 99);
        let attempts = receiver.attempts()?;
        for retry in &attempts[4..6] {
            assert_eq!(
                (&retry.id, &retry.body),
                (&attempts[3].id, &attempts[3].body)
            );
        }
        let ids: BTreeSet<_> = attempts.iter().map(|it| &it.id).collect();
        assert_eq!(ids.len(), attempts.len() - 2);

        // After a crash the same events come in a new batch.
        write(&target, &inserts(1..100)).await.unwrap();
        assert_eq!(receiver.attempts()?[attempts.len()].id, attempts[0].id);
    }
    Ok(())
}

async fn statuses_map_to_error_codes(receiver: &Receiver) -> Result<()> {
    let mut sink = open(&target(&receiver.url("/"), &[])).await;
    for (statuses, code) in [
        (&[302, 404, 408, 429, 500, 502, 599][..], "PGC-K05"),
        (&[401, 403], "PGC-K06"),
        (&[301, 405, 410], "PGC-K09"),
    ] {
        receiver.respond_with(statuses)?;
        for status in statuses {
            let error = failure(sink.write(&inserts(1..3)).await);
            assert_eq!(error.code.code, code, "{error}");
            assert!(error.message.contains(&status.to_string()), "{error}");
        }
    }
    receiver.respond_with(&[202])?;
    sink.write(&inserts(1..3)).await.unwrap();
    assert_received(receiver, 1..3);
    Ok(())
}

async fn a_413_splits_the_request(receiver: &Receiver) -> Result<()> {
    receiver.set_rules(&Rules {
        max_body_bytes: Some(1_500),
        ..Rules::default()
    })?;
    let mut sink = open(&target(&receiver.url("/"), &[])).await;
    sink.write(&inserts(10..50)).await.unwrap();
    let earlier = receiver.attempts()?.len();
    sink.write(&inserts(50..90)).await.unwrap();
    assert_received(receiver, 10..90);
    let attempts = receiver.attempts()?;
    assert_eq!(attempts[0].status, 413);
    assert!(attempts[earlier..].iter().all(|it| it.status == 204));
    Ok(())
}

async fn a_refused_event_is_found(receiver: &Receiver) -> Result<()> {
    let mut sink = open(&target(&receiver.url("/"), &[])).await;
    for index in 0..7 {
        receiver.reset()?;
        receiver.set_rules(&Rules {
            refused_text: Some(format!("note {index}:")),
            ..Rules::default()
        })?;
        let Err(WriteError::Rejected { written, events }) = sink.write(&inserts(0..7)).await else {
            panic!("event {index} was not rejected");
        };
        assert_eq!((written, events.len(), events[0].0), (index, 1, index));
        assert!(events[0].1.contains("422"), "{events:?}");
        assert_received(receiver, 0..i64::try_from(index)?);
    }
    receiver.reset()?;
    receiver.respond_with(&[400])?;
    sink.write(&inserts(0..7)).await.unwrap();
    assert_received(receiver, 0..7);
    Ok(())
}

async fn an_oversized_event_is_rejected(receiver: &Receiver) -> Result<()> {
    receiver.set_rules(&Rules {
        max_body_bytes: Some(1_500),
        ..Rules::default()
    })?;
    let mut events = inserts(1..5).events.clone();
    let large = vec![int8(3), text(&"x".repeat(2_000))];
    events[2] = row(3, &orders(), Operation::Insert, large);
    for (options, cause) in [(SMALL_BODIES, "max_body_bytes"), (&[], "413")] {
        let result = write(&target(&receiver.url("/"), options), &batch(events.clone())).await;
        let Err(WriteError::Rejected { written: 2, events }) = result else {
            panic!("{result:?}");
        };
        assert!(
            events[0].0 == 2 && events[0].1.contains(cause),
            "{events:?}"
        );
    }
    assert_received(receiver, [1, 2, 1, 2]);
    Ok(())
}

/// The `Insert` case represents dead letters, whose batches have no position, like those of dump rows.
async fn equal_rows_without_a_key_get_different_ids(receiver: &Receiver) -> Result<()> {
    let mut keyless = table("visits", vec![column("id", 1, 20)]);
    keyless.key.clear();
    let keyless = Arc::new(keyless);
    let target = target(&receiver.url("/"), SMALL_BODIES);
    for operation in [Operation::Read, Operation::Insert] {
        receiver.reset()?;
        let mut event = row(5, &keyless, operation, vec![int8(1)]);
        event.commit_time = None;
        let rows = || {
            Arc::new(Batch {
                events: vec![event.clone(); 40],
                position: None,
            })
        };
        let first = rows();
        receiver.respond_with(&[503])?;
        failure(write(&target, &first).await);
        write(&target, &first).await.unwrap();
        write(&target, &rows()).await.unwrap();
        let attempts = receiver.attempts()?;
        assert_eq!(attempts[0].id, attempts[1].id);
        assert_eq!(receiver.deduplicated_events()?.len(), 80);
    }
    Ok(())
}

async fn a_rotation_needs_no_downtime(receiver: &Receiver) -> Result<()> {
    let new = format!("whsec_{}", "B".repeat(64));
    let only_new = with_secret(target(&receiver.url("/"), &[]), "secret", &new);
    let both = with_secret(only_new.clone(), "previous_secret", SECRET);
    let error = failure(write(&only_new, &inserts(1..2)).await);
    assert_eq!(error.code.code, "PGC-K06");
    write(&both, &inserts(1..2)).await.unwrap();
    receiver.set_rules(&Rules {
        secret: new,
        ..Rules::default()
    })?;
    write(&both, &inserts(2..3)).await.unwrap();
    write(&only_new, &inserts(3..4)).await.unwrap();
    assert_received(receiver, 1..4);
    Ok(())
}

async fn a_killed_receiver_loses_nothing(receiver: &mut Receiver) -> Result<()> {
    let target = target(&receiver.url("/?token=hunter2"), &[]);
    let mut sink = open(&target).await;
    sink.write(&inserts(1..5)).await.unwrap();
    receiver.kill().await?;
    let batch = inserts(5..9);
    let unreachable = connector(&target).check(&[]).await.unwrap_err();
    for error in [failure(sink.write(&batch).await), unreachable] {
        assert_eq!(error.code.code, "PGC-K05");
        assert!(!error.message.contains("hunter2"), "{error}");
    }
    receiver.restart().await?;
    write(&target, &batch).await.unwrap();
    assert_received(receiver, 1..9);
    Ok(())
}
