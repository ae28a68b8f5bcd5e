//! Tests of compressed segments in the embedded log.

use std::{fs, path::Path, sync::Arc};

use pgcapture_actors::log::{
    ChangeLog as _, LogError, Start,
    embedded::{EmbeddedLog, EmbeddedLogOptions},
};
use pgcapture_engine::{
    checkpoint::Epoch,
    log::segment::{BLOCK_HEADER_BYTES, HEADER_PAGE_BYTES},
};

use super::{
    files::{segments, small_segments},
    rows::{append_all, checkpoints, commit_lsn, read, transaction},
};

const ROWS: u32 = 200;

fn open(directory: &Path, compresses: bool) -> Result<Arc<EmbeddedLog>, LogError> {
    let compression = Arc::new(compresses);
    EmbeddedLog::open(
        directory,
        EmbeddedLogOptions {
            compression,
            ..small_segments()
        },
    )
}

/// Appends ten transactions in `epoch`, and returns the number of bytes by which the log grew.
async fn write(directory: &Path, compresses: bool, epoch: u64) -> u64 {
    let log = open(directory, compresses).unwrap();
    let before = log.tail().borrow().offset;
    let mut writer = log.open_writer(Epoch(epoch)).await.unwrap();
    append_all(&mut writer, epoch * 10..epoch * 10 + 10, ROWS).await;
    log.close().await;
    log.tail().borrow().offset - before
}

#[tokio::test]
async fn compressed_and_plain_segments_are_read_as_one_log() {
    let directory = tempfile::tempdir().unwrap();
    let plain = write(directory.path(), false, 1).await;
    for segment in segments(directory.path()) {
        assert_eq!(
            fs::read(segment).unwrap()[8],
            1,
            "the format of older releases"
        );
    }
    assert!(write(directory.path(), true, 2).await < plain / 4);
    assert!(write(directory.path(), false, 3).await >= plain);
    write(directory.path(), true, 4).await;

    let log = open(directory.path(), false).unwrap();
    let (mut reader, mut stored) = (log.open_reader(Start::Earliest).await.unwrap(), Vec::new());
    while let Some(batch) = reader.try_next().await.unwrap() {
        stored.extend(batch.entries);
    }
    assert!(
        (10..50)
            .flat_map(|number| transaction(number, ROWS).entries)
            .eq(stored)
    );
    assert_eq!(
        read(&*log, Start::AtLsn(commit_lsn(25))).await,
        checkpoints(25..50, ROWS)
    );
}

#[tokio::test]
async fn damage_in_a_compressed_block_is_corruption() {
    let directory = tempfile::tempdir().unwrap();
    write(directory.path(), true, 1).await;
    let segment = segments(directory.path()).pop().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[HEADER_PAGE_BYTES as usize + BLOCK_HEADER_BYTES + 100] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let error = open(directory.path(), true).unwrap_err();
    assert!(matches!(error, LogError::Corrupt { .. }), "{error}");
}
