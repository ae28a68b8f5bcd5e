//! The node's components that sinks use, and the changes that sinks make to the cluster state.

use std::sync::Arc;

use pgcapture_actors::{
    causes::with_causes,
    consensus::Consensus,
    cursors::{Cursor, CursorStore, SubscriptionId},
    dump::{DumpControllerHandle, DumpError},
    gateway::{GatewayError, GatewayHandle},
};
use pgcapture_cluster::{
    owners::{OwnerError, OwnerGuard, SubscriptionOwners},
    routes::Routes,
};
use pgcapture_engine::{
    cluster::{Command, OptionChanges, SpecChange, SpecId, State},
    codes::{self, ErrorCode},
    memory::MemoryLimit,
};
use tokio_util::task::TaskTracker;

use super::{
    access::{Destinations, NodeAccess},
    spec::StoredSink,
};
use crate::{
    metadata::SourceMetadata,
    sources::{SourceError, Sources},
};

#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) cursors: Arc<dyn CursorStore>,
    pub(crate) sources: Arc<Sources>,
    pub(crate) metadata: Arc<SourceMetadata>,
    pub(crate) gateway: GatewayHandle,
    pub(crate) owners: SubscriptionOwners,
    pub(crate) dumps: DumpControllerHandle,
    pub(crate) routes: Routes,
    pub(crate) destinations: Arc<Destinations>,
    /// Runs the commits that must finish even if their sink stops.
    pub(crate) operations: TaskTracker,
    pub(crate) memory_limit: MemoryLimit,
    /// Counts the sinks that run or have halted, each of which holds a clone.
    pub(crate) running: Arc<()>,
}

impl Services {
    pub(super) fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    pub(super) fn access(&self) -> NodeAccess {
        NodeAccess {
            destinations: Arc::clone(&self.destinations),
            sources: Arc::clone(&self.sources),
        }
    }

    /// Commits changes to one of a sink's specs. [`Self::state`] then includes them.
    pub(super) async fn commit(
        &self,
        kind: &str,
        sink: &StoredSink,
        options: OptionChanges,
    ) -> Result<(), SourceError> {
        let (id, source) = (SpecId::new(kind, &sink.name), sink.source.name.clone());
        self.propose(SpecChange {
            id,
            source,
            options,
        })
        .await
    }

    /// Removes a spec, whichever source it belongs to. Idempotent.
    pub(super) async fn clear(&self, kind: &str, name: &str) -> Result<(), SourceError> {
        let id = SpecId::new(kind, name);
        let Some(spec) = self.state().specs.get(&id).cloned() else {
            return Ok(());
        };
        let options = spec.options.into_keys().map(|name| (name, None)).collect();
        let source = spec.source;
        self.propose(SpecChange {
            id,
            source,
            options,
        })
        .await
    }

    async fn propose(&self, change: SpecChange) -> Result<(), SourceError> {
        self.consensus.propose(Command::ChangeSpec(change)).await?;
        Ok(())
    }

    /// Returns a subscription's cursor. [`Self::state`] then includes every change that was
    /// committed before the call.
    pub(super) async fn cursor(&self, id: &SubscriptionId) -> Result<Option<Cursor>, SourceError> {
        let loaded = self.cursors.load(id).await;
        loaded.map_err(|error| failure(error.error_code, error.to_string()))
    }

    /// Makes this node the owner of a sink's subscription while the guard is held.
    pub(super) async fn own(&self, id: &SubscriptionId) -> Result<OwnerGuard, SourceError> {
        self.owners.take(id).await.map_err(|error| match error {
            OwnerError::Propose(error) => error.into(),
            OwnerError::Unsettled => {
                failure(&codes::gateway::STREAM_UNAVAILABLE, error.to_string())
            }
            OwnerError::Draining => failure(&codes::gateway::DRAINING, error.to_string()),
        })
    }
}

/// Builds an error with the default next step of its code.
pub(super) fn failure(error_code: &'static ErrorCode, text: String) -> SourceError {
    let next = error_code.next.to_owned();
    SourceError::Checks {
        error_code,
        text,
        next,
    }
}

impl From<GatewayError> for SourceError {
    fn from(error: GatewayError) -> Self {
        failure(error.error_code(), with_causes(&error))
    }
}

impl From<DumpError> for SourceError {
    fn from(error: DumpError) -> Self {
        failure(error.error_code, error.message)
    }
}
