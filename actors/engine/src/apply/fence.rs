//! Interprets the write fences (read-only settings) of an upgrade's two databases.

use super::upgrade::listed;

/// The result of inspecting one database of an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FenceState {
    /// Whether the database has the source's slot.
    pub has_slot: bool,
    /// Whether the database has the fence of a switchover, or the same setting from an operator.
    pub is_read_only: bool,
    /// The subscriptions and role settings whose writes the fence does not stop.
    pub bypasses: Vec<String>,
}

/// Returns whether a database is the source. Only the source both has the slot and accepts writes,
/// because a switchover lifts the write fence only after it has decided which database is the source.
#[must_use]
pub const fn is_source(has_slot: bool, is_read_only: bool) -> bool {
    has_slot && !is_read_only
}

/// The reason why a database that must be read-only can be written to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Breach {
    Removed,
    /// Lists the writers that ignore the fence.
    Bypassed(String),
    /// The database has become the source, so it must not be fenced again.
    IsSource,
}

impl FenceState {
    const fn is_source(&self) -> bool {
        is_source(self.has_slot, self.is_read_only)
    }

    #[must_use]
    pub fn breach(&self) -> Option<Breach> {
        if self.is_source() {
            Some(Breach::IsSource)
        } else if !self.is_read_only {
            Some(Breach::Removed)
        } else {
            (!self.bypasses.is_empty()).then(|| Breach::Bypassed(listed(&self.bypasses)))
        }
    }
}

/// Whether the cluster state names the right database as the source. A data directory that was replaced with an older copy
/// lacks the later switchovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Nothing contradicts the cluster state.
    Current,
    /// The other database is the source.
    Reversed,
    /// The named source is read-only, and the other database could not be inspected.
    Doubtful,
}

impl Direction {
    /// `named` is the source according to the cluster state. `None` stands for a database that could not be inspected.
    #[must_use]
    pub fn of(named: Option<&FenceState>, other: Option<&FenceState>) -> Self {
        match (named, other) {
            (Some(named), _) if named.is_source() => Self::Current,
            (_, Some(other)) if other.is_source() => Self::Reversed,
            (Some(named), None) if named.is_read_only => Self::Doubtful,
            _ => Self::Current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(text: &str) -> Option<FenceState> {
        (text != "down").then(|| FenceState {
            has_slot: text.contains("slot"),
            is_read_only: text.contains("fenced"),
            bypasses: Vec::from_iter(text.contains("bypassed").then(|| "role app".to_owned())),
        })
    }

    #[test]
    fn a_database_with_the_slot_is_not_advised_to_be_fenced() {
        for (found, breach) in [
            ("fenced", None),
            ("fenced slot", None),
            ("open", Some(Breach::Removed)),
            ("open bypassed", Some(Breach::Removed)),
            ("open slot", Some(Breach::IsSource)),
            (
                "fenced bypassed",
                Some(Breach::Bypassed("role app".to_owned())),
            ),
        ] {
            assert_eq!(state(found).unwrap().breach(), breach, "{found}");
        }
    }

    #[test]
    fn a_failed_inspection_hides_no_switchover_and_blocks_nothing_else() {
        for (named, other, direction) in [
            ("open slot", "fenced", Direction::Current),
            ("open slot", "open slot", Direction::Current),
            ("open slot", "down", Direction::Current),
            ("open", "down", Direction::Current),
            ("down", "down", Direction::Current),
            ("fenced slot", "fenced", Direction::Current),
            ("fenced", "open slot", Direction::Reversed),
            ("down", "open slot", Direction::Reversed),
            ("fenced", "down", Direction::Doubtful),
            ("fenced slot", "down", Direction::Doubtful),
        ] {
            let found = Direction::of(state(named).as_ref(), state(other).as_ref());
            assert_eq!(found, direction, "{named}, {other}");
        }
    }
}
