//! Timeline history of a source server, and the mapping between its LSNs and change log positions.
//!
//! A server that is promoted, restored or replaced may continue at an LSN below the end of the
//! change log, so the same LSNs are used twice. A change log position therefore holds the source's
//! *incarnation* in the bits above the server's LSN ([`Lsn::incarnation`]). The incarnation
//! increases by one whenever a new history lacks part of the previous one. Positions thus only
//! increase, and committed positions, splices and old clients can rely on their order.
//!
//! Two histories have the same positions for their common prefix. A transaction has the same
//! checkpoint regardless of the server and the node that it is read from.
//!
//! # Invariants
//!
//! - Within one history, a later LSN maps to a later position.
//! - Positions on a new branch are greater than all positions assigned before.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::confirm::Origin;
use crate::lsn::Lsn;

/// Highest incarnation of a source. A position has twelve bits above the server's LSN.
pub const INCARNATION_MAX: u16 = 0xFFF;

/// The identity and timeline history that a server reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Generated with the data directory and shared by every copy of it.
    pub system_identifier: u64,
    /// The timeline that the server currently writes.
    pub timeline: u32,
    /// The earlier timelines with their end LSNs, oldest first.
    pub switches: Vec<Switch>,
}

/// The end of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    /// The timeline that ended.
    pub timeline: u32,
    /// The LSN at which the next timeline begins.
    pub end: Lsn,
}

/// How much of their history two servers have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shared {
    /// The system identifiers differ.
    Nothing,
    /// The servers have the same timeline history.
    All,
    /// The servers share the WAL before this LSN.
    UpTo(Lsn),
}

/// A range of WAL with its own incarnation. It extends to the next branch or to the end of the
/// server's WAL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    pub incarnation: u16,
    /// The server LSN at which the history diverges.
    pub begins: Lsn,
    /// The position that the change log had reached in the abandoned history.
    pub left_at: Lsn,
    /// The number of transactions in the change log that the server lost. `None` if they could not
    /// be counted.
    pub undone: Option<u64>,
}

impl Branch {
    /// Returns the first position on this branch.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.begins.in_incarnation(self.incarnation)
    }

    /// Returns the position up to which the change log matches this branch's history.
    #[must_use]
    pub fn shared_until(&self) -> Lsn {
        let left = self.left_at.on_server().min(self.begins);
        left.in_incarnation(self.left_at.incarnation())
    }
}

/// Describes the lost transactions for operators.
impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.shared_until();
        match self.undone {
            Some(count) => write!(
                f,
                "the server has lost {count} already delivered transaction(s), starting at {from}"
            ),
            None => write!(
                f,
                "the server has lost any transactions committed since {from}, which may already have been \
                 delivered"
            ),
        }
    }
}

/// The history that a source is read from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The server's state at the last comparison.
    pub server: Server,
    /// The branches that lead to `server`, ordered by LSN and by incarnation. Empty if no
    /// transaction was ever lost.
    pub branches: Vec<Branch>,
}

/// An upper bound for the changes of a source that consumers may have received from the change logs of other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryBound {
    /// No change at or after this position was delivered, unless a node is `unfinished`.
    pub position: Lsn,
    /// Set if another node has not recorded how far it has read. The value is the server's WAL end when that node last
    /// connected.
    pub unfinished: Option<Lsn>,
    /// The end of the change log of the last node that stopped gracefully.
    pub stopped_at: Option<Origin>,
}

impl DeliveryBound {
    /// Returns whether consumers may have received changes after both `branch_point` and `end`, which is the end of
    /// this node's change log.
    #[must_use]
    pub fn may_exceed(self, branch_point: Lsn, end: Lsn) -> bool {
        self.unfinished.is_some() || self.position > branch_point.max(end)
    }

    /// Returns how far the abandoned history is taken to have been read. It diverges at `branch_point`, and this node's
    /// change log ends at `end`.
    #[must_use]
    pub fn left_at(self, branch_point: Lsn, end: Lsn) -> Lsn {
        let assumed = self.unfinished.map_or(Lsn::ZERO, |_| branch_point);
        self.position.max(end).max(assumed)
    }
}

/// All incarnation numbers are used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the source has reached the limit of {INCARNATION_MAX} diverged histories; remove the source and add \
         it again"
)]
pub struct TooManyBranches;

/// The result of comparing a server with the history that the change log has followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryMatch {
    /// The server has everything that the change log holds.
    Compatible,
    /// The server has lost the WAL from this LSN on.
    Diverged(Lsn),
    /// The server is on an older timeline than the one that was read. It is a former primary that
    /// is still running, or was restored from before a promotion. Both timelines share the WAL
    /// before this LSN.
    Older(Lsn),
    /// The system identifiers differ.
    Foreign,
}

impl Server {
    /// Parses a timeline history file. Each line holds an earlier timeline's number, its end LSN
    /// and a reason.
    #[must_use]
    pub fn parse_switches(file: &str) -> Option<Vec<Switch>> {
        let lines = file.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let switch = |line: &str| {
            let mut words = line.split_whitespace();
            let timeline = words.next()?.parse().ok()?;
            let end = words.next()?.parse().ok()?;
            Some(Switch { timeline, end })
        };
        lines.map(switch).collect()
    }

    /// Returns how much history this server shares with `other`.
    #[must_use]
    pub fn shared_with(&self, other: &Self) -> Shared {
        if self.system_identifier != other.system_identifier {
            return Shared::Nothing;
        }
        let mut common = Lsn::ZERO;
        let (mut ours, mut theirs) = (self.timelines(), other.timelines());
        loop {
            return match (ours.next(), theirs.next()) {
                (Some(our), Some(their)) if our.0 == their.0 => match (our.1, their.1) {
                    (None, None) => Shared::All,
                    (Some(end), None) | (None, Some(end)) => Shared::UpTo(end),
                    (Some(our), Some(their)) if our == their => {
                        common = our;
                        continue;
                    }
                    (Some(our), Some(their)) => Shared::UpTo(our.min(their)),
                },
                (Some(_) | None, Some(_) | None) => Shared::UpTo(common),
            };
        }
    }

    /// Returns the timeline that holds an LSN.
    #[must_use]
    pub fn timeline_at(&self, lsn: Lsn) -> u32 {
        let ended = self.switches.iter().find(|switch| lsn < switch.end);
        ended.map_or(self.timeline, |switch| switch.timeline)
    }

    /// Iterates over all timelines with their end LSNs. The current timeline has no end.
    fn timelines(&self) -> impl Iterator<Item = (u32, Option<Lsn>)> {
        let ended = self.switches.iter();
        let ended = ended.map(|switch| (switch.timeline, Some(switch.end)));
        ended.chain([(self.timeline, None)])
    }
}

impl History {
    /// Returns the current incarnation.
    #[must_use]
    pub fn incarnation(&self) -> u16 {
        self.branches.last().map_or(0, |branch| branch.incarnation)
    }

    /// Converts a server LSN to a change log position.
    #[must_use]
    pub fn position(&self, on_server: Lsn) -> Lsn {
        let branch = self.branches.iter().rev();
        let branch = branch.clone().find(|branch| branch.begins <= on_server);
        on_server.in_incarnation(branch.map_or(0, |branch| branch.incarnation))
    }

    /// Converts an exclusive end LSN to a position. At a branch point, the result has the
    /// incarnation of the WAL before that point.
    #[must_use]
    pub fn position_of_end(&self, on_server: Lsn) -> Lsn {
        let last = Lsn(on_server.0.saturating_sub(1));
        let incarnation = self.position(last).incarnation();
        on_server.in_incarnation(incarnation)
    }

    /// Converts a position to the server LSN below which all WAL precedes that position. A position
    /// in lost WAL maps to the LSN at which its history diverged.
    #[must_use]
    pub fn lsn(&self, position: Lsn) -> Lsn {
        let later = self.branches.iter();
        let mut later = later.filter(|branch| position.incarnation() < branch.incarnation);
        let left = later.next().map(|branch| branch.begins);
        let lsn = position.on_server();
        left.map_or(lsn, |left| lsn.min(left))
    }

    /// Compares `found` with the server that the change log has followed.
    ///
    /// `reached` is the highest position known to have been delivered. `is_all_known` is false if
    /// other nodes may have read further. In that case a timeline that has ended counts as
    /// diverged, whether or not any transaction was lost.
    #[must_use]
    pub fn compare(&self, found: &Server, reached: Lsn, is_all_known: bool) -> HistoryMatch {
        match self.server.shared_with(found) {
            Shared::Nothing => HistoryMatch::Foreign,
            Shared::All => HistoryMatch::Compatible,
            Shared::UpTo(end) if found.timeline < self.server.timeline => HistoryMatch::Older(end),
            Shared::UpTo(end) if is_all_known && self.lsn(reached) <= end => {
                HistoryMatch::Compatible
            }
            Shared::UpTo(end) => HistoryMatch::Diverged(end),
        }
    }

    /// Returns the branches that the change log enters between two positions.
    pub fn crossed(&self, from: Lsn, to: Lsn) -> impl Iterator<Item = &Branch> {
        let (from, to) = (from.incarnation(), to.incarnation());
        let branches = self.branches.iter();
        branches.filter(move |branch| from < branch.incarnation && branch.incarnation <= to)
    }

    /// Adopts the incarnation of a change log that ends at `end`, if this history is older than the change log.
    ///
    /// A topic outlives the data directory that held its history. Without its incarnation, every new change would
    /// sort before the topic's end and be dropped as a duplicate. The point where the incarnation began is unknown
    /// and does not matter, because everything that the slot sends before `end` is dropped anyway.
    pub fn adopt_incarnation(&mut self, end: Lsn) {
        if end.incarnation() > self.incarnation() {
            self.branches = vec![Branch {
                incarnation: end.incarnation(),
                begins: Lsn::ZERO,
                left_at: Lsn::ZERO,
                undone: Some(0),
            }];
        }
    }

    /// Starts a new incarnation at `begins`. The change log followed the previous history up to
    /// `left_at`.
    pub fn branch_off(
        &mut self,
        begins: Lsn,
        left_at: Lsn,
        undone: Option<u64>,
    ) -> Result<(), TooManyBranches> {
        let incarnation = self.incarnation().max(left_at.incarnation()) + 1;
        if incarnation > INCARNATION_MAX {
            return Err(TooManyBranches);
        }
        // Branches from `begins` on are lost entirely.
        self.branches.retain(|branch| branch.begins < begins);
        self.branches.push(Branch {
            incarnation,
            begins,
            left_at,
            undone,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests;
