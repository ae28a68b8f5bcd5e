//! Two copies of a slot that take turns: the server collects a chunk for one while it sends the
//! rows of the other.
//!
//! PostgreSQL collects a chunk before it sends a row of it, and has moved the copy by then. So once
//! the first rows of a chunk are here, the other copy is made anew from the one that is read: it
//! stands at the end of this chunk, and nothing is decoded a second time to get there. Where there
//! is no slot for a second copy, one does alone.

use pgcapture_engine::lsn::Lsn;

use super::{ChunkReader, SlotCopy, SlotCopyError, SlotCopyOptions};
use crate::postgres::{Config, Connection, PgError, Replication, quote_literal};

/// One copy that is read, and one that is ahead of it. Dropping it ends both.
#[derive(Debug)]
pub struct SlotCopies {
    /// Holds the lock, whichever copy it is.
    current: SlotCopy,
    ahead: Option<Ahead>,
}

/// The other copy.
#[derive(Debug)]
struct Ahead {
    copy: SlotCopy,
    has_slot: bool,
}

impl SlotCopies {
    /// Takes the lock and makes the first copy; connects for the second one, which is made later.
    ///
    /// # Errors
    ///
    /// As for [`SlotCopy::open`].
    pub async fn open(config: &Config, options: SlotCopyOptions) -> Result<Self, SlotCopyError> {
        let current = SlotCopy::open(config, options.clone()).await?;
        let connection = super::connect(config, &options).await?;
        let mut copy = SlotCopy::without_slot(connection, options);
        copy.position = current.position();
        let has_slot = false;
        let ahead = Some(Ahead { copy, has_slot });
        Ok(Self { current, ahead })
    }

    /// Ends both sessions, and those of `others`, even where the server is in the middle of a chunk:
    /// on return the lock, the copies and their space are free. Dropping does so too, but only once
    /// the server has looked for us.
    ///
    /// # Errors
    ///
    /// When the server cannot be told; it notices by itself then.
    pub async fn end(self, config: &Config, others: &[i32]) -> Result<(), PgError> {
        let ahead = self.ahead.as_ref().map(|ahead| ahead.copy.backend_pid);
        let ours = [Some(self.current.backend_pid), ahead];
        let pids: Vec<i32> = ours
            .into_iter()
            .flatten()
            .chain(others.iter().copied())
            .collect();
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.end_sessions(&pids).await
    }

    /// Leaves out the transactions that commit before `to`. Call it before the first chunk.
    ///
    /// # Errors
    ///
    /// What the server reports.
    pub async fn skip_to(&mut self, to: Lsn) -> Result<(), PgError> {
        let copy = &mut self.current;
        if to > copy.position {
            let sql = format!(
                "SELECT pg_replication_slot_advance({}, '{to}')",
                quote_literal(&copy.name)
            );
            copy.reader.wire.query(&sql).await?;
            copy.position = copy.ask_position().await?;
        }
        Ok(())
    }

    /// Returns where the copy that is read stands.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.current.position()
    }

    /// Tells whether a chunk was asked for that was not read yet.
    #[must_use]
    pub const fn is_requested(&self) -> bool {
        self.current.is_requested
    }

    /// Returns how many chunks may take space on the source at a time.
    #[must_use]
    pub const fn chunk_count_max(&self) -> u64 {
        if self.ahead.is_some() { 2 } else { 1 }
    }

    /// Asks for the chunk up to `upto`; does not wait for it.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn request(&mut self, upto: Lsn) -> Result<(), PgError> {
        self.current.request(upto).await
    }

    /// Waits for the chunk that was asked for. The second value asks for the one behind it.
    ///
    /// # Errors
    ///
    /// What the server reports; open others then.
    pub async fn begin(&mut self) -> Result<(ChunkReader<'_>, NextChunk<'_>), PgError> {
        let next = NextChunk {
            behind: self.current.name.clone(),
            from: self.current.position(),
            ahead: &mut self.ahead,
        };
        Ok((self.current.begin().await?, next))
    }

    /// Goes on to the chunk that was asked for behind the one that was just read, if one was.
    ///
    /// # Errors
    ///
    /// [`PgError::Protocol`] when it does not begin where the other one ended.
    pub fn turn(&mut self) -> Result<(), PgError> {
        let reached = self.current.position();
        let Some(ahead) = self.ahead.as_mut().filter(|ahead| ahead.copy.is_requested) else {
            return Ok(());
        };
        if ahead.copy.position() > reached {
            let begins = ahead.copy.position();
            let what = format!("a chunk begins at {begins}, the one before ended at {reached}");
            return Err(PgError::Protocol(what));
        }
        std::mem::swap(&mut self.current, &mut ahead.copy);
        ahead.has_slot = true;
        Ok(())
    }
}

/// The chunk behind the one that is read.
#[derive(Debug)]
pub struct NextChunk<'a> {
    behind: String,
    /// Where the chunk that is read began.
    from: Lsn,
    ahead: &'a mut Option<Ahead>,
}

impl NextChunk<'_> {
    /// Moves the other copy behind the chunk whose first rows have arrived, and returns where it
    /// stands; `None` when there is no second copy to be had: it is not asked for again.
    ///
    /// # Errors
    ///
    /// What the server reports.
    pub async fn place(&mut self) -> Result<Option<Lsn>, PgError> {
        let Some(ahead) = self.ahead.as_mut() else {
            return Ok(None);
        };
        match ahead.place(&self.behind).await {
            Ok(position) if position > self.from => Ok(Some(position)),
            // The server sends before it has collected: it would be the same chunk again.
            Ok(_) => Ok(None),
            Err(SlotCopyError::Pg(error)) => Err(error),
            Err(reason) => {
                tracing::debug!(%reason, "chunks are read one after the other");
                *self.ahead = None;
                Ok(None)
            }
        }
    }

    /// Asks for the chunk up to `upto` from where the copy was placed.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn request(&mut self, upto: Lsn) -> Result<(), PgError> {
        match self.ahead.as_mut() {
            Some(ahead) => ahead.copy.request(upto).await,
            None => Ok(()),
        }
    }
}

impl Ahead {
    async fn place(&mut self, behind: &str) -> Result<Lsn, SlotCopyError> {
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
