//! Compares the slot's confirmed position with the durable one, many times a second: that of a node's log,
//! or of the consumer where the slot waits for it.
//!
//! The slot is read first. While there is no other, the largest slot position seen is kept and paired
//! with the first durable position after it: what was confirmed before a crash must have survived it.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use pgcapture_world::{Session, page};
use tokio::{sync::watch, time::timeout};

use super::{event::Event, recorder::Recorder};
use crate::{consumer::Progress, crew::Shift};

/// How long the question for the durable position may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The metric that tells it.
const DURABLE_METRIC: &str = "pgcapture_log_durable_lsn_bytes";

/// The usual pause between two samples.
pub(crate) const OFTEN: Duration = Duration::from_millis(50);

/// Positions of lasting logical slots, as a number. A temporary slot is a reader's copy and dies with
/// its session; it confirms nothing for good.
const CONFIRMED: &str = "SELECT max(confirmed_flush_lsn - '0/0')::bigint
    FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";

/// Where the durable position is asked for.
#[derive(Debug)]
pub(crate) enum Durable {
    /// That of a node's log, at the address of its metrics.
    InLog(String),
    /// What a consumer has.
    Consumed(watch::Receiver<Progress>),
}

impl Durable {
    /// `None` while there is none yet, or the node does not answer.
    async fn lsn(&self) -> Option<u64> {
        let lsn = match self {
            Self::InLog(metrics) => {
                let page = timeout(ANSWER_WITHIN, page(metrics, "/metrics")).await;
                metric(&page.ok()?.ok()?, DURABLE_METRIC)?
            }
            Self::Consumed(progress) => progress.borrow().lsn,
        };
        (lsn > 0).then_some(lsn)
    }
}

/// Samples until it is told to stop.
pub(crate) async fn sample(
    dsn: String,
    durable: Durable,
    every: Duration,
    recorder: Arc<Recorder>,
    shift: Shift,
) -> Result<()> {
    let mut sql = Session::connect_again(&dsn).await?;
    let mut pending: Option<u64> = None;
    loop {
        match sql.client.query_one(CONFIRMED, &[]).await {
            Ok(row) => {
                let confirmed: Option<i64> = row.try_get(0)?;
                pending = pending.max(confirmed.map(i64::unsigned_abs));
            }
            Err(_) if sql.client.is_closed() => sql = Session::connect_again(&dsn).await?,
            // The server is ending this session; the next look finds it closed.
            Err(_) => {}
        }
        if let Some(confirmed) = pending
            && let Some(durable) = durable.lsn().await
        {
            recorder.record(Event::Sampled { confirmed, durable })?;
            pending = None;
        }
        if !shift.lasts(every).await {
            return Ok(());
        }
    }
}

/// Reads one gauge; the largest of several series.
fn metric(text: &str, name: &str) -> Option<u64> {
    let of_line = |line: &str| {
        let rest = line.strip_prefix(name)?;
        let is_whole_name = rest.starts_with('{') || rest.starts_with(' ');
        let value: f64 = rest.rsplit(' ').next()?.parse().ok()?;
        // Whole numbers below 2^53: exact in an f64.
        (is_whole_name && value >= 0.0).then_some(value as u64)
    };
    text.lines().filter_map(of_line).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gauge_is_read_by_its_whole_name() {
        let text = "# TYPE a gauge\na_longer 9\na{source=\"x\"} 41\na{source=\"y\"} 42\n";
        assert_eq!(metric(text, "a"), Some(42));
        assert_eq!(metric("b 1.5e1\n", "b"), Some(15));
        assert_eq!(metric(text, "c"), None);
    }
}
