//! Tests the harness against a real PostgreSQL. After every kind of crash, the writers' journal
//! must agree with the server.

use std::path::Path;

use pgcapture_chaos_tests::workload::{
    journal::{Outcome, read_journal},
    load::{LoadPlan, RunningLoad},
    schema::CREATE,
};
use pgcapture_harness::{Server, Session, Stop, until};

/// Counts the transactions that committed on the server.
const COMMITTED: &str = "SELECT count(*) FROM witness.committed";

#[tokio::test]
async fn the_writer_journal_matches_the_server_after_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start().await.unwrap();
    server.sql(CREATE).await.unwrap();
    let path = dir.path().join("journal.jsonl");
    let plan = LoadPlan {
        writers: 3,
        rows_per_second: 2_000,
        large_transaction_rows: 3_000,
        with_idle_phases: true,
        pause_factor: 1,
    };
    let load = RunningLoad::start(&plan, server.url("postgres"), 11, &path);
    let mut load = load.await.unwrap();
    let crashes = async {
        let mut seen = 0;
        for stop in [Stop::Kill, Stop::Immediate, Stop::Fast] {
            seen = grown_beyond(&server, seen + 150).await;
            server.restart(stop).await.unwrap();
        }
        Ok(grown_beyond(&server, seen + 150).await)
    };
    load.writers.run_alongside(crashes).await.unwrap();
    let done = load.stop().await.unwrap();
    assert!(done.rows > 600 && done.busy_ms > 0, "{done:?}");

    load.resolve_unknown().await.unwrap();
    let transactions = read_journal(&path).unwrap();
    let committed = transactions
        .iter()
        .filter(|transaction| transaction.outcome == Outcome::Committed);
    let in_source = server.value(COMMITTED).await.unwrap();
    assert_eq!(committed.count().to_string(), in_source);
    let sum = "SELECT sum(balance) FROM public.accounts";
    assert_eq!(server.value(sum).await.unwrap(), "20000");
}

/// Waits until the source has more than `wanted` transactions and returns their number.
async fn grown_beyond(server: &Server, wanted: u64) -> u64 {
    let grown = until("more transactions", async || {
        let have = server.value(COMMITTED).await.unwrap();
        let count = have.parse().ok().filter(|count| *count > wanted);
        count.ok_or(have)
    });
    grown.await.unwrap()
}

#[tokio::test]
async fn dropping_a_server_stops_its_process() {
    let server = Server::start().await.unwrap();
    let id = server.process().unwrap();
    let url = server.url("postgres");
    drop(server);
    assert!(!Path::new(&format!("/proc/{id}")).exists());
    assert!(Session::connect(&url).await.is_err());
}
