//! The end of a move: the copy becomes the log of its source, and the old place is cleared.

use std::time::Duration;

use pgcapture_actors::log::{ChangeLog as _, LogError};
use pgcapture_engine::checkpoint::Epoch;
use tokio::time::{Instant, sleep};

use super::{Logs, open::Open};

/// Readers have left a log this long after it has moved, but for those of consumers that take nothing.
const LEFT_AFTER: Duration = Duration::from_secs(2);

/// How often that is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl Logs {
    /// Removes the files of a source's log when `is_left` tells by their newest epoch that it has moved away from
    /// them; tells whether none are left. Files that are open stay.
    ///
    /// # Errors
    ///
    /// When they cannot be read or removed.
    pub async fn remove_left(
        &self,
        source: &str,
        is_left: impl Fn(Epoch) -> bool,
    ) -> Result<bool, LogError> {
        let slot = self.slot(source);
        let _judging = slot.judging.lock().await;
        if !self.directory.join(source).exists() {
            return Ok(true);
        }
        let epoch = match self.open_files(source).await {
            Ok(log) => {
                log.close().await;
                log.extent().tail.epoch
            }
            Err(LogError::InUse { .. }) => return Ok(false),
            // A removal that was cut short.
            Err(LogError::Corrupt { .. }) => Epoch(0),
            Err(error) => return Err(error),
        };
        if !is_left(epoch) {
            return Ok(false);
        }
        self.remove_files(source).await.map(|()| true)
    }

    /// Makes a copy the log of its source, which it has moved to. A topic stays open, and so knows where its entries are.
    pub async fn adopt(&self, source: &str, copy: Open) {
        let slot = self.slot(source);
        let _judging = slot.judging.lock().await;
        self.close_one(source).await;
        self.insert(source, copy);
    }

    /// Removes our subscriptions from a topic that a log has moved away from: its brokers would keep it for them.
    pub async fn leave(&self, left: Open, consumers: &[String]) {
        let Some(log) = left.topic() else {
            return;
        };
        // While it is open it makes them again.
        let deadline = Instant::now() + LEFT_AFTER;
        while !left.is_unused() && Instant::now() < deadline {
            sleep(LOOK_EVERY).await;
        }
        let topic = log.topic().clone();
        if let Err(error) = log.let_go().await {
            tracing::warn!(%topic, %error, "the broker still keeps a topic that a log has left");
            return;
        }
        drop(left);
        for consumer in consumers {
            self.remove_subscription(&topic, consumer).await;
        }
    }
}
