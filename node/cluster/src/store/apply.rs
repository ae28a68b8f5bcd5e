//! Applies committed Raft entries to the store and publishes the resulting state.
//!
//! A batch of entries is written in one transaction, together with the log id that it reaches.

use std::sync::Arc;

use pgcapture_engine::cluster::{Outcome, Request, StateDelta, SubscriptionId};
use redb::{Durability, WriteTransaction};

use super::{
    MetaKey, Store, StoreError, dumps,
    error::failed,
    format, meta,
    state_rows::StateRows,
    tables::{CURSORS, RESPONSES},
    value::encode,
};

/// Entries that are applied in one transaction.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// The requests in Raft log order.
    pub(crate) requests: Vec<Request>,
    /// The applied log id and the membership after the batch.
    pub(crate) meta: Vec<(MetaKey, Vec<u8>)>,
}

/// The rows that a batch writes or removes.
#[derive(Default)]
struct Changes {
    state: Option<StateRows>,
    /// The new store version, if the batch raised the protocol version.
    version: Option<u32>,
    dumps: dumps::Changes,
    cursors: Vec<(SubscriptionId, Option<Vec<u8>>)>,
    responses: Vec<(u64, Vec<u8>)>,
    evicted: Vec<u64>,
}

impl Store {
    /// Applies a batch and returns each request's outcome. Blocking. On return, the published state
    /// includes the batch.
    pub(crate) fn apply(&self, batch: Batch) -> Result<Vec<Outcome>, StoreError> {
        let mut outcomes = Vec::with_capacity(batch.requests.len());
        let mut changes = Changes::default();
        let (before, after) = {
            let mut replicated = self.inner.replicated();
            let before = Arc::clone(&replicated.state);
            for request in batch.requests {
                let (outcome, delta) = replicated.apply(request);
                changes.add(delta)?;
                outcomes.push(outcome);
            }
            (before, Arc::clone(&replicated.state))
        };
        let is_new = !Arc::ptr_eq(&before, &after);
        if is_new {
            let state = StateRows::between(&before, &after)?;
            self.inner.record_state_size(state.base.len());
            changes.state = Some(state);
            changes.dumps = dumps::changes(&before, &after)?;
        }
        // Sync a protocol upgrade immediately. From now on an older binary must not use the file,
        // even if the node is killed.
        let is_raised = before.protocol() != after.protocol();
        changes.version = is_raised.then(|| format::version_of(&after));
        let durability = if is_raised {
            Durability::Immediate
        } else {
            Durability::None
        };
        self.inner.write(durability, |transaction| {
            write(transaction, &changes).map_err(failed)?;
            meta::write_meta(transaction, &batch.meta).map_err(failed)
        })?;
        if is_new {
            self.inner.publish(after);
        }
        if !changes.cursors.is_empty() {
            self.inner.cursor_moves.send_modify(|number| *number += 1);
        }
        Ok(outcomes)
    }
}

impl Changes {
    fn add(&mut self, delta: StateDelta) -> Result<(), StoreError> {
        for (id, cursor) in delta.saved {
            self.cursors.push((id, Some(encode(&*cursor)?)));
        }
        let removed = delta.removed.into_iter();
        self.cursors.extend(removed.map(|id| (id, None)));
        if let Some((slot, id, response)) = delta.cached_response {
            self.responses.push((slot, encode(&(id, response))?));
        }
        self.evicted.extend(delta.evicted_response);
        Ok(())
    }
}

fn write(transaction: &WriteTransaction, changes: &Changes) -> Result<(), redb::Error> {
    if let Some(state) = &changes.state {
        state.write(transaction)?;
    }
    if let Some(version) = changes.version {
        format::write_version(transaction, version)?;
    }
    dumps::write(transaction, &changes.dumps)?;
    if !changes.cursors.is_empty() {
        let mut table = transaction.open_table(CURSORS)?;
        for (id, cursor) in &changes.cursors {
            let key = (id.stream.as_str(), id.consumer.as_str());
            match cursor {
                Some(bytes) => table.insert(key, bytes.as_slice())?,
                None => table.remove(key)?,
            };
        }
    }
    if !changes.responses.is_empty() {
        let mut table = transaction.open_table(RESPONSES)?;
        for (slot, bytes) in &changes.responses {
            table.insert(slot, bytes.as_slice())?;
        }
        for slot in &changes.evicted {
            table.remove(slot)?;
        }
    }
    Ok(())
}
