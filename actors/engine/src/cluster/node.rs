//! Cluster state commands for node membership, source assignment and the protocol version.

use std::collections::BTreeSet;

use super::{
    protocol::PROTOCOL_MISSING_RANGES,
    rejection::{NODES_MAX, Rejection},
    source::check_name,
    state::{CommandResponse, Node, State, changed},
};
use crate::{checkpoint::Epoch, slot::confirm::Origin};

/// Added to every epoch when a cluster is recovered from one survivor. This exceeds the number of
/// reassignments that the lost nodes could commit before anyone notices that the survivor is cut
/// off, so all their epochs become stale.
pub const RECOVERY_EPOCHS: u64 = 1_000;

impl State {
    pub(super) fn add_node(&mut self, node: Node) -> Result<CommandResponse, Rejection> {
        check_name("node", &node.name)?;
        if let Some(known) = self.nodes.get_mut(&node.name) {
            if known.id != node.id {
                return Err(Rejection::NodeExists { name: node.name });
            }
            let is_new = known.address != node.address;
            known.address = node.address;
            return Ok(changed(is_new));
        }
        if self.nodes.len() >= NODES_MAX {
            return Err(Rejection::TooManyNodes);
        }
        // Require the next ID in sequence. A proposer with stale state could otherwise give two
        // nodes the same ID, and so the same vote.
        let next = self.last_node + 1;
        // A node that has always been alone is renamed by removing it and adding it again with the
        // same ID.
        let is_renamed = self.nodes.is_empty() && node.id == self.last_node;
        if node.id != next && !is_renamed {
            let Node { name, id, .. } = node;
            return Err(Rejection::NodeNumber { name, id, next });
        }
        self.last_node = node.id;
        self.nodes.insert(node.name.clone(), node);
        Ok(CommandResponse::Done)
    }

    /// Removes a node. Its sources have no owner until they are reassigned.
    pub(super) fn remove_node(&mut self, name: &str) -> CommandResponse {
        for source in self.sources.values_mut() {
            source.owner.take_if(|owner| owner == name);
        }
        self.subscription_owners.retain(|_, owner| owner != name);
        let removed = self.nodes.remove(name);
        if let Some(node) = &removed {
            for source in self.sources.values_mut() {
                source.retain_missing_ranges(|range| range.node != node.id);
            }
        }
        changed(removed.is_some())
    }

    /// Removes all nodes except `survivor`, as a last resort after permanent quorum loss. Every
    /// source gets an epoch that no other node can have used.
    pub fn recover(&mut self, survivor: u64) {
        let others = self.nodes.values().filter(|node| node.id != survivor);
        let names: Vec<String> = others.map(|node| node.name.clone()).collect();
        for name in names {
            self.remove_node(&name);
        }
        for epoch in self.epochs.values_mut() {
            epoch.0 += RECOVERY_EPOCHS;
        }
        for (name, source) in &mut self.sources {
            source.definition.epoch.0 += RECOVERY_EPOCHS;
            self.epochs.insert(name.clone(), source.epoch);
        }
    }

    /// Assigns a source to `node` in a new epoch, provided that the current epoch is still `after`.
    pub(super) fn assign(
        &mut self,
        name: &str,
        node: String,
        after: Epoch,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, after)?;
        let epoch = self.next_epoch(name)?;
        self.source_mut(name)?.owner = Some(node);
        Ok(CommandResponse::Assigned(epoch))
    }

    pub(super) fn raise_protocol(
        &mut self,
        to: u32,
        nodes: &BTreeSet<u64>,
    ) -> Result<CommandResponse, Rejection> {
        let active = self.protocol();
        if to <= active {
            return Ok(CommandResponse::Unchanged);
        }
        // A node that joined after the proposer's check may not support the new version.
        let all_were_checked = self.nodes.values().all(|node| nodes.contains(&node.id));
        if to != active + 1 || !all_were_checked {
            return Err(Rejection::Protocol { wanted: to, active });
        }
        self.raised_protocol = to;
        if to == PROTOCOL_MISSING_RANGES {
            self.migrate_gaps_to_missing_ranges();
        }
        Ok(changed(true))
    }

    /// Records the consumed position that a source's agent attests.
    pub(super) fn attest(
        &mut self,
        name: &str,
        epoch: Epoch,
        origin: Origin,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, epoch)?;
        let before = self.source_mut(name)?.attested.replace(origin);
        self.prune_missing_ranges(name, origin.previous);
        Ok(changed(before != Some(origin)))
    }
}
