//! Tests `kill -9` during writes: every transaction reported as durable must survive complete, once
//! and in order.
//!
//! The test runs its own binary as the writer. The writer prints what has become durable and is
//! killed at a random moment. This repeats many times on the same log.

use std::{
    env,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::Path,
    sync::Arc,
    time::Instant,
};

use pgcapture_actors::{
    log::{
        ChangeLog as _, LogError, Start,
        embedded::{EmbeddedLog, EmbeddedLogOptions},
    },
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::checkpoint::{Checkpoint, Epoch};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    files::{DIRECTORY, start_writer},
    rows::{commit_lsn, read, transaction},
};

const ROUNDS: u32 = 25;

fn open(directory: &Path) -> Result<Arc<EmbeddedLog>, LogError> {
    let options = EmbeddedLogOptions {
        segment_bytes: 256 << 10,
        queue_bytes_max: 256 << 10,
        ..EmbeddedLogOptions::default()
    };
    EmbeddedLog::open(directory, options)
}

/// Returns the row count of a transaction. Most are small, and some fill a large part of a segment.
const fn rows_of(number: u64) -> u32 {
    if number.is_multiple_of(97) {
        400
    } else {
        (number % 7) as u32
    }
}

fn number_of(last: Option<Checkpoint>) -> u64 {
    last.map_or(0, |last| last.lsn.0 / 100)
}

/// Not a test: this is the writer process that [`durable_transactions_survive_sigkill`] kills.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs as the child process of another test"]
async fn writer_that_is_killed() {
    let directory = env::var_os(DIRECTORY).expect("the parent test names a directory");
    let log = open(directory.as_ref()).unwrap();
    let tail = *log.tail().borrow();
    let mut writer = log.open_writer(Epoch(tail.epoch.0 + 1)).await.unwrap();
    let mut tails = log.tail();
    let printing = spawn(TaskKind::Tool, "printing", async move {
        while tails.changed().await.is_ok() {
            let number = number_of(tails.borrow_and_update().last);
            writeln!(std::io::stdout(), "durable {number}").unwrap();
        }
    });
    for number in number_of(tail.last) + 1.. {
        writer
            .append(transaction(number, rows_of(number)))
            .await
            .unwrap();
        if printing.is_finished() {
            return;
        }
    }
}

#[tokio::test]
async fn durable_transactions_survive_sigkill() {
    let directory = tempfile::tempdir().unwrap();
    let seed: u64 = rand::random();
    let mut random = StdRng::seed_from_u64(seed);
    let mut verified = 0;
    for round in 1..=ROUNDS {
        let reported = run_and_kill(directory.path(), random.random_range(0..60));
        let why = format!("round {round} of seed {seed}, told {reported}");

        let started = Instant::now();
        let log = open(directory.path()).unwrap_or_else(|error| panic!("{why}: {error}"));
        assert!(
            started.elapsed().as_secs() < 30,
            "{why}: recovery took {:?}",
            started.elapsed()
        );
        let tail = *log.tail().borrow();
        let newest = number_of(tail.last);
        assert!(newest >= reported, "{why}: only {newest} is there");
        assert_eq!(tail.epoch, Epoch(u64::from(round)), "{why}");
        // Check all new transactions and a few that were already verified.
        let from = verified.max(1_u64).saturating_sub(20).max(1);
        assert_eq!(
            read(&*log, Start::AtLsn(commit_lsn(from))).await,
            expected(from, newest),
            "{why}"
        );
        verified = newest;
        log.close().await;
    }
    assert!(
        verified > u64::from(ROUNDS),
        "the writers wrote: {verified}"
    );
    let log = open(directory.path()).unwrap();
    assert_eq!(read(&*log, Start::Earliest).await, expected(1, verified));
}

fn expected(from: u64, to: u64) -> Vec<Checkpoint> {
    (from..=to)
        .flat_map(|number| {
            (0..=rows_of(number) + 1).map(move |seq| Checkpoint::new(commit_lsn(number), seq))
        })
        .collect()
}

/// Runs a writer until it has printed `lines` durability reports, then kills it. Returns the last
/// transaction reported as durable.
fn run_and_kill(directory: &Path, lines: usize) -> u64 {
    let mut child = start_writer(module_path!(), directory);
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let mut reported = 0;
    let mut seen = 0;
    let mut line = String::new();
    // The test runner prints its own lines before the first report.
    while seen <= lines && output.read_line(&mut line).unwrap() > 0 {
        if let Some(number) = durable(&line) {
            reported = number;
            seen += 1;
            if seen == 1 {
                let error = open(directory).unwrap_err();
                assert!(matches!(error, LogError::InUse { .. }), "{error}");
            }
        }
        line.clear();
    }
    child.kill().unwrap();
    child.wait().unwrap();
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    // The last line may be truncated.
    let whole = rest.rsplit_once('\n').map_or("", |(whole, _)| whole);
    whole.lines().filter_map(durable).fold(reported, u64::max)
}

/// Parses `durable 7`, which may follow output of the test runner on the same line.
fn durable(line: &str) -> Option<u64> {
    let (_, number) = line.split_once("durable ")?;
    number.trim_end().parse().ok()
}
