//! Streams the WAL from a physical walsender and turns it into pgoutput messages.
//!
//! The engine's [`WalReader`] does the decoding, and this module supplies the stream and the
//! catalog queries. The stream has no slot of its own: the logical slot retains the WAL, and
//! [`HeldSlot`] advances it. No flush LSN is reported, so no commit waits for this client.

mod error;
mod facts;
mod held_slot;
mod prober;
mod server;
mod spill_file;
mod successor;

use std::{collections::VecDeque, ops::Range, path::PathBuf, time::Duration};

use pgcapture_engine::{
    decode::wal::{Step, WalReader, WalReaderOptions},
    lsn::Lsn,
};
use tokio::time::{Instant, sleep};

pub use self::{
    error::WalError,
    held_slot::HeldSlot,
    server::{identity, try_wal},
    successor::finish_replacement,
};
use self::{prober::Prober, server::WalServer, spill_file::SpillFile};
use super::{Config, Connection, PgError, ReplicationEvent, ReplicationStream};
use crate::memory::CaptureShare;

/// How long to wait for a commit to become visible. A commit is in the WAL before other sessions
/// see it, for microseconds or until a synchronous standby has it.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(2);
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The logical slot.
    pub slot: String,
    pub publication: String,
    /// The requested start LSN. The slot's confirmed LSN is used if it is later.
    pub start: Lsn,
    /// Maximum bytes of changes to buffer for open transactions.
    pub buffer_bytes_max: usize,
    /// Where larger transactions are spilled. Without it, their WAL is read twice.
    pub spill_directory: Option<PathBuf>,
}

/// A stream of pgoutput messages decoded from the WAL. Every `control` argument must be the same
/// SQL session, in the slot's database.
#[derive(Debug)]
pub struct WalStream {
    /// Decodes the received bytes.
    pub reader: WalReader,
    stream: ReplicationStream,
    /// The byte ranges of the received data that have not been decoded yet.
    pieces: VecDeque<Range<usize>>,
    server: WalServer,
    server_end: Lsn,
    is_from_standby: bool,
    sender_end: Lsn,
    prober: Prober,
    spill_file: SpillFile,
    options: WalOptions,
}

impl WalStream {
    /// Starts streaming at the slot's restart LSN.
    pub async fn open(
        config: &Config,
        control: &mut Connection,
        mut options: WalOptions,
    ) -> Result<Self, WalError> {
        let server = WalServer::probe(config, control).await?;
        let walsender = server.connect(None).await?;
        let slot = facts::slot(control, &options.slot).await?;
        options.start = options.start.max(slot.confirmed);
        let facts = facts::read(control, &options.publication, &slot).await?;
        let reader = WalReaderOptions {
            format: server.format,
            layout: server.info.layout,
            database: server.info.database,
            restart: slot.restart,
            start: options.start,
            buffer_bytes_max: options.buffer_bytes_max,
        };
        let reader = WalReader::new(reader, &facts);
        Ok(Self {
            stream: walsender
                .start_physical(&options.slot, reader.next_lsn())
                .await?,
            reader,
            pieces: VecDeque::new(),
            server_end: server.info.end,
            is_from_standby: false,
            sender_end: Lsn::ZERO,
            prober: Prober::new(config, &options.slot, &options.publication),
            spill_file: SpillFile::new(options.spill_directory.clone()),
            server,
            options,
        })
    }

    /// Returns the LSN before which every transaction has been returned. Returns `None` in the
    /// middle of a transaction, and until the start LSN is reached.
    #[must_use]
    pub fn passed(&self) -> Option<Lsn> {
        Some(self.reader.passed())
            .filter(|passed| *passed >= self.options.start && !self.reader.is_in_transaction())
    }

    /// Returns the last known end of the server's WAL.
    #[must_use]
    pub const fn server_end(&self) -> Lsn {
        self.server_end
    }

    /// Returns the last known end of the WAL on the current sender, which may be a standby.
    #[must_use]
    pub const fn sender_end(&self) -> Lsn {
        self.sender_end
    }

    #[must_use]
    pub const fn is_from_standby(&self) -> bool {
        self.is_from_standby
    }

    /// Switches the stream to a standby. Call this when [`Self::next`] returns `None`.
    /// Cancellation-safe.
    ///
    /// # Errors
    ///
    /// After an error, the stream continues unchanged.
    pub async fn read_from_standby(&mut self, standby: Config) -> Result<(), WalError> {
        self.server
            .check_standby(&standby, &self.options.slot, self.reader.next_lsn())
            .await?;
        self.reconnect(Some(&standby)).await
    }

    /// Switches the stream to the primary. Can also be called after a standby has failed.
    pub async fn read_from_primary(&mut self) -> Result<(), WalError> {
        self.reconnect(None).await
    }

    /// Fits the buffers to the source's current share of the memory. A row above `row_bytes_max` is
    /// left to the slot reader.
    pub(crate) fn limit_memory(&mut self, share: &CaptureShare, row_bytes_max: usize) {
        self.stream.limit_buffer(share.receive_bytes());
        let buffer_bytes_max = self.options.buffer_bytes_max.min(share.reorder_bytes());
        self.reader.set_limits(buffer_bytes_max, row_bytes_max);
    }

    /// Returns whether [`Self::next`] has WAL to decode.
    #[must_use]
    pub fn has_input(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Waits for more WAL or a keepalive. Call this when [`Self::next`] returns `None`.
    /// Cancellation-safe.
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

    /// Returns the next message that can be decoded from the received WAL.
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
                // Only the primary is guaranteed to have retained the earlier WAL.
                Step::Rewind => Box::pin(self.read_from_primary()).await?,
                Step::LoadCatalog(xid) => Box::pin(self.reload_catalog(control, xid, true)).await?,
                Step::LoadCatalogIfCommitted(xid) => {
                    Box::pin(self.reload_catalog(control, xid, false)).await?;
                }
                Step::Probe(probe) => {
                    let messages = Box::pin(self.prober.messages(&probe)).await;
                    self.reader.probed(&probe, messages.as_deref())?;
                }
                Step::FindNextRow(probe) => {
                    let next = Box::pin(self.prober.next_row(&probe)).await;
                    self.reader.found_next_row(&probe, next)?;
                }
                Step::Spill(offset) => Box::pin(self.spill(offset)).await,
                Step::Unspill(range) => {
                    let bytes = Box::pin(self.spill_file.read(range)).await;
                    self.reader.unspill(&bytes.map_err(WalError::Spill)?)?;
                }
            }
        }
        self.spill_file.release(|| self.reader.has_spilled());
        Ok(None)
    }

    async fn spill(&mut self, offset: u64) {
        match self.spill_file.write(offset, &self.reader.buffered()).await {
            Ok(()) => self.reader.spilled(),
            Err(error) => {
                let slot = &self.options.slot;
                tracing::info!(slot, %error, "cannot spill a large transaction; its WAL will be read again");
                self.reader.evict();
            }
        }
    }

    async fn reconnect(&mut self, standby: Option<&Config>) -> Result<(), WalError> {
        let walsender = self.server.connect(standby).await?;
        self.stream = walsender
            .start_physical(&self.options.slot, self.reader.next_lsn())
            .await?;
        self.pieces.clear();
        (self.is_from_standby, self.sender_end) = (standby.is_some(), Lsn::ZERO);
        Ok(())
    }

    async fn reload_catalog(
        &mut self,
        control: &mut Connection,
        xid: u32,
        is_committed: bool,
    ) -> Result<(), WalError> {
        let started = Instant::now();
        while !facts::snapshot(control).await?.sees(xid) {
            if !is_committed && facts::cannot_have_committed(control, xid).await? {
                self.reader.dismiss(xid);
                return Ok(());
            }
            if started.elapsed() > VISIBILITY_TIMEOUT {
                return Err(WalError::NotVisible(xid));
            }
            sleep(VISIBILITY_POLL_INTERVAL.max(started.elapsed() / 4)).await;
        }
        let slot = facts::slot(control, &self.options.slot).await?;
        if slot.confirmed > self.reader.passed().max(self.options.start) {
            return Err(WalError::Moved(slot.confirmed));
        }
        self.reader
            .load_catalog(&facts::read(control, &self.options.publication, &slot).await?);
        Ok(())
    }
}
