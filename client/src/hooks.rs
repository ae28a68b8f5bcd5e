//! What a typed stream does with a gap or an undecodable row: end, or report it and continue.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{
    decode::DecodeError,
    error::{Error, Gap},
    raw_events::RawEvents,
    session::Ticket,
};

/// How to handle a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnGap {
    /// Acknowledge the gap and continue after it.
    Continue,
    /// End the stream with [`Error::Gap`]. The gap is reported again to the next session.
    Stop,
}

type OnDecodeError = Arc<dyn Fn(&DecodeError) + Send + Sync>;
type GapHook = Arc<dyn Fn(&Gap) -> OnGap + Send + Sync>;

/// A subscription's callbacks for undecodable rows and gaps.
#[derive(Clone)]
pub(crate) struct Hooks {
    /// Called for each undecodable row. If `None`, the first such row ends the stream.
    pub(crate) on_decode_error: Option<OnDecodeError>,
    pub(crate) on_gap: GapHook,
    skipped: Arc<AtomicU64>,
}

impl Default for Hooks {
    fn default() -> Self {
        Self {
            on_decode_error: None,
            on_gap: Arc::new(|_| OnGap::Stop),
            skipped: Arc::default(),
        }
    }
}

impl Hooks {
    /// Counts and reports an undecodable row, if skipping such rows is enabled.
    ///
    /// Only the 1st, 2nd, 4th, 8th and so on are logged, so that a table full of them does not
    /// flood the log.
    ///
    /// # Errors
    /// Skipping is not enabled. The stream must then end, and the row must not be acknowledged.
    pub(crate) fn skip(&self, error: DecodeError) -> Result<(), Error> {
        let Some(see) = &self.on_decode_error else {
            return Err(error.into());
        };
        let skipped = self.skipped.fetch_add(1, Ordering::Relaxed) + 1;
        if skipped.is_power_of_two() {
            tracing::warn!(%error, skipped, "acknowledged a row that could not be decoded");
        }
        see(&error);
        Ok(())
    }

    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}

/// Acknowledges an undecodable row if skipping is enabled. Otherwise ends the stream without
/// acknowledging it.
pub(crate) fn settle_undecodable<'a>(
    raw: &mut RawEvents,
    hooks: &Hooks,
    tickets: impl IntoIterator<Item = &'a Ticket>,
    error: DecodeError,
) -> Result<(), Error> {
    let skipped = hooks.skip(error);
    if skipped.is_ok() {
        tickets.into_iter().for_each(|ticket| raw.skip(ticket));
    } else {
        raw.halt();
    }
    skipped
}

pub(crate) fn settle_gap(
    raw: &mut RawEvents,
    hooks: &Hooks,
    ticket: &Ticket,
    gap: Gap,
) -> Result<(), Error> {
    match (hooks.on_gap)(&gap) {
        OnGap::Continue => {
            raw.skip(ticket);
            Ok(())
        }
        OnGap::Stop => {
            raw.halt();
            Err(Error::Gap(gap))
        }
    }
}
