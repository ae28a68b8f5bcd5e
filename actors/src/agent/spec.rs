//! The configuration of an agent: its source, epoch, lease and limits.
//!
//! The lease and the consumers' low watermark change while the agent runs. Both come from the
//! cluster state, and the agent only watches them.

use std::{path::PathBuf, time::Duration};

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    slot::{
        confirm::STANDSTILL_MAX, fence::ClusterId, reader_choice::ReaderMode, wal_guard::WalGuard,
    },
};
use tokio::sync::watch;

use crate::memory::MemoryBudget;

/// The configuration of one source's agent.
#[derive(Clone, Debug)]
pub struct AgentSpec {
    /// The source name, used as a label in metrics and logs.
    pub source: String,
    /// Name of this node, for `application_name`.
    pub node: String,
    /// The epoch under which the change log is written.
    pub epoch: Epoch,
    pub slot: String,
    pub publication: String,
    /// Whether to request values in binary format. Types without a binary format are still sent as
    /// text.
    pub is_binary: bool,
    /// Whether to continue after a declared gap instead of halting. A lost slot is then recreated.
    pub accepts_gap: bool,
    /// Distinguishes this cluster's agents from other clusters' agents on the same PostgreSQL
    /// server.
    pub cluster: ClusterId,
    /// What survives the loss of this node.
    pub durability: Durability,
    /// The consumers' low watermark: the lowest committed position of all subscriptions, from the
    /// cluster state. A subscription without a committed position is ignored.
    ///
    /// `None` must mean that there is no subscription, never that the value is not known yet,
    /// because the slot then advances with the change log alone. The value is a checkpoint rather
    /// than an LSN, so that it can be compared with the change log's last entry.
    pub low_watermark: watch::Receiver<Option<Checkpoint>>,
    /// The node's lease on the epoch.
    pub lease: Lease,
    /// The limit on the slot's retained WAL. `None` disables the check.
    pub wal_guard: Option<WalGuard>,
    pub limits: AgentLimits,
}

#[cfg(test)]
impl AgentSpec {
    /// Returns a single-node spec with slot `s` and publication `p`.
    pub(crate) fn example() -> Self {
        Self {
            source: "test".to_owned(),
            node: "n1".to_owned(),
            epoch: Epoch(1),
            slot: "s".to_owned(),
            publication: "p".to_owned(),
            is_binary: true,
            accepts_gap: false,
            cluster: ClusterId::default(),
            durability: Durability::Log,
            low_watermark: watch::channel(None).1,
            lease: Lease::permanent(),
            wal_guard: None,
            limits: AgentLimits::default(),
        }
    }
}

/// The limits of one agent.
#[derive(Clone, Debug)]
pub struct AgentLimits {
    /// A row larger than this halts the source with a clear error.
    pub row_bytes_max: usize,
    /// The node's memory, of which the source gets a share.
    pub memory: MemoryBudget,
    /// Backlog in bytes of WAL above which the slot is read with COPY.
    pub catch_up_above: u64,
    /// Backlog below which streaming from the walsender resumes.
    pub follow_below: u64,
    /// Bytes of WAL per COPY call. This bounds the temporary space on the source.
    pub catch_up_chunk: u64,
    /// Chooses between the slot and the WAL reader.
    pub reader: ReaderMode,
    /// Backlog above which [`ReaderMode::Auto`] switches to the WAL reader.
    pub read_log_above: u64,
    /// Whether the WAL reader streams from a standby of the source.
    pub reads_log_from_standby: bool,
    /// Maximum bytes of open transactions that the WAL reader keeps in memory.
    pub reorder_bytes_max: usize,
    /// Where the WAL reader spills larger transactions. Without it, their WAL is read twice.
    pub spill_directory: Option<PathBuf>,
    /// Whether the WAL reader may replace the slot instead of advancing it.
    pub replaces_slot: bool,
    /// Whether the slot may be read with short COPY calls while the walsender cannot keep up.
    pub polls_slot: bool,
    /// The interval at which a sample of the WAL reader's output is compared with pgoutput.
    pub verify_reader: Option<Duration>,
    /// The interval at which the slot, the publication and the retained WAL are checked. The
    /// default detects a dropped publication within five seconds.
    pub probe_interval: Duration,
    /// See [`STANDSTILL_MAX`].
    pub standstill_max: Duration,
}

/// A pgoutput message holds at most two rows: the old one and the new one.
const MESSAGE_ROWS_MAX: usize = 2;

/// Allowance for the names and length fields in a message, independent of the row size.
const MESSAGE_OVERHEAD_BYTES: usize = 1 << 20;

impl AgentLimits {
    /// Returns the maximum size of a message from PostgreSQL. It exceeds the decoder's row limit,
    /// so that the decoder's error, which names the table, occurs first.
    #[must_use]
    pub const fn message_bytes_max(&self) -> usize {
        self.row_bytes_max
            .saturating_mul(MESSAGE_ROWS_MAX)
            .saturating_add(MESSAGE_OVERHEAD_BYTES)
    }
}

impl Default for AgentLimits {
    fn default() -> Self {
        Self {
            row_bytes_max: 64 << 20,
            memory: MemoryBudget::default(),
            catch_up_above: 256 << 20,
            follow_below: 32 << 20,
            catch_up_chunk: 128 << 20,
            reader: ReaderMode::Auto,
            read_log_above: 32 << 20,
            reads_log_from_standby: false,
            reorder_bytes_max: 16 << 20,
            spill_directory: None,
            replaces_slot: true,
            polls_slot: true,
            verify_reader: None,
            probe_interval: Duration::from_secs(3),
            standstill_max: STANDSTILL_MAX,
        }
    }
}

/// Which copy of the changes survives the loss of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// The change log. PostgreSQL may discard WAL once the change log holds it durably. This
    /// applies to a log that exists only on this node's disk, or one that has its own replication.
    #[default]
    Log,
    /// The slot. This node's change log is only a cache, and PostgreSQL may discard only the WAL
    /// that every subscription has consumed. See [`pgcapture_engine::slot::confirm`].
    Slot,
}

/// A node's lease on an epoch.
#[derive(Clone, Debug, Default)]
pub struct Lease(Option<watch::Receiver<bool>>);

impl Lease {
    /// Returns a lease that is always held, for a single node that no other node can replace.
    #[must_use]
    pub const fn permanent() -> Self {
        Self(None)
    }

    /// Returns a lease that can be lost and regained. It is lost permanently when the sender is
    /// dropped.
    #[must_use]
    pub const fn watched(lease: watch::Receiver<bool>) -> Self {
        Self(Some(lease))
    }

    #[must_use]
    pub fn is_held(&self) -> bool {
        let held = |lease: &watch::Receiver<bool>| *lease.borrow() && lease.has_changed().is_ok();
        self.0.as_ref().is_none_or(held)
    }

    /// Waits until the lease is held. Never returns if the lease is permanently lost.
    pub(super) async fn held(&self) {
        let Some(mut lease) = self.0.clone() else {
            return;
        };
        // Loop, because the lease may be lost again before this task runs.
        while !self.is_held() {
            if lease.has_changed().is_err() || lease.wait_for(|held| *held).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the lease is lost.
    pub(super) async fn lost(&self) {
        let Some(lease) = &self.0 else {
            return std::future::pending().await;
        };
        // A dropped sender also means that the lease is lost.
        drop(lease.clone().wait_for(|held| !*held).await);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_lease_is_lost_when_its_sender_is_dropped() {
        let (keeper, lease) = watch::channel(true);
        let lease = Lease::watched(lease);
        assert!(lease.is_held() && lease.lost().now_or_never().is_none());
        keeper.send_replace(false);
        assert!(!lease.is_held() && lease.lost().now_or_never().is_some());
        assert!(lease.held().now_or_never().is_none());
        keeper.send_replace(true);
        assert!(lease.held().now_or_never().is_some());
        drop(keeper);
        assert!(!lease.is_held() && lease.lost().now_or_never().is_some());
        assert!(lease.held().now_or_never().is_none());
        assert!(Lease::permanent().is_held());
        assert!(Lease::permanent().lost().now_or_never().is_none());
    }

    #[tokio::test]
    async fn waiting_for_a_flapping_lease_does_not_hang() {
        let (keeper, lease) = watch::channel(false);
        let lease = Lease::watched(lease);
        let changing = std::thread::spawn(move || {
            for is_held in [true, false].into_iter().cycle().take(1_000_001) {
                keeper.send_replace(is_held);
            }
            keeper
        });
        while !changing.is_finished() {
            let held = tokio::time::timeout(std::time::Duration::from_secs(10), lease.held());
            assert!(held.await.is_ok(), "the lease must eventually be held");
        }
        assert!(changing.join().unwrap().borrow().to_owned());
    }
}
