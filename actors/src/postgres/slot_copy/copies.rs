//! Double-buffered catch-up with two alternating slot copies. The server decodes a chunk on one
//! copy while it sends the rows of the other.
//!
//! PostgreSQL decodes a whole chunk, and advances the copy, before it sends the first row. When the
//! first rows arrive, the second copy is recreated from the current one. It then starts at the end
//! of the current chunk, without decoding anything twice. If no slot is free for a second copy, a
//! single copy is used.

use pgcapture_engine::lsn::Lsn;

use super::{ChunkReader, SlotCopy, SlotCopyError, SlotCopyOptions};
use crate::postgres::{Config, Connection, PgError, Replication, quote_literal};

/// The copy that is being read, and a second copy that prefetches the next chunk. Dropping this
/// value ends both sessions.
#[derive(Debug)]
pub struct SlotCopies {
    /// The copies swap roles, so either session may be the one that holds the lock.
    current: SlotCopy,
    ahead: Option<PrefetchCopy>,
}

/// The prefetching copy.
#[derive(Debug)]
struct PrefetchCopy {
    copy: SlotCopy,
    has_slot: bool,
}

impl SlotCopies {
    /// Takes the lock and creates the first copy. Also opens the session for the second copy, which
    /// is created later.
    ///
    /// # Errors
    ///
    /// Same as [`SlotCopy::open`].
    pub async fn open(config: &Config, options: SlotCopyOptions) -> Result<Self, SlotCopyError> {
        let current = SlotCopy::open(config, options.clone()).await?;
        let connection = super::connect(config, &options).await?;
        let mut copy = SlotCopy::without_slot(connection, options);
        copy.position = current.position();
        let has_slot = false;
        let ahead = Some(PrefetchCopy { copy, has_slot });
        Ok(Self { current, ahead })
    }

    /// Terminates both sessions and the backends in `others`, even in the middle of a chunk. On
    /// return, the lock, the copies and their temporary space are released. Dropping also releases
    /// them, but only after the server's next disconnect check.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be made. The server then detects the disconnect on its own.
    pub async fn terminate(self, config: &Config, others: &[i32]) -> Result<(), PgError> {
        let ahead = self.ahead.as_ref().map(|ahead| ahead.copy.backend_pid);
        let ours = [Some(self.current.backend_pid), ahead];
        let pids: Vec<i32> = ours
            .into_iter()
            .flatten()
            .chain(others.iter().copied())
            .collect();
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.terminate_sessions(&pids).await
    }

    /// Skips the transactions committed before `to`. Call this before the first chunk.
    pub async fn skip_to(&mut self, to: Lsn) -> Result<(), PgError> {
        let copy = &mut self.current;
        if to > copy.position {
            let sql = format!(
                "SELECT pg_replication_slot_advance({}, '{to}')",
                quote_literal(&copy.name)
            );
            copy.reader.wire.query(&sql).await?;
            copy.position = copy.query_position().await?;
        }
        Ok(())
    }

    /// Returns the position of the current copy.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.current.position()
    }

    /// Returns whether a requested chunk has not been read yet.
    #[must_use]
    pub const fn is_requested(&self) -> bool {
        self.current.is_requested
    }

    /// Returns how many chunks can use temporary space on the source at the same time.
    #[must_use]
    pub const fn chunk_count_max(&self) -> u64 {
        if self.ahead.is_some() { 2 } else { 1 }
    }

    /// Requests the chunk up to `upto` without waiting for it.
    pub async fn request(&mut self, upto: Lsn) -> Result<(), PgError> {
        self.current.request(upto).await
    }

    /// Waits for the requested chunk. Use the second value to request the following chunk.
    ///
    /// # Errors
    ///
    /// After an error, open new copies.
    pub async fn begin(&mut self) -> Result<(ChunkReader<'_>, NextChunk<'_>), PgError> {
        let next = NextChunk {
            current_slot: self.current.name.clone(),
            from: self.current.position(),
            ahead: &mut self.ahead,
        };
        Ok((self.current.begin().await?, next))
    }

    /// Switches to the prefetched chunk, if one was requested.
    ///
    /// # Errors
    ///
    /// [`PgError::Protocol`] if that chunk starts after the end of the previous one.
    pub fn swap(&mut self) -> Result<(), PgError> {
        let reached = self.current.position();
        let Some(ahead) = self.ahead.as_mut().filter(|ahead| ahead.copy.is_requested) else {
            return Ok(());
        };
        if ahead.copy.position() > reached {
            let begins = ahead.copy.position();
            let what =
                format!("a chunk begins at {begins}, but the previous chunk ended at {reached}");
            return Err(PgError::Protocol(what));
        }
        std::mem::swap(&mut self.current, &mut ahead.copy);
        ahead.has_slot = true;
        Ok(())
    }
}

/// A handle for prefetching the chunk after the current one.
#[derive(Debug)]
pub struct NextChunk<'a> {
    current_slot: String,
    /// The start of the current chunk.
    from: Lsn,
    ahead: &'a mut Option<PrefetchCopy>,
}

impl NextChunk<'_> {
    /// Recreates the second copy at the end of the current chunk, and returns its position. Call
    /// this after the chunk's first rows have arrived. Returns `None` if the next chunk cannot be
    /// prefetched. If the second copy could not be created, it is not tried again.
    pub async fn prepare(&mut self) -> Result<Option<Lsn>, PgError> {
        let Some(ahead) = self.ahead.as_mut() else {
            return Ok(None);
        };
        match ahead.recreate_from(&self.current_slot).await {
            Ok(position) if position > self.from => Ok(Some(position)),
            // The server sent rows before advancing the copy, so a prefetch would read the same
            // chunk again.
            Ok(_) => Ok(None),
            Err(SlotCopyError::Pg(error)) => Err(error),
            Err(reason) => {
                tracing::debug!(%reason, "reading chunks sequentially, without prefetching");
                *self.ahead = None;
                Ok(None)
            }
        }
    }

    /// Requests the chunk from the second copy's position up to `upto`.
    pub async fn request(&mut self, upto: Lsn) -> Result<(), PgError> {
        match self.ahead.as_mut() {
            Some(ahead) => ahead.copy.request(upto).await,
            None => Ok(()),
        }
    }
}

impl PrefetchCopy {
    async fn recreate_from(&mut self, behind: &str) -> Result<Lsn, SlotCopyError> {
        let copy = &mut self.copy;
        if std::mem::take(&mut self.has_slot) {
            let name = quote_literal(&copy.name);
            let sql = format!("SELECT pg_drop_replication_slot({name})");
            copy.reader.wire.query(&sql).await?;
        }
        let position = copy.copy_from(behind).await?;
        self.has_slot = true;
        Ok(position)
    }
}
