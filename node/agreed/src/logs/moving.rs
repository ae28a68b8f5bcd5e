//! The second log that a source has while its log is moved, and the one that it leaves behind.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::log::{
    ChangeLog, LogError,
    embedded::EmbeddedLog,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::{checkpoint::Epoch, log_place::LogPlace};
use tokio::time::{Instant, sleep};

use super::{Logs, open::Open};

/// Readers have left a log this long after it has moved, but for those of consumers that take nothing.
const LEFT_AFTER: Duration = Duration::from_secs(2);

/// How often that is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl Logs {
    /// Opens the log of a source at a place where it is not yet; nobody else gets it. The caller closes it.
    ///
    /// # Errors
    ///
    /// As [`EmbeddedLog::open`] and [`PulsarLog::open`].
    pub async fn open_beside(
        &self,
        source: &str,
        place: &LogPlace,
        owner: &str,
    ) -> Result<Open, LogError> {
        let Some(topic) = place.topic() else {
            let slot = self.slot(source);
            let _judging = slot.judging.lock().await;
            return self.open_files(source).await.map(Open::Embedded);
        };
        let options = PulsarLogOptions {
            source: source.to_owned(),
            is_followed: place.is_followed(),
            ..self.topic_options(topic, owner)
        };
        PulsarLog::open(options).await.map(Open::Pulsar)
    }

    async fn open_files(&self, source: &str) -> Result<Arc<EmbeddedLog>, LogError> {
        let (directory, options) = (self.directory.join(source), self.embedded_options(source));
        let opened = tokio::task::spawn_blocking(|| EmbeddedLog::open(directory, options)).await;
        opened.map_err(|error| self.io("open", source, std::io::Error::other(error)))?
    }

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

    /// Returns the log of a source as it is open now.
    #[must_use]
    pub fn opened(&self, source: &str) -> Option<Open> {
        self.lock().get(source).cloned()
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
