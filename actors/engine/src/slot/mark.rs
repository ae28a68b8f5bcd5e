//! Determines which installation owns a replication slot.
//!
//! PostgreSQL records no owner for a slot, and two clients that read one slot both lose changes.
//! The installation that captures a source therefore stores an ownership mark as the comment on the
//! publication that it created. It cannot mark a publication that belongs to another user. In that
//! case the server's decoding statistics show whether the slot was ever read. This module does no
//! I/O.

use std::fmt;

use crate::slot::fence::ClusterId;

const PREFIX: &str = "pgcapture ";

/// The text between the installation ID and the slot name, for a slot in use and for a released
/// slot.
const READS: &str = " reads slot ";
const LEFT: &str = " has left slot ";

/// The ownership mark stored in a publication's comment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMark {
    /// The ID of the cluster or single node.
    pub installation: ClusterId,
    pub slot: String,
    /// Whether the installation has released the slot, so that any client may take it.
    pub is_released: bool,
}

/// Evidence about the past use of a slot that already exists when a source is added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotHistory {
    /// The publication's comment.
    pub comment: Option<String>,
    /// Whether changes were read from the slot since the server's statistics were last reset.
    pub was_read: bool,
    /// Whether this installation has captured a source with this name before.
    pub is_known_here: bool,
}

/// The owner of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotOwner {
    /// This installation used the slot before.
    Ours,
    /// The slot has no owner. It was created for this installation, or was released.
    Free,
    /// Another installation owns the slot.
    Another(ClusterId),
    /// An unidentified client has read the slot.
    Unknown,
}

impl SlotMark {
    /// Parses a comment. Returns `None` if it is not an ownership mark.
    #[must_use]
    pub fn parse(comment: &str) -> Option<Self> {
        let rest = comment.strip_prefix(PREFIX)?;
        let (installation, slot, is_released) = match rest.split_once(READS) {
            Some((installation, slot)) => (installation, slot, false),
            None => rest
                .split_once(LEFT)
                .map(|(installation, slot)| (installation, slot, true))?,
        };
        let is_id =
            installation.len() == 8 && installation.bytes().all(|it| it.is_ascii_hexdigit());
        let id = u32::from_str_radix(installation, 16).ok();
        Some(Self {
            installation: ClusterId(id.filter(|_| is_id)?),
            slot: slot.to_owned(),
            is_released,
        })
    }

    /// Returns the slot's owner if the comment assigns the slot to another installation.
    #[must_use]
    pub fn other_owner(comment: Option<&str>, us: ClusterId, slot: &str) -> Option<ClusterId> {
        let mark = Self::parse(comment?)?;
        let is_other = mark.slot == slot && mark.installation != us && !mark.is_released;
        is_other.then_some(mark.installation)
    }
}

impl fmt::Display for SlotMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.is_released { LEFT } else { READS };
        write!(f, "{PREFIX}{}{verb}{}", self.installation, self.slot)
    }
}

impl SlotHistory {
    /// Determines the slot's owner.
    #[must_use]
    pub fn owner(&self, us: ClusterId, slot: &str) -> SlotOwner {
        let mark = self.comment.as_deref().and_then(SlotMark::parse);
        match mark.filter(|mark| mark.slot == slot) {
            Some(mark) if mark.installation == us => SlotOwner::Ours,
            Some(mark) if mark.is_released => SlotOwner::Free,
            Some(mark) => SlotOwner::Another(mark.installation),
            None if !self.was_read => SlotOwner::Free,
            None if self.is_known_here => SlotOwner::Ours,
            None => SlotOwner::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: ClusterId = ClusterId(0xabcd);
    const THEM: ClusterId = ClusterId(7);

    fn mark(installation: ClusterId, is_released: bool) -> Option<String> {
        let slot = "shop_pgcapture".to_owned();
        let mark = SlotMark {
            installation,
            slot,
            is_released,
        };
        assert_eq!(SlotMark::parse(&mark.to_string()), Some(mark.clone()));
        Some(mark.to_string())
    }

    #[test]
    fn a_slot_is_claimed_automatically_only_if_no_other_client_has_read_it() {
        let judge = |comment: Option<String>, was_read, is_known_here| {
            let past = SlotHistory {
                comment,
                was_read,
                is_known_here,
            };
            past.owner(US, "shop_pgcapture")
        };
        for (comment, was_read, is_known_here, wanted) in [
            // Created for this installation by the administrator.
            (None, false, false, SlotOwner::Free),
            (
                Some("shop's changes".to_owned()),
                false,
                false,
                SlotOwner::Free,
            ),
            // Owned by this installation before `source rm --keep-slot`.
            (mark(US, true), true, true, SlotOwner::Ours),
            (mark(US, false), true, false, SlotOwner::Ours),
            (None, true, true, SlotOwner::Ours),
            // Released by another installation.
            (mark(THEM, true), true, false, SlotOwner::Free),
            // Owned by another client, even if that client has read nothing yet or this
            // installation once had a source with the same name.
            (mark(THEM, false), false, false, SlotOwner::Another(THEM)),
            (mark(THEM, false), true, true, SlotOwner::Another(THEM)),
            (None, true, false, SlotOwner::Unknown),
        ] {
            let found = judge(comment.clone(), was_read, is_known_here);
            assert_eq!(found, wanted, "{comment:?} {was_read} {is_known_here}");
        }
    }

    #[test]
    fn an_ownership_mark_applies_only_to_its_own_slot() {
        let theirs = mark(THEM, false);
        let other = |slot| SlotMark::other_owner(theirs.as_deref(), US, slot);
        assert_eq!(other("shop_pgcapture"), Some(THEM));
        assert_eq!(other("second"), None);
        assert_eq!(
            SlotMark::other_owner(mark(US, false).as_deref(), US, "shop_pgcapture"),
            None
        );
        for text in [
            "",
            "pgcapture",
            "pgcapture x reads slot y",
            "pgcapture +0000007 reads slot y",
        ] {
            assert_eq!(SlotMark::parse(text), None, "{text}");
        }
    }
}
