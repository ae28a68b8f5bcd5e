//! Tests the history readers against a scripted gateway.
//!
//! They must record exactly what they receive, reconnect after a failure and requeue some rows. The
//! scan must stop at the end of the marker's transaction.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use pgcapture_chaos_tests::{
    consumer::{Consumer, Progress},
    history::{
        event::{Entry, Event, Item, Reader},
        reader::{Recording, scan},
        recorder::{Recorder, read_lines},
    },
};
use pgcapture_harness::TIMEOUT;
use pgcapture_proto::pgcapture::{Begin, CaptureMessage, Commit};
use tempfile::NamedTempFile;
use tonic::Status;

use crate::scripted::{self, Call, Gateway, at};

/// Number of rows in the scripted log, one per transaction. The last row is the marker.
const ROWS: u64 = 3_000;
const MARKER: i64 = 5;

/// Number of sessions that the gateway aborts after `CUT_AFTER` messages.
const CUT_SESSIONS: usize = 3;
const CUT_AFTER: usize = 400;

fn row(number: u64) -> CaptureMessage {
    match number {
        ROWS => scripted::row(number * 100, "marker", MARKER),
        _ => scripted::row(number * 100, "ledger", number as i64),
    }
}

fn transaction(number: u64) -> [CaptureMessage; 3] {
    let (mut begin, mut commit) = (at(number * 100, 0), at(number * 100, 2));
    begin.begin = Some(Begin::default());
    commit.commit = Some(Commit::default());
    [begin, row(number), commit]
}

/// Sends the whole log to a peek session. Other sessions get the unacknowledged rows, and the first
/// few are aborted early.
async fn script(mut call: Call, acked: Arc<Mutex<BTreeSet<u64>>>) {
    // The reader may disconnect at any time, so send errors are ignored.
    if call.is_peek {
        for message in (1..=ROWS + 5).flat_map(transaction) {
            call.messages.send(Ok(message)).await.ok();
        }
        return;
    }
    let is_open = |number: &u64| !acked.lock().unwrap().contains(number);
    let mut todo: Vec<u64> = (1..=ROWS).filter(is_open).rev().collect();
    let mut sent = 0;
    while sent < CUT_AFTER || call.number > CUT_SESSIONS {
        tokio::select! {
            ack = call.acks.next() => {
                let Some(ack) = ack else { return };
                let number = ack.checkpoint.unwrap().lsn / 100;
                if ack.requeue_reason.is_empty() {
                    acked.lock().unwrap().insert(number);
                } else {
                    todo.push(number);
                }
            }
            permit = call.messages.reserve(), if !todo.is_empty() => {
                permit.unwrap().send(Ok(row(todo.pop().unwrap())));
                sent += 1;
            }
        }
    }
    let cut = Status::unavailable("cut");
    call.messages.send(Err(cut)).await.ok();
}

/// Starts a gateway and creates a history recorder with its file.
async fn start() -> (Gateway, Arc<Recorder>, NamedTempFile) {
    let acked = Arc::default();
    let gateway = Gateway::start(move |call| script(call, Arc::clone(&acked))).await;
    let file = NamedTempFile::new().unwrap();
    let recorder = Recorder::create(file.path()).unwrap();
    (gateway, Arc::new(recorder), file)
}

#[tokio::test]
async fn the_consumer_reconnects_until_it_has_everything() {
    let (gateway, recorder, file) = start().await;
    let manner = Recording::of_rows(&recorder);
    let mut consumer = Consumer::start(gateway.address.clone(), "shop/checker", manner);
    let has_all = |now: &Progress| now.marker == MARKER && now.awaited == 0;
    consumer.wait_for(TIMEOUT, has_all).await.unwrap();
    consumer.stop().await.unwrap();
    recorder.finish().unwrap();

    let history: Vec<Entry> = read_lines(file.path()).unwrap();
    let mut got = BTreeSet::new();
    for entry in &history {
        if let Event::Delivered {
            place: position, ..
        } = &entry.event
        {
            got.insert(position.lsn);
        }
    }
    assert_eq!(got.len() as u64, ROWS);
    let count = |is: fn(&Event) -> bool| history.iter().filter(|e| is(&e.event)).count();
    assert_eq!(
        count(|e| matches!(e, Event::Opened { .. })),
        CUT_SESSIONS + 1
    );
    assert_eq!(
        count(|e| matches!(e, Event::Ended { .. })),
        CUT_SESSIONS + 1
    );
    assert!(count(|e| matches!(e, Event::Nacked(_))) > 0);
}

#[tokio::test]
async fn the_scan_ends_with_the_transaction_of_the_marker() {
    let (gateway, recorder, file) = start().await;
    let count = scan(&gateway.address, "shop", &recorder, MARKER).await;
    recorder.finish().unwrap();
    assert_eq!(count.unwrap(), ROWS * 3);
    let mut history: Vec<Entry> = read_lines(file.path()).unwrap();
    let last = history.pop().unwrap().event;
    let Event::Delivered {
        place: position,
        item,
    } = last
    else {
        panic!("{last:?}");
    };
    assert_eq!(
        (position.reader, position.checkpoint()),
        (Reader::Log, (ROWS * 100, 2))
    );
    assert!(matches!(item, Item::Commit { .. }), "{item:?}");
}

#[tokio::test]
async fn a_log_that_ends_before_the_marker_is_an_error() {
    let (gateway, recorder, _file) = start().await;
    let scanned = scan(&gateway.address, "shop", &recorder, 6).await;
    let error = scanned.unwrap_err();
    assert!(format!("{error:#}").contains("ended the scan"), "{error:#}");
}
