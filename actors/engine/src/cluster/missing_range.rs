//! Missing ranges: parts of a source's changes that one node's change log lacks and another node
//! may hold.
//!
//! When a source moves, the new owner's change log starts at the slot's position. Consumers may
//! still need earlier changes, after a forced slot advance or a backward seek. Those changes are on
//! an earlier owner's disk. The new change log has a gap entry there, which the cluster state
//! records as a missing range. A reader that reaches it continues on a node that holds the changes.
//! It receives a gap only if no node has them.
//!
//! # Invariants
//!
//! - The cluster state does not record which node holds which changes: the nodes are queried. A
//!   node that is down may have the changes. A removed node does not.

use super::{
    protocol::PROTOCOL_MISSING_RANGES,
    rejection::Rejection,
    source_state::{Gap, MissingRange, SourceState},
    state::{CommandResponse, State, changed},
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    log::backend::LogBackend,
    lsn::Lsn,
};

/// Maximum missing ranges per source, at about 40 bytes each. The oldest are dropped and then
/// become gaps. One is created each time the source moves while a consumer is behind a forced slot
/// advance.
pub const MISSING_RANGES_MAX: usize = 100;

impl SourceState {
    fn add_missing_range(&mut self, missing_range: MissingRange) -> bool {
        let missing_ranges = self.missing_ranges.get_or_insert_default();
        let is_it = |known: &MissingRange| {
            known.node == missing_range.node && known.until == missing_range.until
        };
        if missing_ranges.iter().any(is_it) {
            return false;
        }
        missing_ranges.push(missing_range);
        if missing_ranges.len() > MISSING_RANGES_MAX {
            missing_ranges.remove(0);
        }
        true
    }
}

impl State {
    /// Returns the first missing range that ends after `after` and at or before `last`. Searches
    /// the change log of `node`, or of all nodes if `None`.
    #[must_use]
    pub fn first_missing_range(
        &self,
        source: &str,
        node: Option<u64>,
        after: Checkpoint,
        last: Checkpoint,
    ) -> Option<&MissingRange> {
        let missing_ranges = self.sources.get(source)?.missing_ranges.as_ref()?;
        let is_between = |missing_range: &&MissingRange| {
            after < missing_range.until && missing_range.until <= last
        };
        let of_node = missing_ranges
            .iter()
            .filter(|missing_range| node.is_none_or(|node| node == missing_range.node));
        of_node
            .filter(is_between)
            .min_by_key(|missing_range| missing_range.until)
    }

    /// Returns whether the change log of the source's owner lacks changes after `position`.
    #[must_use]
    pub fn needs_earlier_owner(&self, source: &str, position: Checkpoint) -> bool {
        let owner = self.owner(source).and_then(|owner| self.nodes.get(owner));
        let last = Checkpoint::new(Lsn(u64::MAX), u32::MAX);
        owner.is_some_and(|owner| {
            let range = self.first_missing_range(source, Some(owner.id), position, last);
            range.is_some()
        })
    }

    /// Returns whether changes after `position` may be stored only on the disks of nodes, because the slot has passed them.
    #[must_use]
    pub fn needs_node_disks(&self, source: &str, position: Checkpoint) -> bool {
        let is_passed = self.sources.get(source).is_some_and(|it| {
            let advanced_to = it.forced_advance.as_ref().map_or(Lsn::ZERO, |it| it.to);
            it.log == LogBackend::Embedded && position.lsn < advanced_to
        });
        is_passed || self.needs_earlier_owner(source, position)
    }

    /// Returns the highest LSN up to which any node is known to have captured the source.
    #[must_use]
    pub fn captured_to(&self, source: &str) -> Lsn {
        let Some(source) = self.sources.get(source) else {
            return Lsn::ZERO;
        };
        let attested = source.attested.map(|origin| origin.resume_lsn);
        let forced_advance = source.forced_advance.as_ref().map(|it| it.to);
        let gaps = source.gaps.iter().map(|gap| gap.from).max();
        let reached = self.reached.get(&source.stream).map(|it| it.lsn);
        let missing_ranges = source.missing_ranges.iter().flatten();
        let missing_ranges = missing_ranges.map(MissingRange::end).max();
        let known = [attested, forced_advance, gaps, reached, missing_ranges];
        known.into_iter().flatten().max().unwrap_or_default()
    }

    pub(super) fn record_missing_range(
        &mut self,
        name: &str,
        epoch: Epoch,
        until: Checkpoint,
        reason: Option<String>,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, epoch)?;
        self.require_protocol(PROTOCOL_MISSING_RANGES)?;
        let owner = self.owner(name).and_then(|owner| self.nodes.get(owner));
        let node = owner.map_or(0, |owner| owner.id);
        let missing_range = MissingRange {
            node,
            until,
            reason,
        };
        Ok(changed(
            self.source_mut(name)?.add_missing_range(missing_range),
        ))
    }

    /// Records a missing range for each gap that was declared before the protocol supported missing
    /// ranges, because earlier owners may still have the changes. If no node has them, they are
    /// reported as gaps again.
    pub(super) fn migrate_gaps_to_missing_ranges(&mut self) {
        if self.nodes.len() < 2 {
            return;
        }
        let nodes: Vec<u64> = self.nodes.values().map(|node| node.id).collect();
        for source in self.sources.values_mut() {
            for Gap { to, reason, .. } in source.gaps.clone() {
                let Some(to) = to else { continue };
                let until = Checkpoint::new(Lsn(to.0.saturating_sub(1)), u32::MAX);
                for node in &nodes {
                    let missing_range = MissingRange {
                        node: *node,
                        until,
                        reason: Some(reason.clone()),
                    };
                    source.add_missing_range(missing_range);
                }
            }
        }
    }

    /// Removes the missing ranges that all consumers of a source have passed.
    pub(super) fn prune_missing_ranges(&mut self, source: &str, consumed: Option<Checkpoint>) {
        if let Some(source) = self.sources.get_mut(source) {
            source.retain_missing_ranges(|range| Some(range.until) > consumed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{
            Command,
            fixtures::{add_nodes, assign_to, declare_gap, raise, with_sources},
            source_state::ForcedAdvance,
        },
        slot::confirm::Origin,
    };

    const SHOP: &str = "shop";

    fn at(lsn: u64) -> Checkpoint {
        Checkpoint::new(Lsn(lsn), u32::MAX)
    }

    fn note(epoch: u64, until: u64) -> Command {
        Command::RecordMissingRange {
            name: SHOP.to_owned(),
            epoch: Epoch(epoch),
            until: at(until),
            reason: Some("wal_guard".to_owned()),
        }
    }

    /// Returns a cluster of two nodes, with the source assigned to the second.
    fn state(gaps: &[(u64, Option<u64>)], protocol: u32) -> State {
        let mut state = with_sources(&[SHOP]);
        add_nodes(&mut state, &["n1", "n2"]);
        state.apply(assign_to(SHOP, "n2", 0)).unwrap();
        for (from, to) in gaps {
            let gap = declare_gap(SHOP, "slot_dropped", *from, *to);
            state.apply(gap).unwrap();
        }
        raise(&mut state, protocol);
        state
    }

    #[test]
    fn a_missing_range_belongs_to_the_owners_log_and_is_dropped_once_consumed() {
        assert!(matches!(
            state(&[], 3).apply(note(1, 9)),
            Err(Rejection::Protocol { .. })
        ));
        let mut state = state(&[], 4);
        assert!(matches!(
            state.apply(note(3, 9)),
            Err(Rejection::EpochMoved { .. })
        ));
        assert_eq!(state.apply(note(1, 9)), Ok(CommandResponse::Done));
        assert_eq!(state.apply(note(1, 9)), Ok(CommandResponse::Unchanged));
        state.apply(note(1, 5)).unwrap();
        let first = |node, after, last| {
            let missing_range = state.first_missing_range(SHOP, node, at(after), at(last));
            missing_range.map(|missing_range| (missing_range.node, missing_range.until.lsn.0))
        };
        assert_eq!(first(None, 0, 20), Some((2, 5)));
        assert_eq!(first(Some(2), 5, 20), Some((2, 9)), "behind the position");
        assert_eq!(first(Some(1), 0, 20), None);
        assert_eq!(first(None, 0, 4), None);
        let attest = Command::Attest {
            name: SHOP.to_owned(),
            epoch: Epoch(1),
            origin: Origin {
                previous: Some(at(9)),
                resume_lsn: Lsn(10),
            },
        };
        state.apply(attest).unwrap();
        assert!(state.sources.values().all(|it| it.missing_ranges.is_none()));
    }

    #[test]
    fn only_a_position_before_the_owners_missing_range_needs_an_earlier_owner() {
        let mut state = state(&[], 4);
        state.apply(note(1, 9)).unwrap();
        assert!(state.needs_earlier_owner(SHOP, at(8)) && state.needs_node_disks(SHOP, at(8)));
        assert!(!state.needs_earlier_owner(SHOP, at(9)) && !state.needs_node_disks(SHOP, at(9)));
        state.apply(assign_to(SHOP, "n1", 1)).unwrap();
        assert!(!state.needs_earlier_owner(SHOP, at(8)));
        state.source_mut(SHOP).unwrap().forced_advance = Some(ForcedAdvance {
            to: Lsn(20),
            reason: "switchover".to_owned(),
        });
        assert!(state.needs_node_disks(SHOP, at(19)) && !state.needs_node_disks(SHOP, at(20)));
    }

    #[test]
    fn gaps_from_older_versions_count_as_missing_ranges_on_every_node() {
        let state = state(&[(3, Some(10)), (20, None)], 4);
        for node in [1, 2] {
            let missing_range = state
                .first_missing_range(SHOP, Some(node), at(0), at(99))
                .unwrap();
            assert_eq!((missing_range.until, missing_range.end()), (at(9), Lsn(10)));
        }
        assert_eq!(state.captured_to(SHOP), Lsn(20));
    }

    #[test]
    fn the_oldest_missing_ranges_and_those_of_a_removed_node_are_dropped() {
        let mut state = state(&[], 4);
        for until in 1..=MISSING_RANGES_MAX as u64 + 1 {
            state.apply(note(1, until)).unwrap();
        }
        let first = state
            .first_missing_range(SHOP, None, at(0), at(u64::MAX))
            .unwrap();
        assert_eq!(first.until, at(2));
        let name = "n2".to_owned();
        state.apply(Command::RemoveNode { name }).unwrap();
        assert!(state.sources.values().all(|it| it.missing_ranges.is_none()));
    }
}
