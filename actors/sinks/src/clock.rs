//! The wall clock.

use pgcapture_engine::lsn::PgTime;

pub(crate) fn now() -> PgTime {
    PgTime::from_unix_micros(jiff::Timestamp::now().as_microsecond())
}
