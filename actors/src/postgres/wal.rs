//! Reads the write-ahead log through a physical walsender, as messages of pgoutput.
//!
//! The engine's [`WalReader`] decides; here are the stream and the questions to the catalog. The stream has no slot of its
//! own: the logical slot keeps the log, and [`HeldSlot`] moves it. No flushed position is reported, so no commit waits for us.

mod error;
mod facts;
mod held_slot;
mod server;

use std::{collections::VecDeque, ops::Range, time::Duration};

use pgcapture_engine::{
    lsn::Lsn,
    wal::{Step, WalReader, WalReaderOptions},
};
use tokio::time::{Instant, sleep};

use self::server::WalServer;
pub use self::{
    error::WalError,
    held_slot::HeldSlot,
    server::{identity, try_wal},
};
use super::{Config, Connection, PgError, ReplicationEvent, ReplicationStream};

/// A commit is in the log before others see it: for microseconds, or until a synchronous standby has it.
const VISIBLE_MAX: Duration = Duration::from_secs(2);
const VISIBLE_LOOK: Duration = Duration::from_millis(2);

/// What to read.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The logical slot.
    pub slot: String,
    /// Publication.
    pub publication: String,
    /// First position wanted; the slot's confirmed position if that is later.
    pub start: Lsn,
    /// Bytes of changes of open transactions that are held.
    pub buffer_bytes_max: usize,
}

/// See the module. `control` is always the same session for SQL, in the slot's database.
#[derive(Debug)]
pub struct WalStream {
    /// What is made of the bytes.
    pub reader: WalReader,
    stream: ReplicationStream,
    /// Where the bytes that are not read yet lie in what was received.
    pieces: VecDeque<Range<usize>>,
    server: WalServer,
    server_end: Lsn,
    is_from_standby: bool,
    sender_end: Lsn,
    options: WalOptions,
}

impl WalStream {
    /// Begins at the slot's restart position.
    ///
    /// # Errors
    ///
    /// [`WalError`].
    pub async fn open(
        config: &Config,
        control: &mut Connection,
        mut options: WalOptions,
    ) -> Result<Self, WalError> {
        let server = WalServer::look(config, control).await?;
        let walsender = server.connect(None).await?;
        let slot = facts::slot(control, &options.slot).await?;
        options.start = options.start.max(slot.confirmed);
        let facts = facts::read(control, &options.publication, &slot).await?;
        let reader = WalReaderOptions {
            format: server.format,
            layout: server.place.layout,
            database: server.place.database,
            restart: slot.restart,
            start: options.start,
            buffer_bytes_max: options.buffer_bytes_max,
        };
        let reader = WalReader::new(reader, &facts);
        Ok(Self {
            stream: walsender
                .start_physical(&options.slot, reader.wanted())
                .await?,
            reader,
            pieces: VecDeque::new(),
            server_end: server.place.end,
            is_from_standby: false,
            sender_end: Lsn::ZERO,
            server,
            options,
        })
    }

    /// Returns the position before which every transaction was returned; `None` in the middle of one, and
    /// until the first wanted one is reached.
    #[must_use]
    pub fn passed(&self) -> Option<Lsn> {
        Some(self.reader.passed())
            .filter(|passed| *passed >= self.options.start && !self.reader.is_in_transaction())
    }

    /// Returns the end of the server's WAL as last heard.
    #[must_use]
    pub const fn server_end(&self) -> Lsn {
        self.server_end
    }

    /// Returns the end of the WAL of whoever sends it, as last heard.
    #[must_use]
    pub const fn sender_end(&self) -> Lsn {
        self.sender_end
    }

    /// Tells whether a standby sends.
    #[must_use]
    pub const fn is_from_standby(&self) -> bool {
        self.is_from_standby
    }

    /// Has a standby send the rest; call it when [`Self::next`] has nothing. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// Why it cannot; the stream goes on as it was.
    pub async fn read_from_standby(&mut self, standby: Config) -> Result<(), WalError> {
        self.server
            .check_standby(&standby, &self.options.slot, self.reader.wanted())
            .await?;
        self.begin_anew(Some(&standby)).await
    }

    /// Has the primary send the rest, after an error of a standby too.
    ///
    /// # Errors
    ///
    /// [`WalError`].
    pub async fn read_from_primary(&mut self) -> Result<(), WalError> {
        self.begin_anew(None).await
    }

    /// Waits for more of the log, or a sign of life; call it when [`Self::next`] has nothing. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// What the server reports, or a lost connection.
    pub async fn receive(&mut self) -> Result<(), PgError> {
        let mut received = self.stream.receive().await?;
        let all = received.byte_count();
        while let Some(event) = received.next() {
            if let ReplicationEvent::Data {
                payload,
                server_end,
                ..
            } = event
            {
                let end = all - received.byte_count();
                self.pieces.push_back(end - payload.len()..end);
                self.server_end = self.server_end.max(server_end);
                self.sender_end = server_end;
            }
        }
        Ok(())
    }

    /// Returns the next message that what was received makes.
    ///
    /// # Errors
    ///
    /// [`WalError`].
    #[inline]
    pub async fn next(&mut self, control: &mut Connection) -> Result<Option<&[u8]>, WalError> {
        while let Some(piece) = self.pieces.front_mut() {
            let mut input = self
                .stream
                .handed_out()
                .get(piece.clone())
                .unwrap_or_default();
            let step = self.reader.step(&mut input);
            piece.start = piece.end - input.len();
            match step? {
                Step::Message => return Ok(Some(self.reader.message())),
                Step::Read => drop(self.pieces.pop_front()),
                // Only the primary is certain to have kept it.
                Step::Rewind => Box::pin(self.read_from_primary()).await?,
                Step::Learn(xid) => Box::pin(self.learn(control, xid, true)).await?,
                Step::LearnIfCommitted(xid) => Box::pin(self.learn(control, xid, false)).await?,
            }
        }
        Ok(None)
    }

    async fn begin_anew(&mut self, standby: Option<&Config>) -> Result<(), WalError> {
        let walsender = self.server.connect(standby).await?;
        self.stream = walsender
            .start_physical(&self.options.slot, self.reader.wanted())
            .await?;
        self.pieces.clear();
        (self.is_from_standby, self.sender_end) = (standby.is_some(), Lsn::ZERO);
        Ok(())
    }

    async fn learn(
        &mut self,
        control: &mut Connection,
        xid: u32,
        is_committed: bool,
    ) -> Result<(), WalError> {
        let began = Instant::now();
        while !facts::snapshot(control).await?.sees(xid) {
            if !is_committed && facts::cannot_have_committed(control, xid).await? {
                self.reader.dismiss(xid);
                return Ok(());
            }
            if began.elapsed() > VISIBLE_MAX {
                return Err(WalError::NotVisible(xid));
            }
            sleep(VISIBLE_LOOK.max(began.elapsed() / 4)).await;
        }
        let slot = facts::slot(control, &self.options.slot).await?;
        if slot.confirmed > self.reader.passed().max(self.options.start) {
            return Err(WalError::Moved(slot.confirmed));
        }
        self.reader
            .learn(&facts::read(control, &self.options.publication, &slot).await?);
        Ok(())
    }
}
