//! What a consumer's uri stands for.

use std::{fmt::Debug, sync::Arc};

use async_trait::async_trait;

use crate::{
    cursors::{Cursor, SubscriptionId},
    log::{ChangeLog, LogError, pulsar::SubscriptionLease},
};

/// Finds the subscription and the change log of a uri in the form `stream[/consumer]`.
#[async_trait]
pub trait UriResolver: Debug + Send + Sync {
    /// Resolves a uri.
    ///
    /// # Errors
    ///
    /// [`ResolveError`] with the reason; an unknown uri names those that exist.
    async fn resolve(&self, uri: &str) -> Result<Resolved, ResolveError>;

    /// Returns where another program has left a subscription that is new here; `None` when it is new everywhere.
    ///
    /// # Errors
    ///
    /// When that cannot be known now.
    async fn taken_over(&self, id: &SubscriptionId) -> Result<Option<Cursor>, LogError> {
        let _ = id;
        Ok(None)
    }

    /// Reserves a subscription that other gateways may serve too. Called before its first session opens.
    ///
    /// # Errors
    ///
    /// While another gateway serves the subscription, or if that cannot be determined.
    async fn lease(&self, id: &SubscriptionId) -> Result<Option<SubscriptionLease>, LogError> {
        let _ = id;
        Ok(None)
    }

    /// Tells whoever else keeps subscriptions that one was removed.
    async fn removed(&self, id: &SubscriptionId) {
        let _ = id;
    }

    /// Returns the log of a stream when it is written on this node.
    fn own_log(&self, stream: &str) -> Option<Arc<dyn ChangeLog>> {
        let _ = stream;
        None
    }
}

/// What a uri stands for.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The subscription that all sessions of the uri share.
    pub subscription: SubscriptionId,
    /// The log it reads.
    pub log: Arc<dyn ChangeLog>,
}

/// A uri could not be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// There is no such stream.
    #[error("unknown uri \"{uri}\"; known streams: {known}")]
    Unknown {
        /// What was asked for.
        uri: String,
        /// The streams that exist, joined by commas, or "none yet".
        known: String,
    },
    /// The stream exists but its log cannot be read here now.
    #[error("stream \"{stream}\" cannot be read now: {reason}")]
    Unavailable {
        /// The stream.
        stream: String,
        /// Why.
        reason: String,
    },
}
