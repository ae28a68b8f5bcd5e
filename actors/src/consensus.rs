//! The `Consensus` trait: the actors' only interface to the replicated cluster state.
//!
//! Raft implements the trait, for a single node as well as for a cluster. Any node can propose a
//! change, and components that depend on the state watch it. A node's view of leadership may be
//! stale. It decides which node manages the cluster, but never authorizes a write.

use std::{fmt::Debug, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::{
    cluster::{Command, CommandResponse, Rejection, State},
    codes::{self, ErrorCode},
};
use tokio::sync::watch;

/// Access to the cluster state. Shared through an `Arc`.
#[async_trait]
pub trait Consensus: Debug + Send + Sync {
    /// Proposes a change and returns once it is committed and durable. [`Self::state`] then
    /// includes the change.
    ///
    /// If the call is dropped or times out, the change may still have been committed. Commands are
    /// idempotent, so the caller can propose again.
    async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError>;

    /// Watches this node's view of the cluster state.
    fn state(&self) -> watch::Receiver<Arc<State>>;

    /// Watches the cluster state, but is notified only when the route to some source's change log
    /// changes ([`State::has_same_routes`]). The value is never older than that of [`Self::state`].
    ///
    /// With thousands of change logs, this avoids waking each reader for every change of a
    /// subscription owner and every attestation.
    fn routes(&self) -> watch::Receiver<Arc<State>> {
        self.state()
    }

    /// Waits until [`Self::state`] includes every change that any node committed before the call.
    /// The default is for a state that is not replicated.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Unavailable`] if no quorum responded in time.
    async fn wait_until_current(&self) -> Result<(), ProposeError> {
        Ok(())
    }

    /// Watches this node's view of the current leader.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Verifies that this node is still the leader. Returns once a quorum has confirmed it after
    /// the call began.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Unavailable`] if this node is not the leader, or no quorum responded in
    /// time.
    async fn confirm_leadership(&self) -> Result<(), ProposeError>;
}

/// One node's view of the cluster leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Increases with every election.
    pub term: u64,
    /// The leader's name. `None` if this node knows of no leader.
    pub leader: Option<String>,
    /// Whether this node is the leader.
    pub is_me: bool,
}

impl Leadership {
    /// Returns the leadership of a single-node cluster.
    #[must_use]
    pub fn single_node(name: &str) -> Self {
        Self {
            term: 1,
            leader: Some(name.to_owned()),
            is_me: true,
        }
    }
}

/// A proposal failed.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// No quorum accepted the change before the deadline. The change may still be committed.
    #[error("{}: timed out waiting for a quorum{}", codes::cluster::NO_QUORUM.code, display(reason))]
    Unavailable {
        /// The last error observed. May be empty.
        reason: String,
    },
    /// The command is too large for a Raft log entry. Nothing changed.
    #[error("{}: the change is {bytes} bytes, more than the limit of {bytes_max}", codes::cluster::TOO_LARGE.code)]
    TooLarge { bytes: usize, bytes_max: usize },
    /// The cluster state is near the size that a node can store, and the command would grow it.
    /// Nothing changed.
    #[error("{}: the cluster state is {bytes} bytes, and additions are rejected at {bytes_max} bytes or more", codes::cluster::STATE_FULL.code)]
    StateFull {
        /// Encoded size of the cluster state.
        bytes: usize,
        bytes_max: usize,
    },
    /// The store failed to persist the change. Nothing changed.
    #[error("cannot store the cluster state: {reason}")]
    Store {
        /// The store's error message, including its error code.
        reason: String,
    },
}

impl ProposeError {
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Rejected(_) => &codes::node::CONFLICT,
            Self::Unavailable { .. } => &codes::cluster::NO_QUORUM,
            Self::TooLarge { .. } => &codes::cluster::TOO_LARGE,
            Self::StateFull { .. } => &codes::cluster::STATE_FULL,
            Self::Store { .. } => &codes::node::STORE_FAILED,
        }
    }

    /// Returns the message without its error code, for callers that show the code separately.
    #[must_use]
    pub fn text(&self) -> String {
        let text = match self {
            Self::Store { reason } => reason.clone(),
            Self::Rejected(_)
            | Self::Unavailable { .. }
            | Self::TooLarge { .. }
            | Self::StateFull { .. } => self.to_string(),
        };
        let coded = text.strip_prefix(self.error_code().code);
        let bare = coded.and_then(|text| text.strip_prefix(": "));
        bare.map(str::to_owned).unwrap_or(text)
    }
}

fn display(reason: &str) -> String {
    if reason.is_empty() {
        String::new()
    } else {
        format!(": {reason}")
    }
}
