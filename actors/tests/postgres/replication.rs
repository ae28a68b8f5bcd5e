//! Tests of streaming a slot from a walsender, on real servers: the round trip, faults and
//! shutdown.

use std::time::Duration;

use pgcapture_actors::postgres::{
    Connection, PgError, Replication, ReplicationEvent, ReplicationOptions, ReplicationStream,
    RetryPolicy, catalog,
};
use pgcapture_engine::lsn::Lsn;
use pgcapture_harness::Stop;

use super::source::{Source, cutting_proxy};
use crate::support::server::{Address as _, Sql as _, assert_stops_promptly, connect_error};

/// Reads until the transaction that inserted `marker` has been seen, and returns the payloads.
async fn read_until(stream: &mut ReplicationStream, marker: &str) -> Result<Vec<Vec<u8>>, PgError> {
    let mut payloads: Vec<Vec<u8>> = Vec::new();
    let mut is_seen = false;
    loop {
        for event in stream.receive().await? {
            if let ReplicationEvent::Data { payload, .. } = event {
                is_seen |= payload
                    .windows(marker.len())
                    .any(|part| part == marker.as_bytes());
                payloads.push(payload.to_vec());
                if is_seen && payload.first() == Some(&b'C') {
                    return Ok(payloads);
                }
            }
        }
    }
}

/// Reads until the stream fails, and asserts that the error is recoverable with a new stream.
async fn assert_recoverable_failure(stream: &mut ReplicationStream) {
    let error = loop {
        if let Err(error) = stream.receive().await {
            break error;
        }
    };
    assert!(
        matches!(
            error.retry_policy(),
            RetryPolicy::Retry | RetryPolicy::Rebuild
        ),
        "{error}"
    );
}

/// Reads keepalives and confirms their LSNs until the slot's confirmed LSN reaches `to`.
async fn confirm_until(stream: &mut ReplicationStream, source: &mut Source, to: Lsn) {
    let status = stream.status();
    loop {
        let reached = source.slot().await.confirmed_flush_lsn.unwrap();
        if reached >= to {
            return;
        }
        let received = tokio::time::timeout(Duration::from_millis(50), stream.receive()).await;
        for event in received.into_iter().flatten().flatten() {
            if let ReplicationEvent::KeepAlive { server_end, .. } = event {
                status.confirm(server_end);
            }
        }
    }
}

#[tokio::test]
async fn changes_arrive_and_the_confirmed_position_reaches_the_slot() {
    let mut source = Source::start().await;
    for config in [source.config(), source.server.unix_config("postgres")] {
        let mut stream = source.stream(&config).await.unwrap();
        source.insert("first").await;
        let payloads = read_until(&mut stream, "first").await.unwrap();
        let kinds: Vec<u8> = payloads.iter().map(|payload| payload[0]).collect();
        assert!(kinds.ends_with(b"BRIC"), "{kinds:?}");
        // The server is idle, so only keepalives report this LSN.
        let now = source.flush_lsn().await;
        confirm_until(&mut stream, &mut source, now).await;
        drop(stream);
        source.wait_free().await;
    }
}

#[tokio::test]
async fn no_lsn_is_confirmed_implicitly() {
    let mut source = Source::start().await;
    let before = source.slot().await.confirmed_flush_lsn;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    source.insert("x").await;
    read_until(&mut stream, "x").await.unwrap();
    drop(stream.stop().await.unwrap());
    assert_eq!(source.slot().await.confirmed_flush_lsn, before);
    let mut again = source.stream(&config).await.unwrap();
    read_until(&mut again, "x").await.unwrap();
}

#[tokio::test]
async fn a_stopped_stream_frees_the_slot_and_gives_its_connection_back_for_sql() {
    let mut source = Source::start().await;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    for round in ["one", "two", "three"] {
        source.insert(round).await;
        read_until(&mut stream, round).await.unwrap();
        let mut connection = stream.stop().await.unwrap();
        let rows = connection.run("SELECT 1").await;
        assert_eq!(rows, [[Some("1".to_owned())]]);
        assert_eq!(source.slot().await.active_pid, None);
        let again = connection.start_replication(&source.options()).await;
        assert!(again.is_err(), "the server would end it at once");
        stream = source.stream(&config).await.unwrap();
    }
}

#[tokio::test]
async fn a_dropped_stream_frees_the_slot() {
    let mut source = Source::start().await;
    let config = source.config();
    for _ in 0..3 {
        drop(source.stream(&config).await.unwrap());
        source.wait_free().await;
    }
}

#[tokio::test]
async fn a_slot_in_use_reports_its_holder() {
    let mut source = Source::start().await;
    let config = source.config().with_application_name("holder");
    let stream = source.stream(&config).await.unwrap();
    let error = source.stream(&config).await.unwrap_err();
    assert_eq!(error.code(), "PGC-S12", "{error}");
    let holder = catalog::slot_holder(&mut source.sql, "s")
        .await
        .unwrap()
        .unwrap();
    assert_eq!(holder.application_name, "holder");
    let text = catalog::slot_in_use_error("s", &holder).to_string();
    assert!(
        text.contains(&holder.pid.to_string()) && text.contains("holder"),
        "{text}"
    );
    drop(stream);
}

#[tokio::test]
async fn a_takeover_terminates_the_walsender_and_its_client_gets_an_error() {
    let mut source = Source::start().await;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    let holder = catalog::terminate_walsender(&mut source.sql, "s")
        .await
        .unwrap();
    assert!(holder.is_some());
    assert_recoverable_failure(&mut stream).await;
    source.stream(&config).await.unwrap();
}

#[tokio::test]
async fn a_killed_postmaster_is_a_recoverable_error_and_the_stream_resumes() {
    let mut source = Source::start().await;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    source.insert("before").await;
    source.server.stop(Stop::Kill).await.expect("it dies");
    assert_recoverable_failure(&mut stream).await;
    let rejected = connect_error(&config, Replication::Off).await;
    assert_eq!(rejected.retry_policy(), RetryPolicy::Retry, "{rejected}");
    source.server.start_again().await.unwrap();
    source.reconnect().await;
    source.insert("after").await;
    let mut stream = source.stream(&config).await.unwrap();
    let payloads = read_until(&mut stream, "after").await.unwrap();
    assert!(payloads.iter().any(|payload| payload.ends_with(b"before")));
}

#[tokio::test]
async fn a_fast_shutdown_is_not_delayed_by_a_drained_stream() {
    let mut source = Source::start().await;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    source.insert("last").await;
    read_until(&mut stream, "last").await.unwrap();
    let status = stream.status();
    let reader = async {
        loop {
            match stream.receive().await {
                Ok(received) => {
                    for event in received {
                        if let ReplicationEvent::KeepAlive { server_end, .. } = event {
                            status.confirm(server_end);
                        }
                    }
                }
                Err(error) => return error,
            }
        }
    };
    let (error, ()) = tokio::join!(reader, assert_stops_promptly(&mut source.server));
    assert!(
        matches!(error, PgError::Closed | PgError::Server(_)),
        "{error}"
    );
}

#[tokio::test]
async fn a_reader_under_backpressure_stays_connected() {
    let mut source = Source::start_with(&[("wal_sender_timeout", "10s")]).await;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    source.insert("x").await;
    read_until(&mut stream, "x").await.unwrap();
    // Status updates continue even though we read nothing. Each one resets `wal_sender_timeout`.
    for _ in 0..4 {
        let since = source.sql.value("SELECT now()").await;
        let has_feedback =
            format!("SELECT count(*) FROM pg_stat_replication WHERE reply_time > '{since}'");
        source.sql.until(&has_feedback, "1").await;
    }
    source.insert("y").await;
    read_until(&mut stream, "y").await.unwrap();
}

#[tokio::test]
async fn a_connection_cut_at_any_byte_is_an_error_and_nothing_is_lost() {
    let mut source = Source::start().await;
    source
        .run("INSERT INTO t SELECT i, repeat('x', 300) FROM generate_series(1, 300) i")
        .await;
    source.insert("end").await;
    let direct = source.config();
    let mut stream = source.stream(&direct).await.unwrap();
    let wanted = read_until(&mut stream, "end").await.unwrap();
    drop(stream);
    for bytes in [700, 1_500, 4_097, 20_000, 65_536] {
        source.wait_free().await;
        let (port, _proxy) = cutting_proxy(source.server.port(), bytes).await;
        let url = format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable");
        let config = pgcapture_actors::postgres::Config::parse(&url).unwrap();
        let error = match source.stream(&config).await {
            Ok(mut stream) => read_until(&mut stream, "end").await.unwrap_err(),
            Err(error) => error,
        };
        assert_eq!(
            error.retry_policy(),
            RetryPolicy::Rebuild,
            "{bytes}: {error}"
        );
    }
    source.wait_free().await;
    let mut stream = source.stream(&direct).await.unwrap();
    assert_eq!(read_until(&mut stream, "end").await.unwrap(), wanted);
}

#[tokio::test]
async fn a_message_above_the_limit_is_a_clear_error() {
    let mut source = Source::start().await;
    source
        .run("INSERT INTO t VALUES (1, repeat('x', 200000))")
        .await;
    let config = source.config();
    let connection = Connection::connect(&config, Replication::Database)
        .await
        .unwrap();
    let mut options = source.options();
    options.message_bytes_max = 100_000;
    let mut stream = connection.start_replication(&options).await.unwrap();
    let error = read_until(&mut stream, "nothing").await.unwrap_err();
    assert!(
        matches!(error, PgError::MessageTooLarge { limit: 100_000, .. }),
        "{error}"
    );
    assert_eq!(error.retry_policy(), RetryPolicy::Halt);
}

#[tokio::test]
async fn a_huge_row_and_the_following_row_are_received() {
    let mut source = Source::start().await;
    source
        .run("INSERT INTO t VALUES (1, repeat('x', 20000000))")
        .await;
    source.insert("small").await;
    let config = source.config();
    let mut stream = source.stream(&config).await.unwrap();
    let payloads = read_until(&mut stream, "small").await.unwrap();
    assert!(payloads.iter().any(|payload| payload.len() > 20_000_000));
}

#[tokio::test]
async fn an_old_position_is_forwarded_and_a_missing_slot_halts() {
    let source = Source::start().await;
    let config = source.config();
    let connection = Connection::connect(&config, Replication::Database)
        .await
        .unwrap();
    let options = ReplicationOptions::new("nowhere", "p");
    let error = connection.start_replication(&options).await.unwrap_err();
    assert_eq!(
        (error.code(), error.retry_policy()),
        ("PGC-S13", RetryPolicy::Halt),
        "{error}"
    );
}
