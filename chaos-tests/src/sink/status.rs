//! The fields of `sink show` and `dump ls` that the `sink` scenario uses.

use serde::Deserialize;
use serde_json::Value;

/// Mask for the WAL position in a checkpoint's LSN. The upper 12 bits hold the source's incarnation.
const WAL_BITS: u64 = (1 << 52) - 1;

#[derive(Debug, Deserialize)]
pub struct Sink {
    pub state: String,
    position: Option<String>,
    stale: Vec<Stale>,
    dump: Option<String>,
    pub error: Option<Value>,
    pub resync_error: Option<Value>,
}

#[derive(Debug, Deserialize)]
struct Stale {
    /// The stale table, or `None` if all tables are stale.
    table: Option<String>,
}

impl Sink {
    /// Whether the sink reports that the target has every transaction that committed before `lsn`.
    #[must_use]
    pub fn has_reached(&self, lsn: u64) -> bool {
        let parse = |position: &str| {
            let (high, low) = position.split('|').next()?.split_once('/')?;
            let [high, low] = [high, low].map(|half| u64::from_str_radix(half, 16).ok());
            Some((high? << 32 | low?) & WAL_BITS)
        };
        self.position.as_deref().and_then(parse) >= Some(lsn)
    }

    #[must_use]
    pub fn is_stale(&self, table: &str) -> bool {
        let mut stale = self.stale.iter();
        stale.any(|it| it.table.as_ref().is_none_or(|name| name == table))
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.state == "running" && self.stale.is_empty() && self.dump.is_none()
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Dump {
    pub(super) id: String,
    pub(super) tables: Vec<String>,
    state: String,
    rows: u64,
    pages_done: u64,
    pages_total: u64,
}

impl Dump {
    /// Returns 0 unless the dump is running and has delivered rows.
    pub(super) fn pages_left(&self) -> u64 {
        match self.state == "active" && self.rows > 0 {
            true => self.pages_total.saturating_sub(self.pages_done),
            false => 0,
        }
    }
}
