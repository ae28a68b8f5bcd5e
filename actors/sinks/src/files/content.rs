//! The content of a file to commit. JSON lines that do not fit in memory are encoded a second time
//! while they are written.

use std::sync::Arc;

use bytes::Bytes;
use pgcapture_engine::{
    codes::sink,
    lsn::PgTime,
    sink::{
        error::SinkError,
        event::{Batch, Body},
    },
};
use tokio::sync::mpsc;

use super::store::Store;
use crate::{
    blocking::blocking,
    format::{self, Output, Unencodable},
    sink::Target,
};

/// The encoder hands its text to the store in pieces of about this size.
const PIECE_BYTES: usize = 256 << 10;

pub(super) enum Content {
    Encoded(Bytes),
    Streamed {
        lines: Arc<Lines>,
        /// The size that the lines had when they were checked.
        bytes: usize,
    },
}

/// The events of one file in a JSON format.
pub(super) struct Lines {
    pub(super) target: Arc<Target>,
    pub(super) batch: Arc<Batch>,
    pub(super) indexes: Vec<usize>,
    pub(super) now: PgTime,
}

impl Lines {
    /// Appends a line for each event, for as long as `is_wanted`. Returns the events that the format
    /// cannot hold, with the reasons.
    pub(super) fn encode(
        &self,
        out: &mut Output,
        is_wanted: impl Fn() -> bool,
    ) -> Vec<(usize, String)> {
        let mut encoder = format::encoder(&self.target, &self.target.names.source);
        let mut rejected = Vec::new();
        for &index in self.indexes.iter().take_while(|_| is_wanted()) {
            let event = self.batch.events.get(index);
            let Some(event) = event.filter(|it| !matches!(it.body, Body::Schema(_))) else {
                continue;
            };
            match encoder.event(event, self.now, out) {
                Ok(()) => out.push('\n'),
                Err(Unencodable(reason)) => rejected.push((index, reason)),
            }
            out.flush();
        }
        rejected
    }

    /// Blocks until `pieces` has taken all lines, or is closed.
    fn send(&self, pieces: &mpsc::Sender<Bytes>) -> Result<(), SinkError> {
        let sender = pieces.clone();
        // The store closes the channel only when it fails, and then reports the error itself.
        let send = move |text: String| drop(sender.blocking_send(text.into()));
        let mut out = Output::streamed(PIECE_BYTES, send.clone());
        let rejected = self.encode(&mut out, || !pieces.is_closed());
        send(out.into_text());
        match rejected.into_iter().next() {
            Some((_, reason)) => Err(SinkError::new(&sink::INCOMPATIBLE, reason)),
            None => Ok(()),
        }
    }
}

impl Content {
    /// Returns whether the write needs buffers of several megabytes.
    pub(super) const fn needs_buffers(&self) -> bool {
        matches!(self, Self::Streamed { bytes, .. } if *bytes > PIECE_BYTES)
    }

    /// Writes a file with a unique name. After a failure the file can be incomplete.
    pub(super) async fn write(&self, store: &dyn Store, path: &str) -> Result<(), SinkError> {
        let lines = match self {
            Self::Encoded(content) => return store.write(path, content.clone()).await,
            Self::Streamed { lines, .. } => Arc::clone(lines),
        };
        let (sender, pieces) = mpsc::channel(1);
        // A store that has timed out may still hold the channel, so its error must not wait for the encoder.
        let sent = async { Ok(blocking(move || lines.send(&sender)).await) };
        let (sent, ()) = tokio::try_join!(sent, store.write_pieces(path, pieces))?;
        sent?
    }
}
