//! The wire encoding of Raft messages between members.
//!
//! openraft's structs change between its versions. From protocol version 4 on, nodes exchange the
//! messages of `raft.proto` instead, so that a rolling upgrade works regardless of changes in
//! openraft. With older protocol versions, nodes send openraft's structs in their layout of that
//! time. Both encodings have golden fixtures.

use std::{collections::BTreeMap, io};

use openraft::{
    EntryPayload, Membership,
    impls::leader_id_adv::LeaderId,
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteResponse,
    },
};
use pgcapture_engine::{cluster::PROTOCOL_MISSING_RANGES, formats};
use pgcapture_proto::peer::v1::{
    RaftAppend, RaftAppended, RaftBallot, RaftCandidate, RaftEntry, RaftHandedOver, RaftHandover,
    RaftInstalled, RaftLast, RaftMember, RaftMembership, RaftOtherLast, RaftOtherVote, RaftPlace,
    RaftSnapshot, RaftSnapshotHead, RaftVoted, RaftVoters, raft_appended::End, raft_entry::What,
    raft_handed_over::Refusal,
};
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    messages::{AppendResponse, CandidateRequest},
    types::{
        Entry, LogId, Peer, SnapshotMeta, StoredMembership, Types, Vote, from_bytes, to_bytes,
    },
};

/// A value that can be sent in both encodings.
pub(super) trait WireMessage: Serialize + DeserializeOwned {
    /// The corresponding protobuf message.
    type Message: Message + Default;

    fn to_message(&self) -> io::Result<Self::Message>;

    fn of_message(message: Self::Message) -> io::Result<Self>;
}

/// Encodes a value for the given protocol version.
pub(super) fn write<T: WireMessage>(value: &T, protocol: u32) -> io::Result<Vec<u8>> {
    if protocol < PROTOCOL_MISSING_RANGES {
        return to_bytes(value);
    }
    Ok(message_bytes(&value.to_message()?))
}

/// Decodes a value that [`write`] encoded for any protocol version.
pub(super) fn read<T: WireMessage>(bytes: &[u8]) -> io::Result<T> {
    match message_of(bytes) {
        Some(message) => T::of_message(message?),
        None => from_bytes(bytes),
    }
}

/// Encodes a protobuf message, prefixed with its format byte.
pub(super) fn message_bytes(message: &impl Message) -> Vec<u8> {
    let mut bytes = vec![formats::MESSAGE];
    bytes.append(&mut message.encode_to_vec());
    bytes
}

/// Decodes a protobuf message. Returns `None` if the format byte indicates another encoding.
pub(super) fn message_of<M: Message + Default>(bytes: &[u8]) -> Option<io::Result<M>> {
    let (_, body) = bytes
        .split_first()
        .filter(|(form, _)| **form == formats::MESSAGE)?;
    Some(M::decode(body).map_err(|error| damaged(&error.to_string())))
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn required<T>(part: Option<T>, what: &str) -> io::Result<T> {
    part.ok_or_else(|| damaged(&format!("a Raft message is missing {what}")))
}

const fn encode_log_id(id: &LogId) -> RaftPlace {
    RaftPlace {
        term: id.leader_id.term,
        leader: id.leader_id.node_id,
        index: id.index,
    }
}

fn encode_optional_log_id(id: Option<&LogId>) -> Option<RaftPlace> {
    id.map(encode_log_id)
}

const fn log_id(id: RaftPlace) -> LogId {
    let leader_id = LeaderId {
        term: id.term,
        node_id: id.leader,
    };
    LogId {
        leader_id,
        index: id.index,
    }
}

const fn ballot(vote: &Vote) -> RaftBallot {
    RaftBallot {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
        won: vote.committed,
    }
}

fn vote(ballot: Option<RaftBallot>) -> io::Result<Vote> {
    let RaftBallot { term, node, won } = required(ballot, "its vote")?;
    let leader_id = LeaderId {
        term,
        node_id: node,
    };
    Ok(Vote {
        leader_id,
        committed: won,
    })
}

fn members(membership: &Membership<u64, Peer>) -> RaftMembership {
    let voters = membership.get_joint_config().iter().map(|ids| RaftVoters {
        ids: ids.iter().copied().collect(),
    });
    let members = membership.nodes().map(|(id, peer)| RaftMember {
        id: *id,
        name: peer.name.clone(),
        address: peer.address.clone(),
    });
    RaftMembership {
        voters: voters.collect(),
        members: members.collect(),
    }
}

fn membership(message: RaftMembership) -> io::Result<Membership<u64, Peer>> {
    let voters = message.voters.into_iter();
    let voters = voters.map(|voters| voters.ids.into_iter().collect());
    let members = message.members.into_iter().map(|member| {
        let RaftMember { id, name, address } = member;
        (id, Peer { name, address })
    });
    let members: BTreeMap<u64, Peer> = members.collect();
    Membership::new(voters.collect(), members).map_err(|error| damaged(&error.to_string()))
}

fn entry(entry: &Entry) -> io::Result<RaftEntry> {
    let what = match &entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(request) => Some(What::Request(to_bytes(request)?.into())),
        EntryPayload::Membership(membership) => Some(What::Membership(members(membership))),
    };
    let place = Some(encode_log_id(&entry.log_id));
    Ok(RaftEntry { place, what })
}

fn of_entry(message: RaftEntry) -> io::Result<Entry> {
    let payload = match message.what {
        None => EntryPayload::Blank,
        Some(What::Request(request)) => EntryPayload::Normal(from_bytes(&request)?),
        Some(What::Membership(message)) => EntryPayload::Membership(membership(message)?),
    };
    let log_id = log_id(required(message.place, "its log id")?);
    Ok(Entry { log_id, payload })
}

impl WireMessage for LogId {
    type Message = RaftPlace;

    fn to_message(&self) -> io::Result<RaftPlace> {
        Ok(encode_log_id(self))
    }

    fn of_message(message: RaftPlace) -> io::Result<Self> {
        Ok(log_id(message))
    }
}

impl WireMessage for AppendEntriesRequest<Types> {
    type Message = RaftAppend;

    fn to_message(&self) -> io::Result<RaftAppend> {
        Ok(RaftAppend {
            vote: Some(ballot(&self.vote)),
            previous: encode_optional_log_id(self.prev_log_id.as_ref()),
            entries: self.entries.iter().map(entry).collect::<io::Result<_>>()?,
            committed: encode_optional_log_id(self.leader_commit.as_ref()),
        })
    }

    fn of_message(message: RaftAppend) -> io::Result<Self> {
        let entries = message.entries.into_iter().map(of_entry);
        Ok(Self {
            vote: vote(message.vote)?,
            prev_log_id: message.previous.map(log_id),
            entries: entries.collect::<io::Result<_>>()?,
            leader_commit: message.committed.map(log_id),
        })
    }
}

impl WireMessage for AppendResponse {
    type Message = RaftAppended;

    fn to_message(&self) -> io::Result<RaftAppended> {
        let end = match self {
            Self::Success => End::Done(true),
            Self::PartialSuccess(last) => End::Partly(RaftLast {
                place: encode_optional_log_id(last.as_ref()),
            }),
            Self::Conflict => End::Conflict(true),
            Self::HigherVote(vote) => End::Higher(ballot(vote)),
        };
        Ok(RaftAppended { end: Some(end) })
    }

    fn of_message(message: RaftAppended) -> io::Result<Self> {
        Ok(match required(message.end, "its result")? {
            End::Done(_) => Self::Success,
            End::Partly(last) => Self::PartialSuccess(last.place.map(log_id)),
            End::Conflict(_) => Self::Conflict,
            End::Higher(ballot) => Self::HigherVote(vote(Some(ballot))?),
        })
    }
}

impl WireMessage for CandidateRequest {
    type Message = RaftCandidate;

    fn to_message(&self) -> io::Result<RaftCandidate> {
        Ok(RaftCandidate {
            vote: Some(ballot(&self.vote)),
            last: encode_optional_log_id(self.last_log_id.as_ref()),
            is_transfer: self.is_transfer,
        })
    }

    fn of_message(message: RaftCandidate) -> io::Result<Self> {
        Ok(Self {
            vote: vote(message.vote)?,
            last_log_id: message.last.map(log_id),
            is_transfer: message.is_transfer,
        })
    }
}

impl WireMessage for VoteResponse<Types> {
    type Message = RaftVoted;

    fn to_message(&self) -> io::Result<RaftVoted> {
        Ok(RaftVoted {
            vote: Some(ballot(&self.vote)),
            granted: self.vote_granted,
            last: encode_optional_log_id(self.last_log_id.as_ref()),
        })
    }

    fn of_message(message: RaftVoted) -> io::Result<Self> {
        let last = message.last.map(log_id);
        Ok(Self::new(vote(message.vote)?, last, message.granted))
    }
}

impl WireMessage for TransferLeaderRequest<Types> {
    type Message = RaftHandover;

    fn to_message(&self) -> io::Result<RaftHandover> {
        Ok(RaftHandover {
            from: Some(ballot(self.from_leader())),
            to: *self.to_node_id(),
            last: encode_optional_log_id(self.last_log_id()),
        })
    }

    fn of_message(message: RaftHandover) -> io::Result<Self> {
        let last = message.last.map(log_id);
        Ok(Self::new(vote(message.from)?, message.to, last))
    }
}

impl WireMessage for TransferLeaderResponse<Types> {
    type Message = RaftHandedOver;

    fn to_message(&self) -> io::Result<RaftHandedOver> {
        let rejection = self.as_ref().err().map(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => Refusal::Vote(RaftOtherVote {
                expected: Some(ballot(expected)),
                actual: Some(ballot(actual)),
            }),
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                Refusal::Last(RaftOtherLast {
                    expected: encode_optional_log_id(expected.as_ref()),
                    actual: encode_optional_log_id(actual.as_ref()),
                })
            }
        });
        Ok(RaftHandedOver { refusal: rejection })
    }

    fn of_message(message: RaftHandedOver) -> io::Result<Self> {
        Ok(match message.refusal {
            None => Ok(()),
            Some(Refusal::Vote(votes)) => Err(TransferLeaderError::VoteChanged {
                expected: vote(votes.expected)?,
                actual: vote(votes.actual)?,
            }),
            Some(Refusal::Last(last_ids)) => Err(TransferLeaderError::LogNotFlushed {
                expected: last_ids.expected.map(log_id),
                actual: last_ids.actual.map(log_id),
            }),
        })
    }
}

impl WireMessage for SnapshotMeta {
    type Message = RaftSnapshot;

    fn to_message(&self) -> io::Result<RaftSnapshot> {
        Ok(RaftSnapshot {
            last: encode_optional_log_id(self.last_log_id.as_ref()),
            membership_at: encode_optional_log_id(self.last_membership.log_id().as_ref()),
            membership: Some(members(self.last_membership.membership())),
        })
    }

    fn of_message(message: RaftSnapshot) -> io::Result<Self> {
        let membership = membership(required(message.membership, "members")?)?;
        let at = message.membership_at.map(log_id);
        Ok(Self {
            last_log_id: message.last.map(log_id),
            last_membership: StoredMembership::new(at, membership),
        })
    }
}

impl WireMessage for (Vote, SnapshotMeta) {
    type Message = RaftSnapshotHead;

    fn to_message(&self) -> io::Result<RaftSnapshotHead> {
        Ok(RaftSnapshotHead {
            vote: Some(ballot(&self.0)),
            snapshot: Some(self.1.to_message()?),
        })
    }

    fn of_message(message: RaftSnapshotHead) -> io::Result<Self> {
        let snapshot = required(message.snapshot, "its snapshot")?;
        Ok((vote(message.vote)?, WireMessage::of_message(snapshot)?))
    }
}

impl WireMessage for SnapshotResponse<Types> {
    type Message = RaftInstalled;

    fn to_message(&self) -> io::Result<RaftInstalled> {
        let vote = Some(ballot(&self.vote));
        Ok(RaftInstalled { vote })
    }

    fn of_message(message: RaftInstalled) -> io::Result<Self> {
        Ok(Self::new(vote(message.vote)?))
    }
}
