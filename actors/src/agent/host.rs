//! The interface between an agent and the node that hosts it.
//!
//! The host provides the two things that neither the change log nor PostgreSQL stores: the
//! connection settings, including secrets, and the cluster state that operators see. An agent never
//! caches either across pipeline runs.

use std::fmt::Debug;

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{CutoverPoint, ForcedAdvance, Gap, Reading},
    codes::{self, ErrorCode},
    lsn::Lsn,
    slot::{
        confirm::Origin,
        history::{DeliveryBound, History},
    },
    tables::{coverage::TableSpec, watch::Baseline},
};

use super::probes::Probes;
use crate::postgres::Config;

/// The node that hosts an agent.
#[async_trait]
pub trait AgentHost: Debug + Send + Sync {
    /// Returns the source's connection settings with the current password. The agent calls this for
    /// every pipeline run, so a changed password takes effect automatically.
    ///
    /// # Errors
    ///
    /// After an error, the agent retries later.
    async fn connection(&self) -> Result<Config, HostError>;

    /// Returns the source's standbys by name, each with its current password.
    fn standbys(&self) -> Vec<(String, Result<Config, HostError>)> {
        Vec::new()
    }

    /// Returns the server probes that the agents of this node share. The default is not shared with
    /// any other agent.
    fn probes(&self) -> Probes {
        Probes::default()
    }

    /// Returns the table selection from the current cluster state. `None` means that there is no
    /// selection, and tables are not watched.
    fn capture_spec(&self) -> Option<CaptureSpec> {
        None
    }

    /// Reports a message for operators about newly captured tables.
    fn report_tables(&self, _: String) {}

    /// Returns the publication as an earlier agent last saw it.
    fn baseline(&self) -> Option<Baseline> {
        None
    }

    /// Commits the publication's baseline to the cluster state. Does nothing if it is unchanged or the host cannot store it.
    ///
    /// # Errors
    ///
    /// After an error, the agent continues, and tries again at its next comparison of the tables.
    async fn save_baseline(&self, _: &Baseline) -> Result<(), HostError> {
        Ok(())
    }

    /// Durably records a gap that is an entry of the change log. Recording the same gap again has
    /// no effect, except that it may add the gap's end.
    ///
    /// The agent calls this before it reads anything after the gap, and again after a crash in
    /// between.
    ///
    /// # Errors
    ///
    /// After an error, the agent reads nothing more until the gap is recorded.
    async fn record_gap(&self, gap: Gap) -> Result<(), HostError>;

    /// Returns the last attested position, or `None` if the source has never used
    /// `Durability::Slot`.
    ///
    /// The result must be at least as recent as the agent's epoch, so that it includes every
    /// attestation by an older agent.
    ///
    /// # Errors
    ///
    /// After an error, the agent retries later.
    async fn attested(&self) -> Result<Option<Origin>, HostError> {
        Ok(None)
    }

    /// Commits to the cluster state that all subscriptions have consumed everything before
    /// `origin`. The agent confirms that position to PostgreSQL only after this returns.
    ///
    /// The host must reject an epoch older than the source's. It should also reject an origin whose
    /// last entry some committed position has not reached, because a subscription may have been
    /// created that the agent has not seen yet. A host without durable state always rejects the
    /// call, and so cannot support `Durability::Slot`.
    ///
    /// # Errors
    ///
    /// After an error, the slot is not advanced.
    async fn attest(&self, epoch: Epoch, origin: Origin) -> Result<(), HostError> {
        Err(HostError {
            error_code: &codes::source::NOT_ATTESTED,
            text: format!(
                "this host cannot store the attestation of epoch {epoch} ({})",
                origin.resume_lsn
            ),
        })
    }

    /// Returns the committed reasons for which consumers may be behind the slot, and any gap that
    /// awaits a decision. The result must be as recent as that of [`Self::attested`].
    ///
    /// # Errors
    ///
    /// After an error, the agent retries later.
    async fn slot_context(&self) -> Result<SlotContext, HostError> {
        Ok(SlotContext::default())
    }

    /// Returns the OID of the publication that the source was last captured with. The result must
    /// be at least as recent as the agent's epoch. If it is `None`, the agent adopts the
    /// publication that it finds.
    ///
    /// # Errors
    ///
    /// After an error, the agent retries later.
    async fn publication(&self) -> Result<Option<u32>, HostError> {
        Ok(None)
    }

    /// Returns whether pgcapture created the publication for this source, so that the agent may
    /// write its ownership mark there.
    fn owns_publication(&self) -> bool {
        false
    }

    /// Commits the OID of the source's publication to the cluster state. The host must reject an
    /// epoch older than the source's.
    ///
    /// Returns `true` once the OID is durable. Returns `false` if the host cannot store it, or
    /// cannot yet. The agent then retries periodically.
    ///
    /// # Errors
    ///
    /// After an error, the agent reads nothing new until the OID is stored.
    async fn save_publication(&self, _: Epoch, _: u32) -> Result<bool, HostError> {
        Ok(false)
    }

    /// Returns the server history that the source was read from, or `None` if none is recorded yet.
    /// The result must be at least as recent as the agent's epoch.
    ///
    /// # Errors
    ///
    /// After an error, the agent retries later.
    async fn history(&self) -> Result<Option<History>, HostError> {
        Ok(None)
    }

    /// Commits the server history that the source is read from. The host must reject an epoch older
    /// than the source's.
    ///
    /// Returns `true` once the history is durable. Returns `false` if the host cannot store it, or
    /// cannot yet.
    ///
    /// # Errors
    ///
    /// After an error, the agent reads nothing new until the history is stored.
    async fn save_history(&self, _: Epoch, _: &History) -> Result<bool, HostError> {
        Ok(false)
    }

    /// Returns the position up to which other nodes may have delivered the source's changes.
    ///
    /// If this node has no change log (`has_log` is false), the bound covers this node too. The result must be at least
    /// as recent as the agent's epoch.
    fn delivery_bound(&self, _has_log: bool) -> DeliveryBound {
        DeliveryBound::default()
    }

    /// Records in the cluster state that this node is reading the slot, or has stopped. Does nothing if that is already
    /// recorded or the host cannot store it.
    ///
    /// # Errors
    ///
    /// After an error, the agent continues. It tries again while it reads.
    async fn record_reading(&self, _: Reading) -> Result<(), HostError> {
        Ok(())
    }

    /// Commits a missing range: other nodes may hold the changes that the gap entry at `until`
    /// replaces in this node's change log. The host must reject an epoch older than the source's.
    ///
    /// `reason` is the gap's reason, or `None` for a range that a consumer rewound to. Returns
    /// `true` once the range is durable. Returns `false` if the host cannot store it, in which case
    /// every consumer gets the gap.
    ///
    /// # Errors
    ///
    /// After an error, the gap entry is not written until the range is stored.
    async fn record_missing_range(
        &self,
        _: Epoch,
        _until: Checkpoint,
        _reason: Option<String>,
    ) -> Result<bool, HostError> {
        Ok(false)
    }

    /// Returns whether every node that may run the source can finish an interrupted slot replacement.
    fn supports_slot_replacement(&self) -> bool {
        true
    }

    /// Commits a forced advance of the slot, regardless of what consumers still need. The agent
    /// confirms the position to PostgreSQL only after this returns.
    ///
    /// The host must reject an epoch older than the source's. A host without durable state always
    /// rejects the call.
    ///
    /// # Errors
    ///
    /// After an error, the slot is not advanced.
    async fn force_advance(
        &self,
        epoch: Epoch,
        forced_advance: ForcedAdvance,
    ) -> Result<(), HostError> {
        let to = forced_advance.to;
        Err(HostError {
            error_code: &codes::source::NOT_ATTESTED,
            text: format!(
                "this host cannot record the forced slot advance of epoch {epoch} ({to})"
            ),
        })
    }
}

/// The capture settings of a source that control table watching.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaptureSpec {
    /// The configured table selection.
    pub selection: TableSpec,
    /// Whether pgcapture created the publication and so may add tables to it.
    pub owns_publication: bool,
    /// Whether the source has logical replicas.
    pub has_replicas: bool,
    /// Whether the source was added with `--ddl require`.
    pub is_ddl_required: bool,
    /// The stream on which a dump can be requested.
    pub stream: String,
}

/// The cluster state that explains why consumers or the change log may be behind the slot, and any
/// gap that awaits a decision. See [`pgcapture_engine::slot::confirm::SlotPositions`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotContext {
    /// The checkpoint that all consumers had reached before one of them rewound or a new one
    /// started earlier.
    pub reached: Option<Checkpoint>,
    /// The latest forced advance of the slot.
    pub forced_advance: Option<ForcedAdvance>,
    /// A gap that an owner has declared and that has not been accepted.
    pub open_gap: Option<Gap>,
    /// The position up to which any node is known to have captured the source.
    pub captured_to: Lsn,
    /// Whether [`AgentHost::record_missing_range`] can store missing ranges.
    pub stores_missing_ranges: bool,
    /// The point at which the source last switched over to another database.
    pub cutover_point: Option<CutoverPoint>,
}

/// A request from an agent to its host failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct HostError {
    pub error_code: &'static ErrorCode,
    /// The error message. It never contains a secret.
    pub text: String,
}

/// Host for a standalone agent. The connection settings are fixed, and gaps are recorded only in
/// the change log.
#[async_trait]
impl AgentHost for Config {
    async fn connection(&self) -> Result<Config, HostError> {
        Ok(self.clone())
    }

    async fn record_gap(&self, _: Gap) -> Result<(), HostError> {
        Ok(())
    }
}
