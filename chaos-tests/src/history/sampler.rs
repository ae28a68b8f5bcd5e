//! Samples the slot's confirmed LSN and the durable LSN many times a second.
//!
//! The durable LSN is that of a node's change log, or the consumer's position if the slot waits for
//! the consumer.
//!
//! The slot is read first. While the durable LSN is unavailable, the highest confirmed LSN is kept
//! and then paired with the next durable LSN. This checks that everything confirmed before a crash
//! survived it.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use pgcapture_harness::{Session, page};
use tokio::{sync::watch, time::timeout};

use super::{event::Event, recorder::Recorder};
use crate::{consumer::Progress, task_group::PhaseSignal};

/// Timeout for fetching the durable LSN.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

const DURABLE_METRIC: &str = "pgcapture_log_durable_lsn_bytes";

/// The default sampling interval.
pub(crate) const DEFAULT_INTERVAL: Duration = Duration::from_millis(50);

/// Selects the highest confirmed LSN of the persistent logical slots, as an integer. A temporary
/// slot is a reader's copy and is dropped with its session, so it confirms nothing permanently.
const CONFIRMED: &str = "SELECT max(confirmed_flush_lsn - '0/0')::bigint
    FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";

/// The source of the durable LSN.
#[derive(Debug)]
pub(crate) enum Durable {
    /// A node's change log, read from the metrics endpoint at this address.
    InLog(String),
    /// The highest LSN that a consumer has received.
    Consumed(watch::Receiver<Progress>),
}

impl Durable {
    /// Returns `None` if there is no durable LSN yet or the node does not respond.
    async fn lsn(&self) -> Option<u64> {
        let lsn = match self {
            Self::InLog(metrics) => {
                let page = timeout(METRICS_TIMEOUT, page(metrics, "/metrics")).await;
                metric(&page.ok()?.ok()?, DURABLE_METRIC)?
            }
            Self::Consumed(progress) => progress.borrow().lsn,
        };
        (lsn > 0).then_some(lsn)
    }
}

/// Records samples until it is stopped.
pub(crate) async fn sample(
    dsn: String,
    durable: Durable,
    every: Duration,
    recorder: Arc<Recorder>,
    shift: PhaseSignal,
) -> Result<()> {
    let mut sql = Session::connect_with_retry(&dsn).await?;
    let mut pending: Option<u64> = None;
    loop {
        match sql.client.query_one(CONFIRMED, &[]).await {
            Ok(row) => {
                let confirmed: Option<i64> = row.try_get(0)?;
                pending = pending.max(confirmed.map(i64::unsigned_abs));
            }
            Err(_) if sql.client.is_closed() => sql = Session::connect_with_retry(&dsn).await?,
            // The server is terminating this session. The next poll will find it closed.
            Err(_) => {}
        }
        if let Some(confirmed) = pending
            && let Some(durable) = durable.lsn().await
        {
            recorder.record(Event::Sampled { confirmed, durable })?;
            pending = None;
        }
        if !shift.sleep(every).await {
            return Ok(());
        }
    }
}

/// Parses a gauge from a metrics page. With several series, returns the maximum.
fn metric(text: &str, name: &str) -> Option<u64> {
    let of_line = |line: &str| {
        let rest = line.strip_prefix(name)?;
        let is_whole_name = rest.starts_with('{') || rest.starts_with(' ');
        let value: f64 = rest.rsplit(' ').next()?.parse().ok()?;
        // The values are integers below 2^53, which an f64 holds exactly.
        (is_whole_name && value >= 0.0).then_some(value as u64)
    };
    text.lines().filter_map(of_line).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gauge_is_matched_by_its_full_name() {
        let text = "# TYPE a gauge\na_longer 9\na{source=\"x\"} 41\na{source=\"y\"} 42\n";
        assert_eq!(metric(text, "a"), Some(42));
        assert_eq!(metric("b 1.5e1\n", "b"), Some(15));
        assert_eq!(metric(text, "c"), None);
    }
}
