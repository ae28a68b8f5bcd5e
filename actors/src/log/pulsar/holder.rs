//! Keeps subscriptions in a topic, so that the broker keeps what consumers have yet to get, and no more.
//!
//! What a consumer has done is known elsewhere; here it is told to the broker: a durable subscription for each
//! consumer, under its name, whose lag Pulsar's own tools show, and one for the log itself. Without that one the broker
//! would remove a topic that nobody reads, and with it where the log ends: so it never passes the last entry. In a topic
//! that somebody else writes it is his.
//!
//! They follow with some seconds of delay and lag behind by an entry of the topic at most: whoever goes on from one,
//! a gateway of the Go program too, gets messages again and misses none.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use pgcapture_engine::ledger::Cursor;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{
    error::PulsarError,
    shared::Shared,
    subscription::{Standing, Subscriptions},
};

/// The subscription of the log itself. No consumer can have this name.
const OWN: &str = "pgcapture:log";

/// The broker removes whole ledgers, of minutes and more: nothing is gained by telling it sooner.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// Pause after a connection that failed.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// See the module.
struct Holder {
    shared: Arc<Shared>,
    subscriptions: Subscriptions,
    /// How far each subscription was moved, by its name.
    held: BTreeMap<String, Standing>,
}

/// Works until it is dropped.
pub(super) async fn hold(shared: Arc<Shared>) {
    loop {
        let Err(error) = follow(&shared).await;
        let topic = &shared.service.topic;
        tracing::warn!(%topic, %error, "the subscriptions of a topic do not follow; trying again");
        sleep(AGAIN_AFTER).await;
    }
}

async fn follow(shared: &Arc<Shared>) -> Result<Infallible, PulsarError> {
    let mut holder = Holder {
        subscriptions: Subscriptions::connect(&shared.service).await?,
        shared: Arc::clone(shared),
        held: BTreeMap::new(),
    };
    let mut tick = interval(TELL_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            frame = holder.subscriptions.link.next() => drop(frame?),
            _ = tick.tick() => holder.step().await?,
        }
    }
}

/// Removes the subscription of the log itself: the topic keeps nothing for a source that is gone.
pub(super) async fn let_go(shared: &Shared) -> Result<(), PulsarError> {
    let mut subscriptions = Subscriptions::connect(&shared.service).await?;
    subscriptions
        .remove(&shared.service.subscription_name(OWN))
        .await
}

impl Holder {
    /// Brings the subscriptions to where the consumers are.
    async fn step(&mut self) -> Result<(), PulsarError> {
        let options = &self.shared.options;
        // Of a source that is gone nothing is known: what its consumers have left open is theirs.
        let Some(cursors) = options.consumers.cursors(&options.source) else {
            return Ok(());
        };
        let standing = |(name, cursor): (String, Arc<Cursor>)| (name, self.standing(&cursor));
        let mut wanted: BTreeMap<String, _> = cursors.into_iter().map(standing).collect();
        let is_ours = !options.is_followed;
        if is_ours {
            let least = options.consumers.done_with(&options.source);
            let own = Standing {
                done: self.shared.place_before_end(least.unwrap_or_default()),
                single: Vec::new(),
            };
            wanted.insert(self.shared.service.subscription_name(OWN), own);
        }
        let held = self.held.keys().cloned();
        let gone: Vec<String> = held.filter(|name| !wanted.contains_key(name)).collect();
        for name in gone {
            self.held.remove(&name);
            // A source that follows a topic may have been removed and added again: its consumers come back and go on
            // with these. Whoever removes a consumer removes its subscription by name.
            if is_ours {
                self.subscriptions.remove(&name).await?;
            }
        }
        for (name, standing) in wanted {
            // One that is not there yet is made, though its place is not known.
            let is_moved = self.held.get(&name) != Some(&standing);
            if is_moved && self.subscriptions.go_on(&name, &standing).await? {
                self.held.insert(name, standing);
            }
        }
        Ok(())
    }

    fn standing(&self, cursor: &Cursor) -> Standing {
        let runs = cursor.acked_above.iter();
        Standing {
            done: self.shared.place_of(cursor.floor),
            single: runs.flat_map(|run| self.shared.places_in(*run)).collect(),
        }
    }
}
