//! The complete replicated state, and how a Raft log entry is applied to it.
//!
//! [`ReplicatedState::apply`] is deterministic: the same entries in the same order produce the same state on
//! every node. It reports what an entry modified, so that the store writes only those parts.

use std::{collections::BTreeSet, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    Command, CommandResponse, Cursor, CursorCommand, CursorTable, Proposal, Rejection, RequestId,
    ResponseCache, Source, State, SubscriptionId,
};
use crate::checkpoint::Checkpoint;

/// The result of applying a request. It is the same on every node.
pub type Outcome = Result<CommandResponse, Rejection>;

/// A Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Stays the same across retries, for deduplication.
    pub id: RequestId,
    pub proposal: Proposal,
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match &self.proposal {
            Proposal::State(_) => "state",
            Proposal::Cursors(_) => "cursors",
        };
        write!(f, "{kind} {:032x}", self.id.0)
    }
}

/// The complete replicated state. Clones share the unchanged parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedState {
    /// Sources, replicas, dumps and nodes.
    pub state: Arc<State>,
    /// Committed positions of subscriptions.
    pub cursors: CursorTable,
    /// Recent responses, for deduplication.
    pub responses: ResponseCache,
}

/// The parts of the replicated state that one entry modified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateDelta {
    /// Whether the cluster state changed.
    pub state: bool,
    /// Cursors that were saved.
    pub saved: Vec<(SubscriptionId, Arc<Cursor>)>,
    /// Cursors that were removed.
    pub removed: Vec<SubscriptionId>,
    /// The newly cached response, with its sequence number.
    pub cached_response: Option<(u64, RequestId, CommandResponse)>,
    /// Sequence number of the response that was evicted from the cache.
    pub evicted_response: Option<u64>,
}

impl ReplicatedState {
    /// Applies an entry. A duplicate request changes nothing and returns the original response.
    pub fn apply(&mut self, request: Request) -> (Outcome, StateDelta) {
        let mut delta = StateDelta::default();
        let Request { id, proposal } = request;
        if let Some(response) = self.responses.find(id) {
            return (Ok(response), delta);
        }
        let response = match proposal {
            Proposal::State(command) => {
                let done = self.attested_without_consumers(&command);
                let stream = self.stream_of(&command);
                let follower = self.subscription_of_removed(&command);
                // Apply to a copy, so that a rejected command has no effect. The copy shares the
                // dumps.
                let mut state = State::clone(&self.state);
                let response = match state.apply(command) {
                    Ok(response) => response,
                    Err(rejection) => return (Err(rejection), delta),
                };
                let is_reached = done.is_some_and(|(stream, at)| state.record_reached(&stream, at));
                if response != CommandResponse::Unchanged || is_reached {
                    delta.state = true;
                    self.state = Arc::new(state);
                    if let Some(stream) = stream {
                        delta.removed = self.cursors.remove_stream(&stream);
                    }
                    if let Some(id) = follower {
                        self.cursors.apply(CursorCommand::Remove(id.clone()));
                        delta.removed.push(id);
                    }
                }
                response
            }
            Proposal::Cursors(mut command) => {
                self.retain_valid(&mut command);
                delta.state = self.record_reached(&command);
                let ids = subscription_ids(&command);
                self.cursors.apply(command);
                for id in ids {
                    match self.cursors.get(&id) {
                        Some(cursor) => delta.saved.push((id, Arc::clone(cursor))),
                        None => delta.removed.push(id),
                    }
                }
                CommandResponse::Done
            }
        };
        let (sequence, forgotten) = self.responses.record(id, response);
        delta.cached_response = Some((sequence, id, response));
        delta.evicted_response = forgotten;
        (Ok(response), delta)
    }
}

impl ReplicatedState {
    /// Records a stream's low watermark before a consumer moves below it, because the slot may
    /// already have advanced that far. Returns whether the state changed.
    fn record_reached(&mut self, command: &CursorCommand) -> bool {
        let cursors = match command {
            CursorCommand::Save { cursors, .. } | CursorCommand::Seek { cursors, .. } => cursors,
            CursorCommand::Remove(_) => return false,
        };
        let back = cursors.iter();
        let back = back.filter(|(id, cursor)| self.cursors.moves_back(id, cursor));
        let streams: BTreeSet<&str> = back.map(|(id, _)| id.stream.as_str()).collect();
        let mut is_news = false;
        for stream in streams {
            let low_watermark = self.cursors.low_watermark(stream);
            // Check first, so that an unchanged state keeps its `Arc` pointer.
            if let Some(low_watermark) = low_watermark
                .filter(|low_watermark| self.state.is_past_reached(stream, *low_watermark))
            {
                is_news |= Arc::make_mut(&mut self.state).record_reached(stream, low_watermark);
            }
        }
        is_news
    }

    /// For an `Attest` on a stream without subscriptions, returns the stream and the last entry
    /// before the attested position. That entry counts as consumed by all future consumers.
    fn attested_without_consumers(&self, command: &Command) -> Option<(String, Checkpoint)> {
        let Command::Attest { name, origin, .. } = command else {
            return None;
        };
        let stream = &self.state.sources.get(name)?.stream;
        let is_unread = self.cursors.low_watermark(stream).is_none();
        is_unread.then_some((stream.clone(), origin.previous?))
    }

    /// For a `RemoveFollower`, returns the subscription that retained the change log for the
    /// replica.
    fn subscription_of_removed(&self, command: &Command) -> Option<SubscriptionId> {
        let Command::RemoveFollower { name } = command else {
            return None;
        };
        let follower = self.state.follower(name).ok()?;
        let source = self.state.sources.get(&follower.source)?;
        Some(follower.subscription(&source.stream))
    }

    /// Returns the stream that a command creates or removes, whose cursors must be deleted. A
    /// position from an earlier stream with the same name is meaningless in the new stream: a
    /// consumer that resumed there could miss the first changes.
    fn stream_of(&self, command: &Command) -> Option<String> {
        match command {
            // An existing source keeps its subscriptions, even if the command changes its settings.
            Command::AddSource(source) | Command::AddGuardedSource { source, .. } => {
                self.new_stream(source)
            }
            Command::AddRecord(record) => self.new_stream(&record.source),
            Command::RemoveSource { name } => Some(self.state.sources.get(name)?.stream.clone()),
            Command::SetPaused { .. }
            | Command::Assign { .. }
            | Command::SetConnection { .. }
            | Command::DeclareGap { .. }
            | Command::AddReplica(_)
            | Command::RemoveReplica { .. }
            | Command::Attest { .. }
            | Command::SetWalGuard { .. }
            | Command::SetReader { .. }
            | Command::ChangeSpec(_)
            | Command::ForceAdvance { .. }
            | Command::RaiseProtocol { .. }
            | Command::KeepPublication { .. }
            | Command::SetReplicaRate { .. }
            | Command::KeepHistory { .. }
            | Command::ChangeSource { .. }
            | Command::RecordMissingRange { .. }
            | Command::MoveLog { .. }
            | Command::AddFollower(_)
            | Command::RemoveFollower { .. }
            | Command::ActOnFollower { .. }
            | Command::Dump(_)
            | Command::Upgrade { .. }
            | Command::AddNode(_)
            | Command::RemoveNode { .. }
            | Command::Ownership(_) => None,
        }
    }

    /// Returns the source's stream if the source does not exist yet.
    fn new_stream(&self, source: &Source) -> Option<String> {
        let is_new = !self.state.sources.contains_key(&source.name);
        is_new.then(|| source.stream.clone())
    }

    /// Removes from `command` the cursors that must not be saved. See [`CursorCommand`].
    fn retain_valid(&self, command: &mut CursorCommand) {
        let state = self.state.as_ref();
        let streams = state.sources.values().map(|source| source.stream.as_str());
        let streams: BTreeSet<&str> = streams.collect();
        let is_known = |id: &SubscriptionId| streams.contains(id.stream.as_str());
        match command {
            CursorCommand::Save { by, cursors } => cursors.retain(|(id, cursor)| {
                let goes_back = |known: &Arc<Cursor>| cursor.low_watermark < known.low_watermark;
                is_known(id)
                    && state.owns_subscription(by, id)
                    && !self.cursors.get(id).is_some_and(goes_back)
            }),
            CursorCommand::Seek { by, cursors } => cursors.retain(|(id, _)| {
                is_known(id)
                    && state
                        .subscription_owners
                        .get(id)
                        .is_none_or(|owner| owner == by)
            }),
            CursorCommand::Remove(_) => {}
        }
    }
}

fn subscription_ids(command: &CursorCommand) -> Vec<SubscriptionId> {
    match command {
        CursorCommand::Save { cursors, .. } | CursorCommand::Seek { cursors, .. } => {
            cursors.iter().map(|(id, _)| id.clone()).collect()
        }
        CursorCommand::Remove(id) => vec![id.clone()],
    }
}

#[cfg(test)]
mod tests;
