//! Takes over a topic from the previous writer, and decides where progress records are written.
//!
//! A broker admits a new producer while the previous producer's entries are still in flight to the
//! bookies, so the end that a new writer reads may be outdated. However, the broker preserves
//! order: once a marker of the new writer is stored, every earlier entry is stored too. Readers
//! never receive markers. The marker is delayed until there is a change to write, because old
//! brokers would report it as the topic's last message.
//!
//! Without a state topic, progress records are written to the data topic as `KeepAlive` messages,
//! and a claim replaces the marker. Nodes of release 0.2 read only that format.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    codes::pulsar as codes,
    lsn::PgTime,
};
use tokio::time::Instant;

use super::{
    cursor::EntryId,
    end::{End, has_grown},
    error::PulsarError,
    producer::{Producer, producer_name},
    shared::Shared,
    state_topic::{self, StateWriter},
};
use crate::{
    failpoint,
    log::{LogError, Tail},
};

/// Maximum number of producers that a writer opens before it gives up. The second attempt succeeds
/// unless another writer competes.
const ATTEMPTS_MAX: usize = 3;

/// How long to wait before trying an unavailable state topic again.
const STATE_TOPIC_RETRY: Duration = Duration::from_secs(30);

type LastRemoved = Option<(Checkpoint, PgTime)>;

/// The producers of one writer.
pub(super) struct Producers {
    pub(super) data: Producer,
    state: Option<StateWriter>,
    state_retry_at: Instant,
    barrier: Barrier,
    /// The end stored in the newest progress record.
    recorded: Tail,
    shared: Arc<Shared>,
}

#[derive(Clone, Copy)]
enum Barrier {
    /// The topic appeared to end at this entry, but that is not confirmed yet.
    Pending(Option<EntryId>),
    Passed,
}

impl Producers {
    /// Fences every other writer of the same owner, and returns the end of the change log.
    pub(super) async fn open(shared: &Arc<Shared>, epoch: Epoch) -> Result<(Self, End), LogError> {
        let (service, owner) = (&shared.service, &shared.options.owner);
        // Check the epoch first: a writer with an old epoch must not fence the current writer.
        let seen = end_for(shared, epoch).await?;
        failpoint::reach("epoch-checked");
        let mut state = open_state(shared, epoch).await?;
        for _ in 0..ATTEMPTS_MAX {
            let opened = Producer::open(service, owner, producer_name(owner, epoch)).await;
            let mut data = match (opened, &mut state) {
                // Our own subscription may be the cause of the backlog. It advances only as far as
                // the state topic has recorded, so record the end.
                (Err(error), Some(state)) if error.is_quota() => {
                    let end = end_for(shared, epoch).await?.with_saved(&seen);
                    state.record(&end.tail, end.last_removed).await?;
                    shared.lock().recorded = end.tail.last;
                    shared.take_end(end);
                    return Err(error.into());
                }
                (opened, _) => opened?,
            };
            failpoint::reach("topic-fenced");
            let end = end_for(shared, epoch).await?.with_saved(&seen);
            failpoint::reach("end-read");
            let (barrier, is_end) = match &mut state {
                Some(state) => {
                    state.record(&end.tail, end.last_removed).await?;
                    (Barrier::Pending(end.entry_id), true)
                }
                None => {
                    let is_proven = data.claim(&end).await?;
                    let is_end = is_proven || end_for(shared, epoch).await?.tail == end.tail;
                    (Barrier::Passed, is_end)
                }
            };
            if is_end && !data.has_fenced {
                shared.lock().recorded = state.as_ref().and(end.tail.last);
                let producers = Self {
                    data,
                    state,
                    state_retry_at: Instant::now(),
                    barrier,
                    recorded: end.tail,
                    shared: Arc::clone(shared),
                };
                return Ok((producers, end));
            }
            // A broker removes a fenced producer once its last entry is stored, and then forgets
            // that the topic has an exclusive producer. Wait for that entry, then open a new
            // producer.
            if matches!(barrier, Barrier::Pending(_)) {
                data.store_marker().await?;
            }
            data.close().await?;
        }
        let reason = "other writers keep taking over its topic".to_owned();
        Err(LogError::Closed { reason })
    }

    /// Keeps all connections alive between messages, and returns when one has failed.
    pub(super) async fn failure(&mut self) -> PulsarError {
        let Some(state) = &mut self.state else {
            return self.data.failure().await;
        };
        tokio::select! {
            biased;
            error = self.data.failure() => error,
            error = state.failure() => error,
        }
    }

    /// Confirms the end that was read during the takeover. Must be called before any message is
    /// sent to the data topic.
    pub(super) async fn pass_barrier(&mut self) -> Result<(), PulsarError> {
        if let Barrier::Pending(seen) = self.barrier {
            let marker = self.data.store_marker().await?;
            if has_grown(&self.shared.service, seen, marker).await? {
                return Err(PulsarError::LateEntries);
            }
            self.barrier = Barrier::Passed;
        }
        Ok(())
    }

    /// Stores a progress record durably.
    pub(super) async fn record(
        &mut self,
        tail: &Tail,
        low_watermark: LastRemoved,
    ) -> Result<(), PulsarError> {
        if let Some(state) = &mut self.state {
            state.record(tail, low_watermark).await?;
            self.shared.lock().recorded = tail.last;
        } else {
            let entry_id = self.data.store_progress(tail, low_watermark).await?;
            if let Some(last) = tail.last {
                self.shared.record_entry_id(last, entry_id);
            }
        }
        self.recorded = *tail;
        Ok(())
    }

    /// Records `tail` in the state topic, unless it is already recorded.
    pub(super) async fn sync(
        &mut self,
        tail: &Tail,
        low_watermark: LastRemoved,
    ) -> Result<(), PulsarError> {
        if self.state.is_none() || self.recorded == *tail {
            return Ok(());
        }
        self.record(tail, low_watermark).await
    }

    /// Rewrites the newest record, and switches to the state topic once that is possible.
    pub(super) async fn refresh(
        &mut self,
        tail: &Tail,
        low_watermark: LastRemoved,
    ) -> Result<(), PulsarError> {
        let is_allowed = self.shared.options.state_topic.is_allowed();
        if self.state.is_none() && is_allowed && Instant::now() >= self.state_retry_at {
            self.state = open_state(&self.shared, tail.epoch).await?;
            self.state_retry_at = Instant::now() + STATE_TOPIC_RETRY;
        }
        if self.state.is_some() {
            self.record(tail, low_watermark).await?;
        }
        match &mut self.state {
            Some(state) => state.trim().await,
            None => Ok(()),
        }
    }
}

/// Opens the state topic. Returns `None` if progress has to be recorded in the data topic.
async fn open_state(shared: &Shared, epoch: Epoch) -> Result<Option<StateWriter>, PulsarError> {
    if !shared.options.state_topic.is_allowed() {
        return Ok(None);
    }
    match StateWriter::open(&shared.service, &shared.options.owner, epoch).await {
        Ok(state) => {
            shared.set_warning(&codes::NO_STATE_TOPIC, None);
            Ok(Some(state))
        }
        Err(error) if state_topic::is_unavailable(&error) => {
            let name = state_topic::service_of(&shared.service).topic.full_name();
            let text = format!("the state topic {name} cannot be used: {error}");
            shared.set_warning(&codes::NO_STATE_TOPIC, Some(text));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Reads the end of the change log for a writer with `epoch`. Fails if a newer epoch has fenced
/// that writer.
async fn end_for(shared: &Shared, epoch: Epoch) -> Result<End, LogError> {
    let mut end = shared.read_end().await?;
    let held = end.tail.epoch.max(shared.lock().epoch);
    if held > epoch {
        return Err(LogError::Fenced { asked: epoch, held });
    }
    end.tail.epoch = epoch;
    Ok(end)
}
