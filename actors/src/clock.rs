//! Wall clock access. Only the I/O layer reads the clock; the engine takes the time as an argument.

use std::time::{SystemTime, UNIX_EPOCH};

use pgcapture_engine::lsn::PgTime;

/// Returns the current time. A time before 1970 is clamped to 1970.
#[must_use]
pub fn now() -> PgTime {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    PgTime::from_unix_micros(i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}

/// Returns the seconds elapsed since a timestamp from another machine's clock, or 0 if it is in the
/// future.
#[must_use]
pub fn seconds_since(moment: PgTime) -> f64 {
    let micros = now().0.saturating_sub(moment.0).max(0);
    std::time::Duration::from_micros(micros.unsigned_abs()).as_secs_f64()
}
