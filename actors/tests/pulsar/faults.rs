//! Tests with brokers that move a topic or crash, and with fenced writers.

use std::sync::Arc;

use pgcapture_actors::log::{ChangeLog as _, LogError, LogWriter, Start, pulsar::PulsarLog};
use pgcapture_engine::checkpoint::Epoch;
use pgcapture_harness::{Pulsar, until_within};

use super::{
    broker::{name, open, open_for, options, shared, stored},
    broker_retention::Readers,
    takeover::wait_for_backlog,
};
use crate::log::rows::{append_all, checkpoints, read_durable, transaction};

/// Writes transactions as an agent does: after any failure, a new writer resumes from the end of
/// the topic.
pub(crate) async fn write(log: &PulsarLog, epoch: Epoch, numbers: std::ops::RangeInclusive<u64>) {
    let (mut writer, mut next): (Option<Box<dyn LogWriter>>, _) = (None, *numbers.start());
    while next <= *numbers.end() {
        let Some(open) = &mut writer else {
            // The broker may be restarting.
            let opened = until_within("a writer", Pulsar::START_TIMEOUT, async || {
                let opened = log.open_writer(epoch).await;
                opened.map_err(|error| error.to_string())
            });
            writer = Some(opened.await.unwrap());
            let last = log.tail().borrow().last;
            next = last
                .map_or(1, |last| last.lsn.0 / 100 + 1)
                .max(*numbers.start());
            continue;
        };
        let written = open.append(transaction(next, 1)).await;
        let written = match written {
            Ok(()) => open.flush().await.map(drop),
            failed => failed,
        };
        match written {
            Ok(()) => next += 1,
            Err(_) => writer = None,
        }
    }
}

#[tokio::test]
async fn a_topic_that_moves_loses_and_duplicates_nothing() {
    let Some(pulsar) = shared().await else { return };
    let name = name();
    let url = pulsar.topic(&name);
    let log = open(&url).await;
    let unload = format!("/admin/v2/persistent/public/default/{name}/unload");
    for round in 0..5 {
        let first = round * 50 + 1;
        let moving = async {
            pulsar.put(&unload, serde_json::Value::Null).await.unwrap();
        };
        tokio::join!(write(&log, Epoch(1), first..=first + 49), moving);
    }
    assert_eq!(stored(&url).await, checkpoints(1..=250, 1));
}

#[tokio::test]
async fn a_writer_fenced_by_another_process_writes_nothing_more() {
    let Some(pulsar) = shared().await else { return };
    let url = pulsar.topic(&name());
    let (old_log, new_log) = (open(&url).await, open(&url).await);
    let mut old = old_log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut old, 1..=3, 1).await;
    let mut new = new_log.open_writer(Epoch(2)).await.unwrap();
    // The append may be accepted before the broker reports the fencing, but it never becomes
    // durable.
    let late = async {
        old.append(transaction(4, 1)).await?;
        old.flush().await
    };
    late.await.unwrap_err();
    let rejected = old_log.open_writer(Epoch(1)).await.err();
    assert!(
        matches!(rejected, Some(LogError::Fenced { held: Epoch(2), .. })),
        "{rejected:?}"
    );
    append_all(&mut new, 4..=5, 1).await;
    assert_eq!(stored(&url).await, checkpoints(1..=5, 1));
}

#[tokio::test]
async fn the_log_waits_for_a_crashed_broker() {
    let Some(mut pulsar) = Pulsar::start().await.unwrap() else {
        return;
    };
    let url = pulsar.topic("shop");
    let readers = Arc::new(Readers::default());
    let log = open_for(&url, Arc::<Readers>::clone(&readers)).await;
    write(&log, Epoch(1), 1..=20).await;
    // Without a consumer that lags, the restarted broker may delete what `mail` has acknowledged.
    readers.set("audit", 1);
    readers.set("mail", 10);
    let mut reader = log.open_reader(Start::Latest).await.unwrap();
    let fault = async {
        pulsar.kill_broker(0).await.unwrap();
        readers.set("mail", 20);
        pulsar.start_broker(0).await.unwrap();
    };
    tokio::join!(write(&log, Epoch(1), 21..=60), fault);
    assert_eq!(read_durable(&mut reader).await, checkpoints(21..=60, 1));
    assert_eq!(stored(&url).await, checkpoints(1..=60, 1));
    // Acknowledgements made in the meantime reach the broker.
    readers.set("mail", 60);
    wait_for_backlog(&pulsar, "shop", "mail", 0).await;
}

/// The broker accepts the connection but never responds.
#[tokio::test]
async fn connecting_to_a_hung_broker_times_out() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("pulsar://{}/shop", listener.local_addr().unwrap());
    let hang = async {
        let (stream, _) = listener.accept().await.unwrap();
        stream.readable().await.unwrap();
        tokio::time::pause();
        stream
    };
    let (opened, _stream) = tokio::join!(PulsarLog::open(options(&url)), hang);
    let error = opened.unwrap_err();
    assert_eq!(error.error_code().unwrap().code, "PGC-P01");
    assert!(error.to_string().contains("stopped responding"), "{error}");
}
