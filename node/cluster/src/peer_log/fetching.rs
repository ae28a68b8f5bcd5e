//! A reader that fetches another node's change log one piece (a run of batches) at a time. It fetches only when its
//! consumer needs data and the memory budget has room.
//!
//! A streaming reader receives a full credit window of rows, whether or not its consumer reads them. Memory therefore
//! limits the number of streaming readers on a node, and any further consumers use this reader. Readers at the same
//! position share one fetch. The source's owner keeps no state for them between fetches.

use std::{collections::VecDeque, sync::Arc};

use pgcapture_actors::{
    log::{
        LogError, LogReader, Start, Tail,
        fetch_limiter::{FetchLimiter, PIECE_BYTES},
        shared_reads::{SharedRead, SharedReads},
    },
    memory::{MemoryBudget, Reservation},
};
use pgcapture_engine::{checkpoint::Checkpoint, log::batch::Batch};
use tokio::sync::watch;

use super::{peer::Peer, reader::fetch};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PieceKey {
    /// The checkpoint after which the piece starts. `None` starts at the earliest entry.
    after: Option<Checkpoint>,
    is_throttled: bool,
}

#[derive(Debug)]
struct Piece {
    /// The fetched batches, each with at least one entry.
    batches: Vec<Batch>,
    /// The end of the change log when the fetch began. If `batches` is empty, the change log has no entry
    /// between the requested position and this checkpoint.
    tail: Option<Checkpoint>,
    _reservation: Reservation,
}

impl Piece {
    fn first(&self) -> Option<Checkpoint> {
        self.batches.first()?.span.map(|(first, _)| first)
    }

    fn last(&self) -> Option<Checkpoint> {
        self.batches.last()?.span.map(|(_, last)| last)
    }
}

/// The shared fetches from one change log, and their limiter. Several connections to that change log may use them.
#[derive(Debug)]
pub(crate) struct Fetches {
    pieces: SharedReads<PieceKey, Piece>,
    limiter: FetchLimiter,
}

impl Default for Fetches {
    fn default() -> Self {
        Self {
            pieces: SharedReads::new(|piece| !piece.batches.is_empty()),
            limiter: FetchLimiter::default(),
        }
    }
}

/// Fetches the pieces of one change log.
#[derive(Debug)]
pub(super) struct Fetcher {
    peer: Peer,
    tail: watch::Receiver<Tail>,
    fetches: Arc<Fetches>,
}

impl Fetcher {
    pub(super) fn new(peer: Peer, tail: watch::Receiver<Tail>, fetches: Arc<Fetches>) -> Arc<Self> {
        Arc::new(Self {
            peer,
            tail,
            fetches,
        })
    }

    fn join(self: &Arc<Self>, key: PieceKey, memory: &MemoryBudget) -> SharedRead<Piece> {
        let fetch = || Arc::clone(self).fetch(key, memory.clone());
        self.fetches.pieces.join(key, fetch)
    }

    async fn fetch(
        self: Arc<Self>,
        key: PieceKey,
        memory: MemoryBudget,
    ) -> Result<Piece, LogError> {
        let admitted = self.fetches.limiter.admit(&memory, key.is_throttled).await;
        let tail = self.tail.borrow().last;
        let start = key.after.map_or(Start::Earliest, Start::After);
        let batches = fetch(self.peer.clone(), start, PIECE_BYTES as u64).await?;
        Ok(Piece {
            _reservation: admitted.finish(&batches),
            batches,
            tail,
        })
    }
}

#[derive(Debug)]
pub(super) struct FetchingReader {
    fetcher: Arc<Fetcher>,
    memory: MemoryBudget,
    tail: watch::Receiver<Tail>,
    position: Position,
    /// The checkpoint up to which this reader has nothing left to fetch.
    passed: Option<Checkpoint>,
    ready: VecDeque<Batch>,
    reading: Option<SharedRead<Piece>>,
}

#[derive(Clone, Copy, Debug)]
enum Position {
    /// Reading starts at this entry, which was the earliest when the reader was opened.
    Earliest(Checkpoint),
    After(Checkpoint),
}

impl FetchingReader {
    /// Opens a reader. Returns `None` if `start` cannot be resolved to a checkpoint here, in which case a streaming
    /// reader is needed.
    pub(super) async fn open(
        fetcher: &Arc<Fetcher>,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Option<Self>, LogError> {
        let position = match start {
            Start::After(checkpoint) => {
                // A fetch with zero credit transfers no batches. It only checks that the position exists.
                fetch(fetcher.peer.clone(), start, 0).await?;
                Position::After(checkpoint)
            }
            Start::Earliest => {
                let key = PieceKey {
                    after: None,
                    is_throttled: false,
                };
                let piece = loop {
                    if let Some(piece) = fetcher.join(key, memory).finish().await? {
                        break piece;
                    }
                };
                match piece.first() {
                    Some(first) => Position::Earliest(first),
                    None => return Ok(None),
                }
            }
            Start::Latest | Start::AtLsn(_) | Start::AtTime(_) => return Ok(None),
        };
        Ok(Some(Self {
            fetcher: Arc::clone(fetcher),
            memory: memory.clone(),
            tail: fetcher.tail.clone(),
            position,
            passed: position.after(),
            ready: VecDeque::new(),
            reading: None,
        }))
    }

    fn accept(&mut self, piece: &Piece, read: &SharedRead<Piece>) -> Result<(), LogError> {
        if let Position::Earliest(first) = self.position
            && piece.first() != Some(first)
        {
            return Err(LogError::Removed {
                asked: first.to_string(),
                earliest: piece.first().or(piece.tail).unwrap_or(first),
            });
        }
        self.position = piece.last().map_or(self.position, Position::After);
        self.passed = self.passed.max(piece.last().or(piece.tail));
        self.ready = piece.batches.iter().map(|it| read.share(it)).collect();
        Ok(())
    }
}

impl Position {
    const fn after(self) -> Option<Checkpoint> {
        match self {
            Self::Earliest(_) => None,
            Self::After(checkpoint) => Some(checkpoint),
        }
    }
}

#[async_trait::async_trait]
impl LogReader for FetchingReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.try_next().await? {
                return Ok(batch);
            }
            if self.tail.changed().await.is_err() {
                return Err(self.fetcher.peer.unavailable("the stream ended"));
            }
        }
    }

    /// Returns `None` only after it has returned every batch up to the latest tail that this node has seen.
    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            if let Some(reading) = &self.reading {
                let finished = reading.finish().await;
                let read = self.reading.take();
                if let Some((piece, read)) = finished?.zip(read) {
                    self.accept(&piece, &read)?;
                }
                continue;
            }
            let after = self.position.after();
            if self.tail.borrow_and_update().last <= self.passed && self.passed.is_some() {
                return Ok(None);
            }
            let key = PieceKey {
                after,
                is_throttled: true,
            };
            self.reading = Some(self.fetcher.join(key, &self.memory));
        }
    }
}
