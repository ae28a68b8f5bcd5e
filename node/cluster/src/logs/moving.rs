//! Completes the move of a change log to another backend: the copy becomes the source's change log,
//! and the old backend is cleaned up.

use std::time::Duration;

use pgcapture_actors::log::{ChangeLog as _, LogError};
use pgcapture_engine::checkpoint::Epoch;
use tokio::time::{Instant, sleep};

use super::{Logs, open::OpenedLog};

/// How long to wait for readers to leave a change log after a move. Only the readers of stalled
/// consumers stay longer.
const READER_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Logs {
    /// Removes the files of a source's change log if `is_left`, given their newest epoch, reports
    /// that the change log has moved to another backend. Files that are open are kept. Returns
    /// whether no files remain.
    pub async fn remove_moved(
        &self,
        source: &str,
        is_left: impl Fn(Epoch) -> bool,
    ) -> Result<bool, LogError> {
        let slot = self.locks_for(source);
        let _lifecycle = slot.lifecycle.lock().await;
        if !self.directory.join(source).exists() {
            return Ok(true);
        }
        let epoch = match self.open_files(source).await {
            Ok(log) => {
                log.close().await;
                log.extent().tail.epoch
            }
            Err(LogError::InUse { .. }) => return Ok(false),
            // Corrupt files are left over from an interrupted removal.
            Err(LogError::Corrupt { .. }) => Epoch(0),
            Err(error) => return Err(error),
        };
        if !is_left(epoch) {
            return Ok(false);
        }
        self.remove_files(source).await.map(|()| true)
    }

    /// Registers the copy that a move created as the source's change log. A topic stays open, so it
    /// keeps its knowledge of where its entries are.
    pub async fn adopt(&self, source: &str, copy: OpenedLog) {
        let slot = self.locks_for(source);
        let _lifecycle = slot.lifecycle.lock().await;
        self.close_one(source).await;
        self.insert(source, copy);
    }

    /// Removes pgcapture's subscriptions from a topic that a change log has moved away from.
    /// Otherwise the brokers would retain the topic's messages for them.
    pub async fn leave_topic(&self, left: OpenedLog, consumers: &[String]) {
        let Some(log) = left.topic() else {
            return;
        };
        // Wait for the change log's users to finish, because it recreates the subscriptions while
        // it is open.
        let deadline = Instant::now() + READER_DRAIN_TIMEOUT;
        while !left.is_unused() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        let topic = log.topic().clone();
        if let Err(error) = log.release_topic().await {
            tracing::warn!(%topic, %error, "cannot release the change log's previous topic; the broker still \
                 retains it");
            return;
        }
        drop(left);
        for consumer in consumers {
            self.remove_subscription(&topic, consumer).await;
        }
    }
}
