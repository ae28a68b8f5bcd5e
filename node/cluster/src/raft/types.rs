//! openraft's type configuration, and the bincode encoding of its values.
//!
//! Every value that is written to disk or sent to a node of another version starts with a format
//! byte.

use std::io;

use openraft::TokioRuntime;
use pgcapture_engine::{
    cluster::{Outcome, Request},
    formats,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::store::{ClusterId, MetaKey, VALUE_BYTES_MAX};

/// The maximum size of a Raft entry. A large dump plan takes a few hundred KiB, and a message
/// between nodes must fit at least one entry.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;

/// The format byte of encoded values.
const FORMAT_BYTE: u8 = formats::VALUE;

/// The size limit for decoding a value. The largest value is a batch of entries sent to a follower.
const READ_BYTES_MAX: usize = 8 << 20;

/// The maximum size of a snapshot row: the store's largest value plus its key.
pub(crate) const ROW_BYTES_MAX: usize = VALUE_BYTES_MAX + (1 << 20);

openraft::declare_raft_types!(
    /// pgcapture's openraft type configuration.
    pub(crate) Types:
        D = Request,
        R = Reply,
        NodeId = u64,
        Node = Peer,
        AsyncRuntime = TokioRuntime,
);

/// The outcome of applying an entry, or `None` for Raft's internal entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply(pub(crate) Option<Outcome>);

/// A member of the group, as stored in Raft's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) name: String,
    /// The node's address, as `host:port`.
    pub(crate) address: String,
}

pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
/// Encodes a value, prefixed with the format byte.
pub(crate) fn to_bytes<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = vec![FORMAT_BYTE];
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .map_err(io::Error::other)?;
    Ok(bytes)
}

/// Decodes a value that [`to_bytes`] encoded.
pub(crate) fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    decode::<T, READ_BYTES_MAX>(bytes)
}

/// Decodes a snapshot row, which may be larger than any message.
pub(crate) fn row_from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    decode::<T, ROW_BYTES_MAX>(bytes)
}

fn decode<T: DeserializeOwned, const MAX: usize>(bytes: &[u8]) -> io::Result<T> {
    let damaged = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let body = match bytes.split_first() {
        Some((&FORMAT_BYTE, body)) => body,
        Some((form, _)) => {
            return Err(damaged(format!(
                "a value has unknown format version {form}"
            )));
        }
        None => return Err(damaged("a value is empty".to_owned())),
    };
    let config = bincode::config::standard().with_limit::<MAX>();
    let (value, length) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| damaged(error.to_string()))?;
    if length == body.len() {
        Ok(value)
    } else {
        Err(damaged("a value has trailing bytes".to_owned()))
    }
}

/// Reads the last applied log id and the membership at that point.
pub(super) fn read_applied_state(
    mark: impl Fn(MetaKey) -> io::Result<Option<Vec<u8>>>,
) -> io::Result<(Option<LogId>, StoredMembership)> {
    let applied = match mark(MetaKey::Applied)? {
        Some(bytes) => from_bytes(&bytes)?,
        None => None,
    };
    let membership = mark(MetaKey::Membership)?.map(|bytes| from_bytes(&bytes));
    Ok((applied, membership.transpose()?.unwrap_or_default()))
}

/// Parses the cluster id of a message envelope.
pub fn cluster_of(bytes: &[u8]) -> Option<ClusterId> {
    let bytes = bytes.try_into().ok()?;
    Some(ClusterId(u128::from_be_bytes(bytes)))
}
