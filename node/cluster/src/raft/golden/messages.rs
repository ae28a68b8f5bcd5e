//! Golden tests for Raft messages between nodes, in the old and the new encoding.

use std::fmt::Debug;

use openraft::{
    entry::RaftEntry as _,
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteResponse,
    },
};
use pgcapture_engine::{cluster::PROTOCOL_SERVER_HISTORY, formats};

use super::{Written, assert_same, id, membership, requests};
use crate::raft::{
    messages::{AppendResponse, CandidateRequest},
    types::{Entry, LogId, SnapshotMeta, StoredMembership, Types, Vote},
    wire::{self, WireMessage},
};

/// The encoding of protocol versions 1 to 3: openraft's structs as they were at that time.
const OLD: &str = "protocol-1-messages.txt";

/// The encoding of protocol version 4 and later.
const NEW: &str = "protocol-4-messages.txt";

/// Collects all sample messages, encoded for one protocol version.
struct EncodedMessages {
    protocol: u32,
    written: Written,
}

impl EncodedMessages {
    /// Encodes a message, checks that it decodes to the same value, and adds it.
    fn add<T: WireMessage + Debug>(&mut self, name: &str, message: &T) {
        let bytes = wire::write(message, self.protocol).unwrap();
        let read: T = wire::read(&bytes).unwrap();
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
        self.written.push((name.to_owned(), bytes));
    }

    fn add_append(&mut self) {
        let (_, request) = requests().swap_remove(0);
        let entries = vec![
            Entry::new_blank(id(300)),
            Entry::new_normal(id(301), request),
            Entry::new_membership(id(302), membership()),
        ];
        let append = AppendEntriesRequest::<Types> {
            vote: Vote::new_committed(7, 3),
            prev_log_id: Some(id(299)),
            entries,
            leader_commit: Some(id(298)),
        };
        self.add("append", &append);
        let first = AppendEntriesRequest::<Types> {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        self.add("append:empty", &first);
        self.add("appended", &AppendResponse::Success);
        self.add(
            "appended:partly",
            &AppendResponse::PartialSuccess(Some(id(300))),
        );
        self.add("appended:nothing", &AppendResponse::PartialSuccess(None));
        self.add("appended:conflict", &AppendResponse::Conflict);
        self.add(
            "appended:higher",
            &AppendResponse::HigherVote(Vote::new(8, 2)),
        );
    }

    fn add_votes(&mut self) {
        let mut request = CandidateRequest {
            vote: Vote::new(8, 2),
            last_log_id: Some(id(300)),
            is_transfer: false,
        };
        self.add("vote", &request);
        request.is_transfer = true;
        request.last_log_id = None;
        self.add("vote:transfer", &request);
        let response = VoteResponse::<Types>::new(Vote::new(8, 2), Some(id(300)), true);
        self.add("voted", &response);
        let handover = TransferLeaderRequest::<Types>::new(Vote::new(8, 2), 3, Some(id(300)));
        self.add("handover", &handover);
        let accepted: TransferLeaderResponse<Types> = Ok(());
        self.add("handed_over", &accepted);
        let other_vote: TransferLeaderResponse<Types> = Err(TransferLeaderError::VoteChanged {
            expected: Vote::new(8, 2),
            actual: Vote::new(9, 1),
        });
        self.add("handed_over:vote", &other_vote);
        let other_last: TransferLeaderResponse<Types> = Err(TransferLeaderError::LogNotFlushed {
            expected: Some(id(300)),
            actual: None,
        });
        self.add("handed_over:last", &other_last);
    }

    fn add_snapshot(&mut self) {
        let meta = SnapshotMeta {
            last_log_id: Some(id(300)),
            last_membership: StoredMembership::new(Some(id(5)), membership()),
        };
        self.add("snapshot", &(Vote::new_committed(7, 3), meta));
        let empty = (Vote::new_committed(7, 3), SnapshotMeta::default());
        self.add("snapshot:empty", &empty);
        let installed = SnapshotResponse::<Types>::new(Vote::new_committed(7, 3));
        self.add("installed", &installed);
        self.add::<LogId>("last", &id(300));
    }
}

#[test]
fn message_encodings_are_stable() {
    for (file, protocol) in [(OLD, PROTOCOL_SERVER_HISTORY), (NEW, formats::PROTOCOL)] {
        let written = Vec::new();
        let mut messages = EncodedMessages { protocol, written };
        messages.add_append();
        messages.add_votes();
        messages.add_snapshot();
        assert_same(file, &messages.written);
    }
}
