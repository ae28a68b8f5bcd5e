//! The history of a source's server, and what it means for the positions of the source's log.
//!
//! A server that is promoted, restored or replaced goes on at a position of its own, which may lie below
//! what the log holds already: the same bytes are written a second time. So a position of the log is more
//! than the server's LSN: above it stands the *incarnation* of the source, which grows by one whenever a
//! history begins that lacks something of the one before ([`Lsn::incarnation`]). Positions then only grow,
//! whatever servers do, and everything that orders by them stays right: cursors, splices, old clients.
//!
//! Where two histories share their beginning, so do their positions: the same transaction has the same
//! checkpoint, whichever server and whichever node it is read from.
//!
//! # Invariants
//!
//! - The position of a later LSN of one history is later.
//! - A new branch makes positions that are greater than any that was ever given.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// Incarnations that a source can have: what stands above the server's LSN has twelve bits.
pub const INCARNATION_MAX: u16 = 0xFFF;

/// Which history a server has, as it says itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Made with the data directory, and kept by every copy of it.
    pub system_identifier: u64,
    /// The timeline that it writes now.
    pub timeline: u32,
    /// The timelines before it, oldest first, each with its end.
    pub switches: Vec<Switch>,
}

/// The end of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    /// The timeline that ended.
    pub timeline: u32,
    /// Where the next one begins.
    pub end: Lsn,
}

/// How much of their history two servers have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shared {
    /// Another system: nothing.
    Nothing,
    /// Everything that both have written.
    All,
    /// What lies before this LSN.
    UpTo(Lsn),
}

/// A stretch of WAL with an incarnation of its own: it reaches to the next branch, or to the server's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    /// Its incarnation.
    pub incarnation: u16,
    /// The server's LSN from which on the history is another one.
    pub begins: Lsn,
    /// The position up to which the log had followed the history that was left.
    pub left_at: Lsn,
    /// How many transactions of the log were undone with it; `None` when nobody could count them.
    pub undone: Option<u64>,
}

impl Branch {
    /// Returns the first position on it.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.begins.in_incarnation(self.incarnation)
    }

    /// Returns the position up to which the log holds what this history has too.
    #[must_use]
    pub fn shared_until(&self) -> Lsn {
        let left = self.left_at.on_server().min(self.begins);
        left.in_incarnation(self.left_at.incarnation())
    }
}

/// Says what was undone, for people.
impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.shared_until();
        match self.undone {
            Some(count) => write!(
                f,
                "the server has lost {count} transaction(s) from {from} on that were delivered"
            ),
            None => write!(
                f,
                "the server has lost what was committed from {from} on, some of which was delivered"
            ),
        }
    }
}

/// The history that a source is read from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The server, as it was when it was last compared.
    pub server: Server,
    /// The branches that lead to it, by LSN and by incarnation. None where nothing was ever undone.
    pub branches: Vec<Branch>,
}

/// No incarnation is left for another branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the source had {INCARNATION_MAX} histories; remove it and add it again")]
pub struct TooManyBranches;

/// What a server means for a log that has followed another one, or the same, so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// All that the log holds.
    AsBefore,
    /// The server has lost what comes from this LSN on.
    Diverged(Lsn),
    /// The server writes an older timeline than the one that was read: a former primary that is still
    /// there, or one that was restored from before a promotion. Both share what lies before this LSN.
    Older(Lsn),
    /// Another system.
    Foreign,
}

impl Server {
    /// Reads the file that says where the timelines before `timeline` have ended: a line for each, with
    /// its number, its end and a reason.
    #[must_use]
    pub fn read_switches(file: &str) -> Option<Vec<Switch>> {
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

    /// Returns what this server and another one have in common.
    #[must_use]
    pub fn shared_with(&self, other: &Self) -> Shared {
        if self.system_identifier != other.system_identifier {
            return Shared::Nothing;
        }
        let mut common = Lsn::ZERO;
        let (mut ours, mut theirs) = (self.stretches(), other.stretches());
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

    /// Every timeline with its end; the last has none.
    fn stretches(&self) -> impl Iterator<Item = (u32, Option<Lsn>)> {
        let ended = self.switches.iter();
        let ended = ended.map(|switch| (switch.timeline, Some(switch.end)));
        ended.chain([(self.timeline, None)])
    }
}

impl History {
    /// Returns the incarnation that is written now.
    #[must_use]
    pub fn incarnation(&self) -> u16 {
        self.branches.last().map_or(0, |branch| branch.incarnation)
    }

    /// Returns the position of an LSN of the server.
    #[must_use]
    pub fn position(&self, on_server: Lsn) -> Lsn {
        let branch = self.branches.iter().rev();
        let branch = branch.clone().find(|branch| branch.begins <= on_server);
        on_server.in_incarnation(branch.map_or(0, |branch| branch.incarnation))
    }

    /// Returns the position of the end of something, which belongs to what ends there and not to what
    /// begins there.
    #[must_use]
    pub fn position_of_end(&self, on_server: Lsn) -> Lsn {
        let last = Lsn(on_server.0.saturating_sub(1));
        let incarnation = self.position(last).incarnation();
        on_server.in_incarnation(incarnation)
    }

    /// Returns the LSN of the server up to which everything lies before a position. What was undone lies
    /// behind the place where its history was left.
    #[must_use]
    pub fn lsn(&self, position: Lsn) -> Lsn {
        let later = self.branches.iter();
        let mut later = later.filter(|branch| position.incarnation() < branch.incarnation);
        let left = later.next().map(|branch| branch.begins);
        let lsn = position.on_server();
        left.map_or(lsn, |left| lsn.min(left))
    }

    /// Compares a server with the one that the log has followed up to `reached`, the greatest position that
    /// anybody may have. Where others may have got more than is known here, `is_all_known` is false: a
    /// timeline that ended is left then, whether or not something was undone with it.
    #[must_use]
    pub fn compare(&self, found: &Server, reached: Lsn, is_all_known: bool) -> Found {
        match self.server.shared_with(found) {
            Shared::Nothing => Found::Foreign,
            Shared::All => Found::AsBefore,
            Shared::UpTo(end) if found.timeline < self.server.timeline => Found::Older(end),
            Shared::UpTo(end) if is_all_known && self.lsn(reached) <= end => Found::AsBefore,
            Shared::UpTo(end) => Found::Diverged(end),
        }
    }

    /// Returns the branches that a log enters on its way from one position to another.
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

    /// Begins a new incarnation at an LSN: the log has followed another history up to `left_at`.
    ///
    /// # Errors
    ///
    /// [`TooManyBranches`].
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
        // What began later is undone as a whole.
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
