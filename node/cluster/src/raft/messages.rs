//! The Raft messages whose wire form differs from openraft's types, and their conversions.
//!
//! Protocol versions 1 to 3 send these types with bincode, so the order of their fields and
//! variants must not change.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::types::{LogId, Types, Vote};

/// The log ids of an append request that its response refers to.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppendRange {
    previous: Option<LogId>,
    /// Equals `previous` if the request has no entries.
    last: Option<LogId>,
}

impl AppendRange {
    pub(super) fn of(request: &AppendEntriesRequest<Types>) -> Self {
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        Self {
            previous,
            last: last.or(previous),
        }
    }
}

/// A follower's response to an append request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    Success,
    /// The follower has the entries up to this log id.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes the request's entries.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// Drops the hint of a conflict, so the leader finds the matching entry by binary search.
    pub(super) fn new(result: &AppendResult<Types>, range: AppendRange) -> Self {
        match *result {
            Ok(last) if last == range.last => Self::Success,
            Ok(last) => Self::PartialSuccess(last),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Returns `None` for a conflict with a request that has no preceding entry, which is invalid.
    pub(super) fn into_result(self, range: AppendRange) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(range.last),
            Self::PartialSuccess(last) => Ok(last),
            Self::Conflict => Err(AppendError::Conflict {
                log_id: range.previous?,
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A candidate's request for a vote or a pre-vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CandidateRequest {
    pub(super) vote: Vote,
    pub(super) last_log_id: Option<LogId>,
    /// Whether a leader asked for this election.
    pub(super) is_transfer: bool,
}

impl CandidateRequest {
    pub(super) const fn new(request: &VoteRequest<Types>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Converts the request for a voter whose current vote is `own_vote`.
    ///
    /// The message does not say which leader asked for a transfer, so it overrides the lease of any
    /// leader. This is safe because no read relies on a lease.
    pub(super) fn into_request(self, own_vote: Vote) -> VoteRequest<Types> {
        let mut request = VoteRequest::new(self.vote, self.last_log_id);
        request.leadership_transfer_from = self.is_transfer.then_some(own_vote);
        request
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::raft::types::Entry;

    fn id(index: u64) -> LogId {
        LogId::new(Vote::new(7, 3).leader_id, index)
    }

    fn range(previous: Option<u64>, entries: &[u64]) -> AppendRange {
        AppendRange::of(&AppendEntriesRequest {
            vote: Vote::new_committed(7, 3),
            prev_log_id: previous.map(id),
            entries: entries.iter().map(|it| Entry::new_blank(id(*it))).collect(),
            leader_commit: None,
        })
    }

    #[test]
    fn the_leader_gets_the_result_that_the_follower_returned() {
        let conflict = AppendError::Conflict {
            log_id: id(4),
            hint: None,
        };
        let higher = Vote::new(8, 2);
        for (range, result, response) in [
            (
                range(Some(4), &[5, 6]),
                Ok(Some(id(6))),
                AppendResponse::Success,
            ),
            (
                range(Some(4), &[]),
                Ok(Some(id(4))),
                AppendResponse::Success,
            ),
            (range(None, &[]), Ok(None), AppendResponse::Success),
            (
                range(Some(4), &[5, 6]),
                Ok(Some(id(5))),
                AppendResponse::PartialSuccess(Some(id(5))),
            ),
            (
                range(Some(4), &[5]),
                Err(conflict),
                AppendResponse::Conflict,
            ),
            (
                range(Some(4), &[5]),
                Err(AppendError::HigherVote(higher)),
                AppendResponse::HigherVote(higher),
            ),
        ] {
            assert_eq!(AppendResponse::new(&result, range), response);
            assert_eq!(response.into_result(range), Some(result));
        }
    }

    #[test]
    fn a_conflict_without_a_preceding_entry_is_invalid() {
        assert_eq!(
            AppendResponse::Conflict.into_result(range(None, &[0])),
            None
        );
    }

    #[test]
    fn only_a_transfer_overrides_the_voters_lease() {
        let (leader, own_vote) = (Vote::new_committed(6, 1), Vote::new_committed(7, 3));
        let mut sent = VoteRequest::new(Vote::new(8, 2), Some(id(4)));
        assert_eq!(CandidateRequest::new(&sent).into_request(own_vote), sent);
        sent.leadership_transfer_from = Some(leader);
        let received = CandidateRequest::new(&sent).into_request(own_vote);
        assert_eq!(received.leadership_transfer_from, Some(own_vote));
    }
}
