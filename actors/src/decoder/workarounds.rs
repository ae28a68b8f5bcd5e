//! Applies the workarounds for pgoutput bugs to a slot's messages:
//! [`pgcapture_engine::decode::cache_guard`] and [`pgcapture_engine::decode::old_row`].

use std::time::Duration;

use pgcapture_engine::{
    codes::source as codes,
    decode::{cache_guard::Action, pgoutput::Message},
    lsn::Lsn,
    slot::{mode::SlotMode, synchronous::SyncRole},
};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::{
    agent::{error::AgentError, status::raise_warning},
    decoder::{
        old_rows::{Completion, Source},
        slot_reader::{ModeExit, SlotReader},
    },
    postgres::{Connection, Replication, catalog},
};

/// Timeout and poll interval for a closed walsender to release the slot. After the timeout the
/// walsender is terminated.
const RELEASE_MAX: Duration = Duration::from_secs(2);
const RELEASE_POLL: Duration = Duration::from_millis(5);

impl SlotReader {
    /// Decodes one message of the slot. `lsn` is the position that the server sent with it.
    #[inline]
    pub(super) async fn handle_slot_message(
        &mut self,
        lsn: Lsn,
        message: &[u8],
    ) -> Result<(), AgentError> {
        if self.pglogical.is_none() {
            if self.old_rows.is_open()
                && message.first() == Some(&b'C')
                && let Some((_, xid)) = self.guard.transaction()
            {
                Box::pin(self.old_rows.skip_transaction(xid)).await?;
            }
            match self.guard.observe(lsn, message) {
                Action::Decode => {}
                Action::Restart(at) => {
                    Box::pin(self.handle_message(message)).await?;
                    return Err(AgentError::StaleCache(at));
                }
                Action::CompleteOldRow(relation) => {
                    return Box::pin(self.handle_old_row(relation, lsn, message)).await;
                }
            }
        }
        self.handle_message(message).await
    }

    async fn handle_old_row(
        &mut self,
        relation: u32,
        lsn: Lsn,
        message: &[u8],
    ) -> Result<(), AgentError> {
        // Skip transactions before the resume position. The change log already has them, and the
        // slot may have advanced past them.
        let is_new =
            |(commit, _): (Lsn, u32)| self.history.position(commit) >= self.decoder.resume_lsn();
        if !self.guard.transaction().is_some_and(is_new) {
            return self.handle_message(message).await;
        }
        let is_awaited = *self.sync.borrow() == SyncRole::Acknowledge;
        let source = Source {
            config: &self.config,
            slot: &self.spec.slot,
            form: self.form,
            is_awaited,
            guard: &self.guard,
        };
        let completion = self.old_rows.complete(&source, relation, lsn, message);
        let completion = self.drain.run_until_cancelled(completion).await;
        match completion.ok_or(AgentError::DrainedWhileBlocked)?? {
            Completion::Unchanged => {}
            Completion::Completed(message) => return self.handle_message(&message).await,
            Completion::Unknown(reason) => {
                let table = match self.guard.description(relation).map(Message::parse) {
                    Some(Ok(Message::Relation(it))) => format!("{}.{}", it.schema, it.table),
                    Some(_) | None => format!("relation {relation}"),
                };
                let text = format!(
                    "old rows of {table} and other partitioned tables may have NULL instead of a column's default: {reason}"
                );
                raise_warning(
                    &self.spec.source,
                    &self.status,
                    &codes::OLD_ROW_DEFAULTS,
                    text,
                );
            }
        }
        self.handle_message(message).await
    }

    /// Makes the next session start at the server LSN `at`. The stale session's connection is
    /// already closed.
    pub(super) async fn replace_session(&mut self, at: Lsn) -> Result<ModeExit, AgentError> {
        info!(source = self.spec.source, %at, "reconnecting because DDL has left pgoutput's cache stale");
        for table in self.guard.take_misnamed() {
            let text = format!(
                "the transaction that ends at {at} wrote to {table}, renamed it and wrote to it again; \
                 its later rows have the old name"
            );
            raise_warning(&self.spec.source, &self.status, &codes::STALE_CACHE, text);
        }
        self.publish_decoded().await?;
        self.first_start = Some(match self.decoder.is_in_transaction() {
            true => self.history.position(at),
            false => self.history.position_of_end(at),
        });
        if self.mode.mode() == SlotMode::CatchUp {
            // Leave catch-up mode: more such DDL statements may follow, and each would discard a
            // whole chunk.
            self.mode.catch_up_failed(self.started.elapsed());
        }
        let mut control = Connection::connect(&self.config, Replication::Off).await?;
        let deadline = Instant::now() + RELEASE_MAX;
        while catalog::slot_holder(&mut control, &self.spec.slot)
            .await?
            .is_some()
            && Instant::now() < deadline
        {
            sleep(RELEASE_POLL).await;
        }
        Ok(ModeExit::SwitchMode)
    }

    /// Returns whether the walsender has passed DDL that was detected by polling the catalog.
    pub(super) fn is_session_stale(&self) -> bool {
        let stale_before = *self.stale_before.borrow();
        self.history.lsn(self.started_at) < stale_before
            && self.history.lsn(self.read_position().reached) >= stale_before
    }
}
