//! Applies the workarounds for pgoutput bugs to a slot's messages:
//! [`pgcapture_engine::decode::cache_guard`] and [`pgcapture_engine::decode::old_row`].

use std::{iter::once, time::Duration};

use pgcapture_engine::{
    codes::source as codes,
    decode::{
        cache_guard::{Action, CacheGuard},
        pgoutput::Message,
    },
    lsn::Lsn,
    slot::{mode::SlotMode, synchronous::SyncRole},
};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use crate::{
    agent::{error::AgentError, status::raise_warning},
    decoder::{
        actor::{Decode, Until},
        old_rows::{Completion, Source},
        slot_reader::{ModeExit, SlotReader},
    },
    postgres::{Connection, Replication, SlotRow, catalog},
};

/// Timeout and poll interval for a closed walsender to release the slot. After the timeout the
/// walsender is terminated.
const RELEASE_MAX: Duration = Duration::from_secs(2);
const RELEASE_POLL: Duration = Duration::from_millis(5);

/// Timeout for looking up the cache guard's suspects. After it, the cache counts as stale.
const SUSPECTS_TIMEOUT: Duration = Duration::from_secs(5);

/// The I/O that a message needs before or after it is decoded.
enum Workaround {
    /// The message commits this transaction, which the reader of old rows must skip. The cache
    /// guard has not observed the message yet.
    SkipOldRows(u32),
    /// The cache guard has observed the message and requires this action.
    Guard(Action),
}

/// Returns the workaround that a message needs, if any.
#[inline]
fn find_workaround(
    guard: &mut CacheGuard,
    has_old_rows: bool,
    row: &SlotRow<'_>,
) -> Option<Workaround> {
    if has_old_rows
        && row.payload.first() == Some(&b'C')
        && let Some((_, xid)) = guard.transaction()
    {
        return Some(Workaround::SkipOldRows(xid));
    }
    let action = guard.observe(row.lsn, row.payload);
    (action != Action::Decode).then_some(Workaround::Guard(action))
}

impl SlotReader {
    /// Decodes the messages of one read from the slot, and publishes each batch that becomes full.
    /// A message that needs a workaround is decoded on its own.
    pub(super) async fn decode_slot_messages<'m>(
        &mut self,
        mut rows: impl Iterator<Item = SlotRow<'m>>,
        until: Until,
    ) -> Result<(), AgentError> {
        self.guard.add_boundary(*self.stale_before.borrow());
        if self.pglogical.is_some() {
            // Boxed, so that this rare path does not enlarge the future.
            return Box::pin(self.decode_pglogical_messages(rows, until)).await;
        }
        loop {
            let has_old_rows = self.old_rows.is_open();
            let mut special = None;
            let messages = rows.by_ref().map_while(|row| {
                let Some(workaround) = find_workaround(&mut self.guard, has_old_rows, &row) else {
                    return Some(row.payload);
                };
                special = Some((workaround, row));
                None
            });
            if let Some(pause) = self.decoder.deliver(Decode { messages, until })? {
                self.resolve(pause).await?;
            } else if let Some((workaround, row)) = special {
                Box::pin(self.decode_with_workaround(workaround, row)).await?;
            } else {
                return Ok(());
            }
        }
    }

    /// Decodes messages one at a time, because translating any of them may query the catalog.
    async fn decode_pglogical_messages<'m>(
        &mut self,
        mut rows: impl Iterator<Item = SlotRow<'m>>,
        until: Until,
    ) -> Result<(), AgentError> {
        while until == Until::LastMessage || self.decoder.is_in_transaction() {
            let Some(row) = rows.next() else {
                break;
            };
            self.decode_translated(row).await?;
        }
        Ok(())
    }

    /// Translates and decodes one message of a `pglogical_output` slot. Like pgoutput, that plugin caches names, so the
    /// cache guard observes its messages too.
    async fn decode_translated(&mut self, row: SlotRow<'_>) -> Result<(), AgentError> {
        let mut translated = std::mem::take(&mut self.translated);
        if let Some(pglogical) = &mut self.pglogical {
            pglogical.translate(row.payload, &mut translated).await?;
        }
        self.decode(translated.messages()).await?;
        for message in translated.messages() {
            match self.guard.observe(row.lsn, message) {
                Action::Restart(at) => return Err(AgentError::StaleCache(at)),
                Action::CheckSuspects(at) => self.check_suspects(at).await?,
                Action::Decode | Action::CompleteOldRow(_) => {}
            }
        }
        if translated.is_of_root {
            self.guard.mark_root();
        }
        self.translated = translated;
        Ok(())
    }

    async fn decode_with_workaround(
        &mut self,
        workaround: Workaround,
        row: SlotRow<'_>,
    ) -> Result<(), AgentError> {
        let action = match workaround {
            Workaround::SkipOldRows(xid) => {
                self.old_rows.skip_transaction(xid).await?;
                self.guard.observe(row.lsn, row.payload)
            }
            Workaround::Guard(action) => action,
        };
        match action {
            Action::Decode => self.decode(once(row.payload)).await,
            Action::Restart(at) => {
                self.decode(once(row.payload)).await?;
                Err(AgentError::StaleCache(at))
            }
            Action::CheckSuspects(at) => {
                self.decode(once(row.payload)).await?;
                self.check_suspects(at).await
            }
            Action::CompleteOldRow(relation) => {
                self.handle_old_row(relation, row.lsn, row.payload).await
            }
        }
    }

    /// Fails with [`AgentError::StaleCache`] unless the catalog shows that the transaction which ends at `at` has left
    /// the cache intact. Warns if the transaction's own rows may have an outdated name.
    async fn check_suspects(&mut self, at: Lsn) -> Result<(), AgentError> {
        let suspects = self.guard.take_suspects();
        let lookup = async {
            let mut control = Connection::connect(&self.config, Replication::Off).await?;
            catalog::altered_suspects(&mut control, &self.spec.slot, &suspects).await
        };
        let unchecked = |cause: String| {
            vec![format!(
                "the rows of the transaction that ends at {at} have an old table name if it was open during a rename; \
                 this could not be checked: {cause}"
            )]
        };
        let renamed = |(sent, current): (String, String)| {
            format!(
                "the transaction that ends at {at} may have been open while {sent} became {current}; \
                 its rows have the old name"
            )
        };
        let warnings = match timeout(SUSPECTS_TIMEOUT, lookup).await {
            Ok(Ok(altered)) if altered.is_empty() => return Ok(()),
            Ok(Ok(altered)) => {
                Vec::from_iter(altered.into_iter().filter_map(|it| it.renamed.map(renamed)))
            }
            Ok(Err(error)) => unchecked(error.to_string()),
            Err(_) => unchecked(format!("no response within {SUSPECTS_TIMEOUT:?}")),
        };
        for text in warnings {
            raise_warning(&self.spec.source, &self.status, &codes::STALE_CACHE, text);
        }
        self.guard.confirm_restart(at);
        Err(AgentError::StaleCache(at))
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
            return self.decode(once(message)).await;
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
            Completion::Completed(message) => return self.decode(once(&message[..])).await,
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
        self.decode(once(message)).await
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

    /// Notifies the cache guard that it has not observed the changes that were read so far.
    pub(super) fn skip_guard(&mut self) {
        let reached = self.history.lsn(self.read_position().reached);
        self.guard.skip_to(reached);
    }

    /// Returns whether the walsender has passed DDL that was detected by polling the catalog.
    pub(super) fn is_session_stale(&self) -> bool {
        let stale_before = *self.stale_before.borrow();
        self.history.lsn(self.started_at) < stale_before
            && self.history.lsn(self.read_position().reached) >= stale_before
    }
}
