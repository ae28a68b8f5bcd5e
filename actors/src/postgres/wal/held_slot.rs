//! Holds a logical slot while no walsender streams it. The catch-up lock protects the slot, and SQL
//! advances and queries it.

use pgcapture_engine::{decode::wal::digest::Digest, lsn::Lsn};

use super::{error::WalError, facts, successor};
use crate::postgres::{
    Config, Connection, PgError, Replication, SlotCopyError, advance_slot, catalog,
    keep_slot_active, slot_copy::take_lock,
};

/// An advance frees only the WAL before the slot's previous position. An advance of at least this
/// distance is therefore done in two steps.
const TWO_STEP_ADVANCE_BYTES: u64 = 64 << 20;

/// Maximum number of messages to fetch for a sample. The WAL reader never takes a sample with this
/// many.
const SAMPLE_MESSAGES_MAX: u32 = 1_000_000;

/// A session that holds the slot's catch-up lock. An agent that takes over the source finds the
/// lock and terminates this session.
#[derive(Debug)]
pub struct HeldSlot {
    connection: Connection,
    slot: String,
    position: Lsn,
    /// The position of the temporary slot that is to replace this one.
    successor: Option<Lsn>,
}

impl HeldSlot {
    /// Connects and takes the lock.
    ///
    /// # Errors
    ///
    /// [`SlotCopyError::Locked`] if another session holds the lock.
    pub async fn take(config: &Config, slot: &str) -> Result<Self, SlotCopyError> {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        take_lock(&mut connection, slot).await?;
        let position = advance_slot(&mut connection, slot, Lsn(1)).await?;
        Ok(Self {
            connection,
            slot: slot.to_owned(),
            position,
            successor: None,
        })
    }

    /// Returns the PID of the backend that holds the lock.
    #[must_use]
    pub const fn backend_pid(&self) -> i32 {
        self.connection.backend_pid()
    }

    /// Returns the slot's confirmed LSN.
    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.position
    }

    /// Checks that no other client has advanced the slot. Also checks that its readers need not
    /// wait for standbys, because a physical walsender does not wait. Keeps the server from
    /// invalidating the slot as idle.
    pub async fn check(&mut self) -> Result<(), WalError> {
        self.step(self.position).await?;
        keep_slot_active(&mut self.connection, &self.slot).await?;
        match catalog::safe_on_standbys(&mut self.connection, &self.slot).await? {
            Some(_) => Err(WalError::unsupported(
                "the slot waits for synchronized_standby_slots",
            )),
            None => Ok(()),
        }
    }

    /// Returns the LSN from which an advance would read the WAL, and the oldest open transaction.
    pub async fn restart_point(&mut self) -> Result<(Lsn, u32), WalError> {
        let slot = facts::slot(&mut self.connection, &self.slot).await?;
        Ok((slot.restart, slot.oldest_xid))
    }

    /// Creates a successor, a temporary slot at the end of the WAL that can replace this slot, and
    /// returns its position. Returns `None` if the slot must be advanced instead.
    pub async fn create_successor(&mut self) -> Result<Option<Lsn>, PgError> {
        if successor::is_possible(&mut self.connection, &self.slot).await? {
            match successor::create(&mut self.connection, &self.slot).await {
                Ok(position) => self.successor = position,
                Err(error @ PgError::Server(_)) => {
                    tracing::debug!(slot = self.slot, %error, "cannot create a successor slot");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.successor)
    }

    /// Replaces the slot with its successor, whose position must be safe to confirm. Returns `false` if
    /// the server refused a step, in which case the slot was advanced to that position instead.
    pub async fn replace(&mut self, config: &Config) -> Result<bool, WalError> {
        let Some(position) = self.successor.take() else {
            return Ok(false);
        };
        let replaced = successor::replace(config, &mut self.connection, &self.slot).await;
        let is_replaced = replaced.map_err(WalError::Replacement)?;
        self.step(position).await?;
        Ok(is_replaced)
    }

    /// Advances the slot to `to`, which must be durable in the change log. Drops any successor.
    pub async fn advance(&mut self, to: Lsn) -> Result<(), WalError> {
        if to.bytes_since(self.position) >= TWO_STEP_ADVANCE_BYTES {
            self.advance_once(Lsn(to.0 - 1)).await?;
        }
        self.advance_once(to).await
    }

    /// Like `advance`, without the second step that frees more WAL.
    pub async fn advance_once(&mut self, to: Lsn) -> Result<(), WalError> {
        if self.successor.take().is_some() {
            successor::discard(&mut self.connection, &self.slot).await?;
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

    /// Returns a digest of pgoutput's messages from the slot's position to `upto`, the end of a
    /// record. Does not advance the slot.
    pub async fn peek(&mut self, publication: &str, upto: Lsn) -> Result<Digest, PgError> {
        let names = catalog::publication_names("$3::name");
        let sql = format!(
            "SELECT data FROM pg_logical_slot_peek_binary_changes($1::name, $2, NULL, \
             'proto_version', '1', 'binary', 'true', 'messages', 'true', 'publication_names', {names}) \
             LIMIT {SAMPLE_MESSAGES_MAX}"
        );
        let messages: Vec<Vec<u8>> = self
            .connection
            .query_column(&sql, &[&self.slot, &upto, &publication])
            .await?;
        let mut digest = Digest::default();
        for message in &messages {
            digest.add(message);
        }
        Ok(digest)
    }

    /// Releases the lock immediately. Closing the session would release it only after a short
    /// delay.
    pub async fn release(mut self) -> Result<(), PgError> {
        self.connection
            .execute("SELECT pg_advisory_unlock_all()", &[])
            .await
    }
}
