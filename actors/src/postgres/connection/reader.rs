//! Paced socket reads: on readiness normally, and on a timer while data arrives quickly.
//!
//! [`ReadPace`] makes the decision, and this module supplies the socket and the clock. During a
//! read delay the socket is removed from epoll, so that the server's sends cause no wakeups.

use std::time::Duration;

use pgcapture_engine::slot::read_pace::{Pace, ReadPace, ReadPaceOptions};
use tokio::time::Instant;

use super::{frame_turn::FrameTurn, read_delay::ReadDelay, wire::Wire};
use crate::{memory::CaptureShare, postgres::error::PgError};

/// If the buffer has less free space than this, return the buffered data before reading more.
const SPARE_BYTES_MIN: usize = 64 * 1024;

/// A connection with its read pacing state.
#[derive(Debug)]
pub(in crate::postgres) struct Reader {
    pub(in crate::postgres) wire: Wire,
    pub(in crate::postgres) pace: ReadPace,
    delay: ReadDelay,
    turn: Option<FrameTurn>,
    started: Instant,
    last_arrival: Instant,
    idle_timeout: Duration,
}

impl Reader {
    pub(in crate::postgres) fn new(
        wire: Wire,
        pace: ReadPaceOptions,
        idle_timeout: Duration,
    ) -> Self {
        // Adapt the default pacing to the transport. Any other pacing was configured explicitly.
        let pace = if wire.is_unix && pace == ReadPaceOptions::TCP {
            ReadPaceOptions::UNIX
        } else {
            pace
        };
        Self {
            wire,
            pace: ReadPace::new(pace),
            delay: ReadDelay::default(),
            turn: None,
            started: Instant::now(),
            last_arrival: Instant::now(),
            idle_timeout,
        }
    }

    /// Keeps the receive buffer within a source's share of the memory.
    pub(in crate::postgres) fn with_share(mut self, share: Option<CaptureShare>) -> Self {
        self.turn = share.map(FrameTurn::new);
        self
    }

    pub(in crate::postgres) fn is_waiting_for_memory(&self) -> bool {
        self.turn.as_ref().is_some_and(FrameTurn::is_waiting)
    }

    /// Restarts the inactivity timeout, for a caller that begins to wait for a response.
    pub(in crate::postgres) fn reset_idle_timeout(&mut self) {
        self.last_arrival = Instant::now();
    }

    /// Performs one paced read, which may find no data after a read delay. Cancellation-safe.
    pub(in crate::postgres) async fn fill(&mut self) -> Result<(), PgError> {
        if let Some(turn) = &mut self.turn
            && turn.admit(&mut self.wire.inbound).await?
        {
            self.reset_idle_timeout();
        }
        if self.delay.is_started() {
            self.delay.wait().await.map_err(PgError::Io)?;
            let (count, was_filled) = self.drain(0)?;
            return self.after_read(count, was_filled);
        }
        let transport = &self.wire.transport;
        let room = self.wire.inbound.spare_capacity()?;
        let room_bytes = room.len();
        let deadline = self.last_arrival + self.idle_timeout;
        let count = match tokio::time::timeout_at(deadline, transport.read(room)).await {
            Ok(count) => count.map_err(PgError::Io)?,
            Err(_elapsed) => {
                let waited = self.idle_timeout;
                return Err(PgError::IdleTimeout { waited });
            }
        };
        if count == 0 {
            return Err(PgError::Closed);
        }
        self.wire.inbound.filled(count);
        if self.pace.is_fast() && self.wire.transport.is_tls() {
            let (count, was_filled) = self.drain(count)?;
            return self.after_read(count, was_filled);
        }
        self.after_read(count, count == room_bytes)
    }

    /// Reads available data until the buffer is full. `total` is the number of bytes already read.
    /// The loop is needed because TLS returns one record per read.
    fn drain(&mut self, mut total: usize) -> Result<(usize, bool), PgError> {
        loop {
            // The next call waits for a turn before the buffer grows for a large frame.
            if total > 0 && self.wire.inbound.must_grow()? {
                return Ok((total, true));
            }
            let room = self.wire.inbound.spare_capacity()?;
            let room_bytes = room.len();
            if total > 0 && room_bytes < SPARE_BYTES_MIN {
                return Ok((total, true));
            }
            let count = match self.wire.transport.try_read(room).map_err(PgError::Io)? {
                Some(0) if total == 0 => return Err(PgError::Closed),
                // Deliver the server's final messages before reporting EOF.
                None | Some(0) => return Ok((total, false)),
                Some(count) => count,
            };
            self.wire.inbound.filled(count);
            total += count;
            if count < room_bytes && !self.wire.transport.is_tls() {
                return Ok((total, false));
            }
        }
    }

    fn after_read(&mut self, count: usize, was_filled: bool) -> Result<(), PgError> {
        let now = Instant::now();
        if count > 0 {
            self.last_arrival = now;
        }
        let pace = self.pace.after_read(count, was_filled, now - self.started);
        if let Pace::Delay(delay) = pace {
            // Start the delay now, so that the time spent handling the events counts towards it.
            self.delay.start(delay).map_err(PgError::Io)?;
            self.wire.transport.ignore_wakeups();
        }
        Ok(())
    }
}
