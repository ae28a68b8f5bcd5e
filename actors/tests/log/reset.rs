//! Tests of resetting a change log. A crash during the reset must leave either the old log or the
//! new one.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    sync::Arc,
};

use pgcapture_actors::log::{
    ChangeLog as _, LogError, Start,
    embedded::EmbeddedLog,
    memory::{MemoryLog, MemoryLogOptions},
    transfer,
};
use pgcapture_engine::checkpoint::{Checkpoint, Epoch};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    files::{DIRECTORY, segments, small_segments, start_writer},
    rows::{append_all, assert_removed, before, checkpoints, commit_lsn, read, transaction},
};

const ROUNDS: u32 = 15;

/// Distance between two resets, in transaction numbers.
const STRIDE: u64 = 10;

fn open(directory: &Path) -> Result<Arc<EmbeddedLog>, LogError> {
    EmbeddedLog::open(directory, small_segments())
}

fn copy_segments(from: &Path, to: &Path) {
    for path in segments(from) {
        let target = to.join(path.file_name().unwrap());
        if !target.exists() {
            fs::copy(&path, target).unwrap();
        }
    }
}

#[tokio::test]
async fn old_segments_left_by_a_crash_are_removed() {
    let (directory, backup) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let log = open(directory.path()).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=40, 20).await;
    copy_segments(directory.path(), backup.path());
    assert!(segments(backup.path()).len() > 2, "several segments");
    writer.reset(before(50)).await.unwrap();
    assert_eq!(log.extent().segments, 1);
    append_all(&mut writer, 50..=51, 1).await;
    log.close().await;

    // Simulate a crash after the new segment got its final name but before the old ones were
    // removed.
    copy_segments(backup.path(), directory.path());
    let log = open(directory.path()).unwrap();
    assert_eq!(log.extent().segments, 1);
    let found = read(&*log, Start::Earliest).await;
    assert_eq!(found.first(), Some(&Checkpoint::new(commit_lsn(50), 0)));
    assert_removed(&*log, Start::AtLsn(commit_lsn(40))).await;
    log.close().await;
    let left: Vec<_> = fs::read_dir(directory.path()).unwrap().collect();
    assert_eq!(left.len(), 2, "the lock and a segment: {left:?}");
}

/// Not a test: this is the writer process that [`a_kill_leaves_the_old_log_or_the_new_one`] kills.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs as the child process of another test"]
async fn writer_that_is_killed() {
    let directory = env::var_os(DIRECTORY).expect("the parent test names a directory");
    let log = open(directory.as_ref()).unwrap();
    let tail = *log.tail().borrow();
    let mut writer = log.open_writer(Epoch(tail.epoch.0 + 1)).await.unwrap();
    let mut from = (tail.resume_lsn.0 / 100 / STRIDE + 1) * STRIDE;
    loop {
        writer.reset(before(from)).await.unwrap();
        append_all(&mut writer, from..from + STRIDE / 2, 3).await;
        if writeln!(std::io::stdout(), "reset to {from}").is_err() {
            return;
        }
        from += STRIDE;
    }
}

#[tokio::test]
async fn a_kill_leaves_the_old_log_or_the_new_one() {
    let directory = tempfile::tempdir().unwrap();
    let seed: u64 = rand::random();
    let mut random = StdRng::seed_from_u64(seed);
    for round in 1..=ROUNDS {
        let reported = run_and_kill(directory.path(), random.random_range(1..40));
        let why = format!("round {round} of seed {seed}, told {reported}");
        let log = open(directory.path()).unwrap_or_else(|error| panic!("{why}: {error}"));
        let found = read(&*log, Start::Earliest).await;
        let tail = *log.tail().borrow();
        // All entries belong to the same reset and start at its first transaction.
        let from = tail.resume_lsn.0 / 100 / STRIDE * STRIDE;
        assert!(from >= reported, "{why}: {tail:?}");
        let stride_start = |checkpoint: &Checkpoint| checkpoint.lsn.0 / 100 / STRIDE * STRIDE;
        assert!(
            found.iter().all(|entry| stride_start(entry) == from),
            "{why}: {found:?}"
        );
        assert!(found.is_sorted(), "{why}");
        let first = Checkpoint::new(commit_lsn(from), 0);
        assert!(
            found.first().is_none_or(|found| *found == first),
            "{why}: {found:?}"
        );
        assert_eq!(log.extent().earliest, Some(first), "{why}");
        log.close().await;
    }
}

/// Runs a writer until it has reported `lines` resets, then kills it. Returns the first transaction
/// number of the last reported reset.
fn run_and_kill(directory: &Path, lines: usize) -> u64 {
    let mut child = start_writer(module_path!(), directory);
    let output = BufReader::new(child.stdout.take().unwrap());
    let reported = output.lines().map_while(Result::ok).filter_map(|line| {
        let (_, number) = line.split_once("reset to ")?;
        number.parse::<u64>().ok()
    });
    let reported = reported.take(lines).last().unwrap_or(0);
    child.kill().unwrap();
    child.wait().unwrap();
    reported
}

#[tokio::test]
async fn a_copy_is_reset_to_the_first_position_that_its_source_still_serves() {
    let (source, folder) = (
        MemoryLog::new(MemoryLogOptions::default()),
        tempfile::tempdir().unwrap(),
    );
    let target = open(folder.path()).unwrap();
    let mut writer = source.open_writer(Epoch(1)).await.unwrap();
    let mut copier = target.open_writer(Epoch(1)).await.unwrap();
    let behind = |number| Checkpoint::new(commit_lsn(number), 3);
    let cursors = [behind(7), behind(15)].into();
    for numbers in [1..=5, 6..=20] {
        for number in numbers {
            writer.append(transaction(number, 2)).await.unwrap();
        }
        let end = writer.flush().await.unwrap();
        source.retain(5);
        let copied = transfer::copy(&*source, &mut *copier, end, &cursors).await;
        assert_eq!(copied.unwrap().origin(), end.origin());
    }
    assert_eq!(
        read(&*target, Start::After(behind(15))).await,
        checkpoints(16..=20, 2)
    );
    assert_removed(&*target, Start::After(behind(7))).await;
    let left_behind = async || {
        transfer::stranded_cursor(&*source, &*target, &cursors)
            .await
            .unwrap()
    };
    assert_eq!(left_behind().await, None);
    copier
        .reset(writer.flush().await.unwrap().origin())
        .await
        .unwrap();
    assert_eq!(left_behind().await, Some(behind(15)));
}
