//! Version numbers of all persistent formats and of the protocols between nodes.
//!
//! | Format | Version | Fixtures |
//! | --- | --- | --- |
//! | Change log segments | [`SEGMENT`] | `engine/fixtures/segment-*.txt` |
//! | Node store and snapshot rows | [`STORE`] | `node/cluster/fixtures/store-*-rows.txt` |
//! | Values in the store and in messages | [`VALUE`] | `node/cluster/fixtures/form-*.txt` |
//! | Raft messages | [`MESSAGE`] | `node/cluster/fixtures/protocol-*-messages.txt` |
//! | Snapshot files | [`SNAPSHOT`] | `node/cluster/fixtures/snapshot-*.txt` |
//! | Backup files | [`BACKUP`] | `node/cluster/fixtures/backup-*.txt` |
//! | Cluster protocol | [`PROTOCOL`] | `node/cluster/fixtures/protocol-*-requests.txt` |
//! | Pulsar topic metadata | [`TOPIC_METADATA`] | the test in `actors/src/log/pulsar/notes.rs` |
//! | The position that a sink stores in its target | [`SINK_STAMP`] | the test in `engine/src/sink/stamp.rs` |
//! | Heartbeat connections | [`HEARTBEAT`] | the byte itself |
//!
//! Tests compare the current encoding with the fixtures. A changed encoding needs a new version
//! number, a new fixture next to the old ones, and a decoder for the old format.

/// Newest format version of change log segments. Version 2 allows compressed blocks.
pub const SEGMENT: u32 = 2;

/// Format version of the position that a sink stores in its target.
pub const SINK_STAMP: u32 = 1;

/// Newest format version of the node store.
pub const STORE: u32 = 12;

/// Returns the store format version for a cluster protocol version. Each version added rows or
/// commands.
///
/// A store file keeps its older format until the cluster commits a newer protocol version, so that
/// the older binary can still open it.
#[must_use]
pub const fn store_of(protocol: u32) -> u32 {
    match protocol {
        0 | 1 => 5,
        2 => 6,
        3 => 7,
        4 => 8,
        5 => 9,
        6 => 10,
        7 => 11,
        _ => STORE,
    }
}

/// Oldest store format version that a snapshot can contain. Earlier versions had no snapshots.
pub const STORE_IN_SNAPSHOTS_MIN: u32 = 4;

/// First byte of each bincode-encoded value in the store and in messages between nodes.
pub const VALUE: u8 = 1;

/// First byte of a protobuf-encoded Raft message, from protocol version 4 on. Earlier versions use
/// [`VALUE`].
pub const MESSAGE: u8 = 2;

/// Last byte of a snapshot file's magic number. From version 2 on, the file begins with a protobuf
/// message.
pub const SNAPSHOT: u8 = 2;

/// Returns the snapshot format version for a store format version. The older binary must be able to
/// read snapshots for as long as nodes may still run it.
#[must_use]
pub const fn snapshot_of(store: u32) -> u8 {
    if store < STORE_WITH_PROTOBUF {
        1
    } else {
        SNAPSHOT
    }
}

/// First store format version whose nodes encode Raft messages as protobuf.
const STORE_WITH_PROTOBUF: u32 = 8;

/// The first bytes of a backup file, in every version.
pub const BACKUP_MAGIC: &[u8] = b"PGCBACKUP";

/// Newest format version of backup files: the byte after [`BACKUP_MAGIC`]. The rows in a backup
/// have their own version, [`STORE`].
pub const BACKUP: u8 = 1;

/// The newest version of the protocol between nodes.
pub const PROTOCOL: u32 = 8;

/// The `version` field of the Pulsar topic metadata in the data directory.
pub const TOPIC_METADATA: u32 = 1;

/// First byte of a heartbeat connection.
pub const HEARTBEAT: u8 = 1;

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;
    use crate::{
        checkpoint::{Checkpoint, Epoch},
        log::{
            batch::{BatchBuilder, EntryKind},
            segment::{BlockHeader, Compressor, SegmentHeader, encode_mark},
        },
        lsn::{Lsn, PgTime},
    };

    /// One fixture per segment format version. Each holds a segment header, a durable mark (the offset up to which
    /// the data is durable) and a block with entries.
    const SEGMENTS: [&str; SEGMENT as usize] = [
        include_str!("../fixtures/segment-1.txt"),
        include_str!("../fixtures/segment-2.txt"),
    ];

    fn line(name: &str, bytes: &[u8]) -> String {
        let mut line = format!("{name} ");
        for byte in bytes {
            write!(line, "{byte:02x}").unwrap();
        }
        line + "\n"
    }

    fn example(allows_compression: bool, change: &[u8]) -> String {
        let header = SegmentHeader {
            number: 7,
            epoch: Epoch(3),
            base_offset: 1 << 40,
            previous: Some(Checkpoint::new(Lsn(9), 4)),
            resume_lsn: Lsn(10),
            commit_time: PgTime(-5),
            created: PgTime(77),
            is_reset: true,
            allows_compression,
        };
        let mut batch = BatchBuilder::default();
        batch.push(Checkpoint::new(Lsn(11), 1), EntryKind::Change, change);
        batch.push(Checkpoint::new(Lsn(11), 2), EntryKind::Gap, b"gap");
        let batch = batch.finish(Lsn(12), PgTime(78));
        let payload = Compressor::new(allows_compression).payload(&batch);
        let block = BlockHeader::of(&batch, &payload, Epoch(3), 1 << 40, 5).unwrap();
        let written = [
            line("header", &header.encode()),
            line("mark", &encode_mark(1 << 40)),
            line("block", &block.encode()),
            line("entries", &payload.bytes),
        ];
        written.concat()
    }

    #[test]
    fn the_segment_format_is_stable() {
        assert_eq!(
            [
                example(false, b"change"),
                example(true, &b"change".repeat(2_000))
            ],
            SEGMENTS,
            "raise SEGMENT, read the old form too, and keep an example of each"
        );
    }

    #[test]
    fn every_protocol_version_has_its_own_store_format() {
        let forms: Vec<u32> = (1..=PROTOCOL).map(store_of).collect();
        assert!(forms.is_sorted_by(|one, next| one < next), "{forms:?}");
        assert_eq!(forms.last(), Some(&STORE));
        assert_eq!([2, 3, 4].map(store_of), [6, 7, 8], "released");
        assert_eq!(
            [snapshot_of(store_of(3)), snapshot_of(STORE)],
            [1, SNAPSHOT]
        );
    }
}
