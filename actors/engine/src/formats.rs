//! The version of every form that outlives a process: what lies on disks, and what nodes of different versions
//! say to each other.
//!
//! | what | number | kept examples |
//! | --- | --- | --- |
//! | segments of the log | [`SEGMENT`] | `engine/fixtures/segment-*.txt` |
//! | the node's store, and the rows of snapshots | [`STORE`] | `node/agreed/fixtures/store-*-rows.txt` |
//! | single values in it, and in messages | [`VALUE`] | `node/agreed/fixtures/form-*.txt` |
//! | messages of Raft | [`MESSAGE`] | `node/agreed/fixtures/protocol-*-messages.txt` |
//! | files of snapshots | [`SNAPSHOT`] | `node/agreed/fixtures/snapshot-*.txt` |
//! | what nodes say and agree on | [`PROTOCOL`] | `node/agreed/fixtures/protocol-*-requests.txt` |
//! | notes about a Pulsar topic | [`TOPIC_NOTES`] | the test in `actors/src/log/pulsar/notes.rs` |
//! | connections for signs of life | [`VITAL`] | the byte itself |
//!
//! Tests compare the bytes that are written now with the examples. Bytes that must change get a new number, an
//! example of their own beside the old ones, and a reader of the old form.

/// Segments of the log.
pub const SEGMENT: u32 = 1;

/// The newest form of the node's store.
pub const STORE: u32 = 12;

/// The form of a store whose cluster speaks a version of the protocol; each has added rows or commands. A file
/// keeps the older form until its cluster agrees on more, so that the older program can go on with it.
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

/// The oldest form of the store whose rows a snapshot may hold: there were no snapshots before.
pub const STORE_IN_SNAPSHOTS_MIN: u32 = 4;

/// Single values in the store and in messages between nodes, encoded by bincode: their first byte.
pub const VALUE: u8 = 1;

/// Messages of Raft in protobuf, since version 4 of the protocol: their first byte. [`VALUE`] before.
pub const MESSAGE: u8 = 2;

/// Files of snapshots: the last byte of their mark. Since the second form they begin with a message.
pub const SNAPSHOT: u8 = 2;

/// The form of a snapshot whose rows have a form of the store: the older program reads it as long as there may be
/// nodes of it.
#[must_use]
pub const fn snapshot_of(store: u32) -> u8 {
    if store < STORE_WITH_MESSAGES {
        1
    } else {
        SNAPSHOT
    }
}

/// The first form of the store whose nodes say Raft's messages in protobuf.
const STORE_WITH_MESSAGES: u32 = 8;

/// The newest version of the protocol between nodes.
pub const PROTOCOL: u32 = 8;

/// The notes about a Pulsar topic in the data directory: their field `version`.
pub const TOPIC_NOTES: u32 = 1;

/// Connections for signs of life: their first byte.
pub const VITAL: u8 = 1;

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;
    use crate::{
        batch::{BatchBuilder, EntryKind},
        checkpoint::{Checkpoint, Epoch},
        lsn::{Lsn, PgTime},
        segment::{BlockHeader, SegmentHeader, encode_mark},
    };

    /// One of each form: a segment's header, its mark, and a block with its entries.
    const SEGMENTS: [&str; SEGMENT as usize] = [include_str!("../fixtures/segment-1.txt")];

    fn line(name: &str, bytes: &[u8]) -> String {
        let mut line = format!("{name} ");
        for byte in bytes {
            write!(line, "{byte:02x}").unwrap();
        }
        line + "\n"
    }

    #[test]
    fn segments_keep_their_form() {
        let header = SegmentHeader {
            number: 7,
            epoch: Epoch(3),
            base_offset: 1 << 40,
            previous: Some(Checkpoint::new(Lsn(9), 4)),
            resume_lsn: Lsn(10),
            commit_time: PgTime(-5),
            created: PgTime(77),
            starts_anew: true,
        };
        let mut batch = BatchBuilder::default();
        batch.push(Checkpoint::new(Lsn(11), 1), EntryKind::Change, b"change");
        batch.push(Checkpoint::new(Lsn(11), 2), EntryKind::Gap, b"gap");
        let batch = batch.finish(Lsn(12), PgTime(78));
        let block = BlockHeader::of(&batch, Epoch(3), 1 << 40, 5).unwrap();
        let written = [
            line("header", &header.encode()),
            line("mark", &encode_mark(1 << 40)),
            line("block", &block.encode()),
            line("entries", &batch.entries),
        ];
        let newest = SEGMENTS.last().copied().unwrap_or_default();
        assert_eq!(
            written.concat(),
            newest,
            "raise SEGMENT, read the old form too, and keep an example of each"
        );
    }

    #[test]
    fn every_version_of_the_protocol_has_its_form_of_the_store() {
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
