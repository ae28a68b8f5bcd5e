//! Retry and resume logic for a reader whose change log fails, moves to another node or is
//! recreated.
//!
//! A change has the same checkpoint on every node that decodes it. A reader therefore only has to
//! remember the last checkpoint it returned. At the new location it resumes after that checkpoint
//! and skips earlier entries.
//!
//! This module tracks that position and the failure count. It does no I/O and never waits. It never
//! passes an entry twice and never skips a missing range.

use std::time::Duration;

use crate::{
    backoff::Backoff,
    checkpoint::{Checkpoint, Epoch},
    delivery::ledger::before,
};

/// Back-off after the first failure. Restarting a reader on a node that is up takes less time than
/// this.
pub const RETRY_FIRST: Duration = Duration::from_millis(5);

/// Maximum back-off. A change of the change log's location ends any back-off early, so this limit
/// only matters while a node is unreachable and no other node has taken over.
pub const RETRY_MAX: Duration = Duration::from_millis(250);

/// Maximum retries for a closed change log on this node, about two seconds in total. After that the
/// log is not expected to reopen.
pub const CLOSED_RETRIES_MAX: u32 = 12;

/// The reason that a read failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFailure {
    /// The node is unreachable or does not currently run the source.
    Unavailable,
    /// The node closed the change log.
    Closed,
    /// Retention has removed the entries after the reader's position.
    Removed {
        /// The earliest remaining entry.
        earliest: Checkpoint,
    },
    /// Corruption or an operating system error. A retry cannot help.
    Permanent,
}

/// The location and epochs of the change log when the read failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLocation {
    /// Whether the change log is stored on this node.
    pub is_local: bool,
    /// The epoch under which the source was assigned to the node that stores the change log.
    pub assigned_epoch: Epoch,
    /// The epoch of the change log's writer. It is lower than `assigned_epoch` until the agent has taken
    /// over the log.
    pub writer_epoch: Epoch,
}

/// The reader's next action after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Wait for this duration or until the change log moves, then reopen it.
    Pause(Duration),
    /// Reopen at the earliest entry. No entry is missing between the reader's position and that
    /// entry.
    FromEarliest,
    /// Return the error to the caller.
    Fail,
}

/// The part of a batch to return to the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Return the whole batch.
    Whole,
    /// Return only the entries after this checkpoint.
    After(Checkpoint),
    /// Skip the whole batch.
    Nothing,
    /// Retention has since removed entries before the batch. Holds the earliest remaining entry.
    Removed(Checkpoint),
}

/// The resume position and retry state of one reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follow {
    position: Option<Checkpoint>,
    /// The first batch must begin at or before this checkpoint.
    must_begin: Option<Checkpoint>,
    backoff: Backoff,
    has_moved: bool,
}

impl Follow {
    /// Starts after `position`. Pass `None` if the position is unknown until the first batch
    /// arrives.
    #[must_use]
    pub const fn new(position: Option<Checkpoint>) -> Self {
        Self {
            position,
            must_begin: None,
            backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            has_moved: false,
        }
    }

    /// Returns the last entry that was returned, or the entry after which reading began.
    #[must_use]
    pub const fn position(&self) -> Option<Checkpoint> {
        self.position
    }

    /// Records that the change log has moved to another location.
    pub const fn moved(&mut self) {
        self.has_moved = true;
        self.must_begin = None;
        self.backoff.reset();
    }

    /// Decides how to handle a failed read. `jitter` is a random number from 0 to 1.
    pub fn on_failure(
        &mut self,
        diagnostic: ReadFailure,
        location: LogLocation,
        jitter: f64,
    ) -> Step {
        match diagnostic {
            ReadFailure::Unavailable => self.pause(jitter),
            ReadFailure::Closed => {
                if location.is_local && self.backoff.failure_count() >= CLOSED_RETRIES_MAX {
                    return Step::Fail;
                }
                self.pause(jitter)
            }
            ReadFailure::Removed { earliest } => {
                if self.position.is_some_and(|at| before(earliest) <= at) {
                    self.must_begin = Some(earliest);
                    return Step::FromEarliest;
                }
                // An older epoch identifies a change log left by an earlier assignment. After a
                // move, wait for the new agent to take that log over. A reader that has not moved
                // accepts the log's response as final.
                if self.has_moved && location.writer_epoch < location.assigned_epoch {
                    return self.pause(jitter);
                }
                Step::Fail
            }
            ReadFailure::Permanent => Step::Fail,
        }
    }

    /// Decides which part of the batch `first..=last` to return, and advances the position past it.
    pub fn admit(&mut self, first: Checkpoint, last: Checkpoint) -> Admission {
        if let Some(earliest) = self.must_begin.take()
            && first > earliest
        {
            return Admission::Removed(first);
        }
        self.backoff.reset();
        let admission = match self.position {
            Some(at) if last <= at => return Admission::Nothing,
            Some(at) if first <= at => Admission::After(at),
            Some(_) | None => Admission::Whole,
        };
        self.position = Some(last);
        admission
    }

    fn pause(&mut self, jitter: f64) -> Step {
        Step::Pause(self.backoff.next_delay(jitter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    fn at(lsn: u64, seq: u32) -> Checkpoint {
        Checkpoint::new(Lsn(lsn), seq)
    }

    const THERE: LogLocation = LogLocation {
        is_local: false,
        assigned_epoch: Epoch(3),
        writer_epoch: Epoch(3),
    };

    const HERE: LogLocation = LogLocation {
        is_local: true,
        ..THERE
    };

    /// The agent has not taken over the change log yet.
    const TAKING_OVER: LogLocation = LogLocation {
        writer_epoch: Epoch(1),
        ..HERE
    };

    #[test]
    fn an_unavailable_node_is_retried_indefinitely() {
        let mut follow = Follow::new(None);
        for _ in 0..1_000 {
            let step = follow.on_failure(ReadFailure::Unavailable, THERE, 1.0);
            assert!(matches!(step, Step::Pause(pause) if pause <= RETRY_MAX));
        }
    }

    #[test]
    fn a_closed_local_log_fails_after_the_retry_limit() {
        let mut follow = Follow::new(Some(at(1, 0)));
        for _ in 0..CLOSED_RETRIES_MAX {
            let step = follow.on_failure(ReadFailure::Closed, HERE, 0.0);
            assert!(matches!(step, Step::Pause(_)));
        }
        assert_eq!(
            follow.on_failure(ReadFailure::Closed, HERE, 0.0),
            Step::Fail
        );
        assert!(matches!(
            follow.on_failure(ReadFailure::Closed, THERE, 0.0),
            Step::Pause(_)
        ));
        follow.moved();
        let first = follow.on_failure(ReadFailure::Closed, HERE, 1.0);
        assert_eq!(
            first,
            Step::Pause(RETRY_FIRST),
            "a new location resets the back-off"
        );
    }

    #[test]
    fn removed_is_an_error_only_when_something_is_missing() {
        let removed = |seq| ReadFailure::Removed {
            earliest: at(9, seq),
        };
        let mut follow = Follow::new(Some(at(9, 3)));
        assert_eq!(
            follow.on_failure(removed(4), THERE, 0.0),
            Step::FromEarliest,
            "nothing lies between"
        );
        assert_eq!(follow.on_failure(removed(5), THERE, 0.0), Step::Fail);
        let mut unknown = Follow::new(None);
        assert_eq!(unknown.on_failure(removed(5), THERE, 0.0), Step::Fail);
    }

    #[test]
    fn removed_is_retried_after_a_move_while_the_agent_takes_over_the_log() {
        let diagnostic = ReadFailure::Removed { earliest: at(9, 5) };
        let mut follow = Follow::new(Some(at(3, 0)));
        assert_eq!(
            follow.on_failure(diagnostic, TAKING_OVER, 0.0),
            Step::Fail,
            "a reader that has not moved accepts the log's error"
        );
        follow.moved();
        assert!(matches!(
            follow.on_failure(diagnostic, TAKING_OVER, 0.0),
            Step::Pause(_)
        ));
        assert_eq!(follow.on_failure(diagnostic, HERE, 0.0), Step::Fail);
    }

    #[test]
    fn entries_removed_by_retention_during_a_retry_are_detected() {
        let mut follow = Follow::new(Some(at(9, 3)));
        let diagnostic = ReadFailure::Removed { earliest: at(9, 4) };
        follow.on_failure(diagnostic, THERE, 0.0);
        assert_eq!(
            follow.admit(at(12, 0), at(12, 5)),
            Admission::Removed(at(12, 0))
        );
        follow.on_failure(diagnostic, THERE, 0.0);
        assert_eq!(follow.admit(at(9, 4), at(9, 5)), Admission::Whole);
    }

    #[test]
    fn every_entry_is_admitted_once() {
        let mut follow = Follow::new(None);
        assert_eq!(follow.admit(at(5, 0), at(5, 3)), Admission::Whole);
        follow.moved();
        assert_eq!(follow.admit(at(4, 0), at(5, 2)), Admission::Nothing);
        assert_eq!(
            follow.admit(at(5, 2), at(6, 1)),
            Admission::After(at(5, 3)),
            "in the middle of a transaction"
        );
        assert_eq!(follow.admit(at(6, 2), at(6, 2)), Admission::Whole);
        assert_eq!(follow.position(), Some(at(6, 2)));
    }

    #[test]
    fn a_permanent_failure_is_not_retried() {
        let mut follow = Follow::new(None);
        assert_eq!(
            follow.on_failure(ReadFailure::Permanent, THERE, 0.0),
            Step::Fail
        );
    }
}
