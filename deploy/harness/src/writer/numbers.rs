//! A workload that inserts rows 1, 2, 3 … sequentially. A consumer must receive every number
//! exactly once and in order.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{sql::Session, wait::TIMEOUT};

/// The number of rows that [`Numbers::more`] waits for.
const MORE: i64 = 50;

/// The pause after each row. Any fault still meets rows in flight, but a slow consumer can catch up.
const PAUSE: Duration = Duration::from_millis(5);

const RECONNECT_DELAY: Duration = Duration::from_millis(5);

/// Inserts into the table `t`, whose first column is the key, until stopped. An insert with an
/// unknown outcome is retried.
#[derive(Debug)]
pub struct Numbers {
    written: watch::Receiver<i64>,
    stop: watch::Sender<bool>,
    writing: JoinSet<()>,
}

impl Numbers {
    /// Starts writing to the URL of a [`crate::Server`] or a [`crate::Link`].
    #[must_use]
    pub fn start(url: &str) -> Self {
        let (reported, written) = watch::channel(0);
        let stop = watch::Sender::new(false);
        let mut writing = JoinSet::new();
        writing.spawn(write(url.to_owned(), reported, stop.subscribe()));
        Self {
            written,
            stop,
            writing,
        }
    }

    /// Watches the number of the last row written. Tests can use it as a logical clock.
    #[must_use]
    pub fn written(&self) -> watch::Receiver<i64> {
        self.written.clone()
    }

    /// Waits until `MORE` further rows are written, and returns the number of the last row.
    pub async fn more(&mut self) -> Result<i64> {
        let wanted = *self.written.borrow() + MORE;
        let reached = self.written.wait_for(|written| *written >= wanted);
        let reached = timeout(TIMEOUT, reached).await;
        Ok(*reached.context("timed out waiting for rows to be written")??)
    }

    /// Stops writing and returns the number of the last row.
    pub async fn stop(mut self) -> Result<i64> {
        self.stop.send_replace(true);
        let ended = self
            .writing
            .join_next()
            .await
            .context("the writer is not running")?;
        ended.context("the writer task failed")?;
        Ok(*self.written.borrow())
    }
}

async fn write(url: String, written: watch::Sender<i64>, stop: watch::Receiver<bool>) {
    let mut next = 1;
    while !*stop.borrow() {
        let Ok(session) = Session::connect(&url).await else {
            sleep(RECONNECT_DELAY).await;
            continue;
        };
        while !*stop.borrow() {
            let row = format!("INSERT INTO t VALUES ({next}) ON CONFLICT DO NOTHING");
            if session.sql(&row).await.is_err() {
                break;
            }
            written.send_replace(next);
            next += 1;
            sleep(PAUSE).await;
        }
    }
}
