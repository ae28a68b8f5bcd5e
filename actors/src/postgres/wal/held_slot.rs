//! The logical slot while nobody streams it: held by the lock of those who catch up, moved and asked by SQL.

use pgcapture_engine::{lsn::Lsn, wal::digest::Digest};

use super::error::WalError;
use crate::postgres::{
    Config, Connection, PgError, Replication, SlotCopyError, advance_slot, catalog,
    keep_slot_active, quote_ident, quote_literal, row::bytea, slot_copy::take_lock,
};

/// A move frees only the WAL before the slot's former position. From this distance on a second one follows at once.
const FAR_BYTES: u64 = 64 << 20;

/// Messages of a sample that are fetched; the log reader takes no sample that has so many.
const SAMPLE_MESSAGES_MAX: u32 = 1_000_000;

/// See the module. Whoever takes the source over finds the lock, and ends this session.
#[derive(Debug)]
pub struct HeldSlot {
    connection: Connection,
    slot: String,
    position: Lsn,
}

impl HeldSlot {
    /// Connects and takes the lock.
    ///
    /// # Errors
    ///
    /// [`SlotCopyError::Locked`], or a lost connection.
    pub async fn take(config: &Config, slot: &str) -> Result<Self, SlotCopyError> {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.end_with_us().await?;
        take_lock(&mut connection, slot).await?;
        let position = advance_slot(&mut connection, slot, Lsn(1)).await?;
        Ok(Self {
            connection,
            slot: slot.to_owned(),
            position,
        })
    }

    /// Returns the server's process that holds it.
    #[must_use]
    pub const fn backend_pid(&self) -> i32 {
        self.connection.backend_pid()
    }

    /// Returns its confirmed position.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.position
    }

    /// Checks that it is still ours, and that its readers need not wait for standbys: a physical walsender does not.
    /// Also keeps the server from invalidating it as idle.
    ///
    /// # Errors
    ///
    /// [`WalError`].
    pub async fn check(&mut self) -> Result<(), WalError> {
        self.step(self.position).await?;
        keep_slot_active(&mut self.connection, &self.slot).await?;
        match catalog::safe_on_standbys(&mut self.connection, &self.slot).await? {
            Some(_) => Err(WalError::unfit(
                "the slot waits for synchronized_standby_slots",
            )),
            None => Ok(()),
        }
    }

    /// Moves it forward to what is durable in the log.
    ///
    /// # Errors
    ///
    /// [`WalError`].
    pub async fn advance(&mut self, to: Lsn) -> Result<(), WalError> {
        if to.bytes_since(self.position) >= FAR_BYTES {
            self.step(Lsn(to.0 - 1)).await?;
        }
        self.step(to.max(self.position)).await
    }

    async fn step(&mut self, to: Lsn) -> Result<(), WalError> {
        self.position = advance_slot(&mut self.connection, &self.slot, to).await?;
        if self.position > to {
            return Err(WalError::Moved(self.position));
        }
        Ok(())
    }

    /// Returns what pgoutput makes of the log from its position up to the end of a record; it stays where it is.
    ///
    /// # Errors
    ///
    /// What the server reports.
    pub async fn peek(&mut self, publication: &str, upto: Lsn) -> Result<Digest, PgError> {
        let sql = format!(
            "SELECT encode(data, 'base64') FROM pg_logical_slot_peek_binary_changes({}, '{upto}', NULL, \
             'proto_version', '1', 'binary', 'true', 'messages', 'true', 'publication_names', {}) \
             LIMIT {SAMPLE_MESSAGES_MAX}",
            quote_literal(&self.slot),
            quote_literal(&quote_ident(publication)),
        );
        let mut digest = Digest::default();
        for row in self.connection.query(&sql).await? {
            digest.add(&bytea(&row, 0).unwrap_or_default());
        }
        Ok(digest)
    }

    /// Frees it at once: the end of a session is noticed a moment later.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn release(mut self) -> Result<(), PgError> {
        self.connection
            .query("SELECT pg_advisory_unlock_all()")
            .await
            .map(drop)
    }
}
