//! State shared by a subscription's sessions on this node: the delivery state, the change log
//! reader, and dump rows waiting for a session.
//!
//! The delivery state is behind a mutex that is held for one batch of work and never across an
//! await. The reader is behind an async mutex, which the first session in line holds while it waits
//! for the change log.
//!
//! A subscription is in memory while a session is connected. Otherwise only its cursor is kept.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pgcapture_engine::{
    codes::gateway as codes,
    delivery::{
        splice::{RangeEnd, RangeNumber},
        subscription::{Subscription, SubscriptionStatus},
    },
};
use tokio::sync::Notify;

use super::{
    delivery::Delivery,
    error::{CaptureError, EndReason},
    feed::{Feed, end_of},
    meters::Meters,
};
use crate::{cursors::SubscriptionId, dump::DumpError, log::ChangeLog, supervise::Task};

/// One subscription of this node.
#[derive(Debug)]
pub(super) struct SharedSubscription {
    pub(super) id: SubscriptionId,
    pub(super) meters: Meters,
    state: Mutex<State>,
    /// Held while the subscription is being loaded or moved.
    pub(super) opening: tokio::sync::Mutex<()>,
    pub(super) feed: tokio::sync::Mutex<Option<Feed>>,
    /// Wakes waiting sessions to check the state again.
    pub(super) changed: Notify,
    /// Wakes the range intake task to check the state again.
    pub(super) intake_wake: Notify,
}

/// The state protected by the mutex.
#[derive(Debug)]
pub(super) struct State {
    pub(super) tracker: Subscription,
    log: Arc<dyn ChangeLog>,
    /// Rows of ranges that no session has taken yet.
    pub(super) rows: BTreeMap<RangeNumber, Delivery>,
    /// Errors of failed ranges that have not been returned yet.
    errors: BTreeMap<RangeNumber, DumpError>,
    /// Whether a range intake task is running.
    pub(super) has_intake: bool,
    pub(super) intake: Option<Task<()>>,
}

impl SharedSubscription {
    pub(super) fn new(id: SubscriptionId, log: Arc<dyn ChangeLog>) -> Self {
        Self {
            meters: Meters::new(&id),
            id,
            state: Mutex::new(State {
                tracker: Subscription::default(),
                log,
                rows: BTreeMap::new(),
                errors: BTreeMap::new(),
                has_intake: false,
                intake: None,
            }),
            opening: tokio::sync::Mutex::default(),
            feed: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            intake_wake: Notify::new(),
        }
    }

    /// Runs `work` on the state, then wakes the affected tasks.
    ///
    /// Poisoning is ignored. At worst, a panic happened between two calls on `tracker`, and every
    /// call leaves it consistent.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let done = work(&mut state);
        let news = state.tracker.take_notifications();
        drop(state);
        if let Some(held) = news.held {
            self.meters.held(held);
        }
        if news.wake_sessions {
            self.changed.notify_waiters();
        }
        if news.wake_ranges {
            self.intake_wake.notify_one();
        }
        // Warn only for the default consumer name. An explicit name declares that its sessions
        // belong together.
        if let Some(clients) = news.conflicting_clients
            && self.id.consumer == self.id.stream
        {
            warn_shared(&self.id.stream, &clients);
        }
        done
    }

    pub(super) fn log(&self) -> Arc<dyn ChangeLog> {
        self.with(|state| Arc::clone(&state.log))
    }

    /// Switches to `log`, unless sessions are already reading another change log. Those sessions
    /// end when their change log ends, and the next session then installs the reopened one.
    pub(super) fn use_log(&self, log: Arc<dyn ChangeLog>) {
        self.with(|state| {
            if !state.tracker.is_open() {
                state.log = log;
            }
        });
    }

    /// Returns the status, or `None` if the subscription has not been loaded.
    pub(super) fn status(&self, now: Duration) -> Option<SubscriptionStatus> {
        self.with(|state| state.tracker.status(&self.id, end_of(&state.log), now))
    }

    /// Returns the bytes of WAL between the last delivered position and the end of the change log.
    /// `None` while no session is connected.
    pub(super) fn lag(&self) -> Option<u64> {
        self.with(|state| {
            let (last, _) = end_of(&state.log);
            Some(last.lsn.bytes_since(state.tracker.admitted()?.lsn))
        })
    }

    /// Checks that acknowledgements on this node will be committed when they are saved.
    ///
    /// # Errors
    ///
    /// [`EndReason::OwnerChanged`] if the authoritative state is on another node, or is a state that
    /// this node has not loaded yet.
    pub(super) fn check_owned(&self) -> Result<(), CaptureError> {
        self.with(|state| state.check_owned())
    }
}

impl State {
    pub(super) fn check_owned(&self) -> Result<(), CaptureError> {
        if self.tracker.is_owned() {
            return Ok(());
        }
        Err(CaptureError::Ended(EndReason::OwnerChanged))
    }

    /// Ends a range that cannot be read.
    pub(super) fn failed(&mut self, number: RangeNumber, error: DumpError, now: Duration) {
        self.errors.entry(number).or_insert(error);
        self.tracker.failed(number, now);
    }

    /// Takes the ranges that have ended, each with its error if it failed.
    pub(super) fn take_ended(&mut self) -> Vec<(RangeNumber, RangeEnd, Option<DumpError>)> {
        let ended = self.tracker.take_ended().into_iter();
        ended
            .map(|(number, end)| {
                self.rows.remove(&number);
                (number, end, self.errors.remove(&number))
            })
            .collect()
    }
}

/// Warns that two different programs share a subscription, so that each misses the other's changes.
fn warn_shared(stream: &str, clients: &[String; 2]) {
    let [one, other] = clients.each_ref().map(|name| match name.as_str() {
        "" => "an unnamed program".to_owned(),
        name => format!("{name:?}"),
    });
    tracing::warn!(
        code = codes::ACCIDENTALLY_SHARED.code,
        stream,
        "{one} and {other} share the changes of {stream:?}: each misses the changes that the other receives; \
         next: open {stream}/NAME with a different name in each program",
    );
}
