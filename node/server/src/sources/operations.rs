//! Operator commands on an existing source: pause, resume and accept a gap.
//!
//! Each returns once the source's agent reflects the change, or after a few seconds.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pgcapture_actors::agent::{AgentState, Diagnostic};
use pgcapture_engine::{
    cluster::{Command, CommandResponse, Source, State},
    tables::coverage::TableSpec,
};

use super::{Running, SourceError, Sources};

/// `source add` returns after this time even if the agent is not reading yet.
pub(crate) const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

impl Sources {
    /// Makes the source's agent skip its back-off and retry immediately.
    pub(super) fn retry_now(&self, name: &str) {
        if let Some(running) = self.running.borrow().get(name) {
            running.handle.retry_now();
        }
    }

    /// Pauses or resumes a source. Returns once its agent has stopped or started.
    pub async fn set_paused(&self, name: &str, paused: bool) -> Result<Source, SourceError> {
        let command = Command::SetPaused {
            name: name.to_owned(),
            paused,
        };
        let response = self.consensus.propose(command).await?;
        if paused {
            self.wait_until_stopped(name).await;
        } else {
            self.wait_for_first_status(name).await;
        }
        if response != CommandResponse::Unchanged {
            tracing::info!(source = name, paused, "a source was paused or resumed");
        }
        self.get(name)
    }

    /// Makes a source that has halted at an undecodable transaction try it again.
    pub fn retry_decoding(&self, name: &str) {
        let is_undecodable = self.running.borrow().get(name).is_some_and(|running| {
            let diagnostic = running.handle.status().borrow().diagnostic.clone();
            diagnostic
                .is_some_and(|it| it.code == pgcapture_engine::codes::source::UNDECODABLE.code)
        });
        if is_undecodable {
            self.retry_now(name);
        }
    }

    /// Lets a source that halted at a gap continue after it, for this gap only. Returns once its
    /// agent is reading or reports another problem.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::NoGap`] if the source has not halted at a gap.
    pub async fn accept_gap(&self, name: &str) -> Result<(), SourceError> {
        let agent = self.running.borrow().get(name).cloned();
        let Some(agent) = agent.filter(|agent| agent.handle.accept_gap()) else {
            let (state, _) = self.status(&self.get(name)?);
            let name = name.to_owned();
            return Err(SourceError::NoGap { name, state });
        };
        tracing::warn!(source = name, "an operator has accepted a gap");
        let mut status = agent.handle.status();
        let goes_on = status.wait_for(|status| status.state != AgentState::Halted);
        // Ignore the timeout: the caller reports the status at that point.
        drop(tokio::time::timeout(FIRST_STATUS_TIMEOUT, goes_on).await);
        Ok(())
    }

    /// Waits until the source halts and needs operator action. Returns the reason.
    pub async fn halted(&self, name: &str) -> Diagnostic {
        let mut running = self.running.subscribe();
        loop {
            let status = running.borrow_and_update().get(name).cloned();
            let status = status.map(|running| running.handle.status());
            let halted = async {
                let Some(mut status) = status else {
                    return std::future::pending().await;
                };
                let halted = status.wait_for(|status| {
                    status.state == AgentState::Halted && status.diagnostic.is_some()
                });
                match halted.await {
                    Ok(status) => status.diagnostic.clone(),
                    // The agent has stopped. Wait for its replacement.
                    Err(_) => std::future::pending().await,
                }
            };
            tokio::select! {
                diagnostic = halted => if let Some(diagnostic) = diagnostic { return diagnostic },
                // `self` owns the sender, so the wait cannot fail.
                _ = running.changed() => (),
            }
        }
    }

    /// Waits until the source has no running agent.
    async fn wait_until_stopped(&self, name: &str) {
        let mut running = self.running.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        drop(running.wait_for(|all| !all.contains_key(name)).await);
    }

    /// Waits briefly until an agent with the source's current definition is reading or reports a
    /// problem. For a source without a database, waits until its change log is open.
    ///
    /// Returns immediately once another node owns the source, because only the owner knows its
    /// status.
    pub(crate) async fn wait_for_first_status(&self, name: &str) {
        let mut state = self.consensus.state();
        let is_elsewhere = |state: &Arc<State>| {
            let owner = state.owner(name);
            owner.is_some_and(|owner| owner != self.node)
        };
        let wait = async {
            if self.get(name).is_ok_and(|source| !source.has_database()) {
                let mut logs = self.logs.changes();
                drop(logs.wait_for(|_| self.logs.is_usable(name)).await);
                return;
            }
            let mut running = self.running.subscribe();
            let is_for_it = |all: &BTreeMap<String, Running>| {
                let state = self.consensus.state();
                let state = state.borrow();
                let source = state.sources.get(name);
                let running = all
                    .get(name)
                    .filter(|it| it.options == state.source_options(name));
                source.is_none_or(|source| running.is_some_and(|it| it.is_for(source)))
            };
            drop(running.wait_for(is_for_it).await);
            let status = running.borrow().get(name).map(|it| it.handle.status());
            let Some(mut status) = status else {
                return;
            };
            let is_known = status.wait_for(|status| {
                status.state != AgentState::Starting || status.diagnostic.is_some()
            });
            drop(is_known.await);
        };
        // Ignore the timeout: the caller reports the status at that point.
        tokio::select! {
            _ = tokio::time::timeout(FIRST_STATUS_TIMEOUT, wait) => (),
            _ = state.wait_for(is_elsewhere) => (),
        }
    }

    /// Waits briefly until the agent, if it runs on this node, lists the tables of the source's current selection.
    pub(super) async fn wait_for_table_list(&self, source: &Source) {
        let running = self.running.subscribe();
        let status = running
            .borrow()
            .get(&source.name)
            .map(|it| it.handle.status());
        let Some(mut status) = status else {
            return;
        };
        let selection = TableSpec::new(&source.tables, &source.exclude);
        let is_listed = status.wait_for(|status| {
            let tables = status.tables.as_ref();
            status.diagnostic.is_some() || tables.is_some_and(|it| it.selection == selection)
        });
        // Ignore the timeout: the caller reports the status at that point.
        drop(tokio::time::timeout(FIRST_STATUS_TIMEOUT, is_listed).await);
    }
}
