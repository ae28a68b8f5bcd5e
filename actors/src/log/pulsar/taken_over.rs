//! Finds the position at which another program left a subscription, so that a consumer of the same
//! name can resume there.
//!
//! A gateway of the Go implementation acknowledges topic entries individually, so some entries
//! after the first unacknowledged one may be acknowledged. No protocol command lists them. We
//! therefore read the subscription as its exclusive consumer without acknowledging anything, and
//! the broker sends only the unacknowledged entries.
//!
//! This needs only the topic's address. The admin REST API has the information too, but not every
//! client may access it.
//!
//! # Invariants
//!
//! - A subscription that another program is reading is not touched.
//! - An entry that was not seen to be acknowledged is treated as unacknowledged. It may be
//!   redelivered, but is never lost.

use std::time::Duration;

use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::ledger::{Cursor as Position, CursorImport},
};
use pulsar::proto::ServerError;
use tokio::time::timeout;

use super::{
    cursor::{Backlog, Cursor, EntryId, TopicEntry, entry_id_of},
    end::read_end,
    entry::{Decoder, key_of},
    error::PulsarError,
    options::PulsarLogOptions,
    service::Service,
    state_topic,
    subscription::Subscriptions,
};

/// Timeout for the next backlog entry. A broker that has an entry sends it within milliseconds.
const BACKLOG_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for the first entry of a backlog that the broker reports as not empty. Without that entry, the
/// subscription's position is unknown, and its consumer receives every retained message again.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The broker's default limit on unacknowledged messages per subscription
/// (`maxUnackedMessagesPerSubscription`). No message can be acknowledged after this many
/// unacknowledged ones.
const UNACKED_MAX: u64 = 200_000;

/// Returns the position of the subscription with this name, or `None` if it does not exist.
///
/// # Errors
///
/// [`PulsarError::SubscriptionBusy`] while another program is reading the subscription. Also fails if the topic
/// cannot be read.
pub async fn inherited_cursor(
    options: &PulsarLogOptions,
    name: &str,
) -> Result<Option<Position>, PulsarError> {
    let service = Service::new(options);
    match Cursor::is_subscription(&service, name).await {
        Ok(true) => {}
        Ok(false) => return Ok(None),
        Err(error) if error.is_missing() => return Ok(None),
        Err(error) => return Err(error),
    }
    let mut backlog = match Cursor::of_subscription(&service, name).await {
        Err(PulsarError::Rejected {
            error: ServerError::ConsumerBusy,
            ..
        }) => {
            let subscription = name.to_owned();
            return Err(PulsarError::SubscriptionBusy { subscription });
        }
        opened => opened?,
    };
    // Read before the backlog: entries that arrive later must not count as acknowledged.
    let saved = state_topic::read(&service, "").await?;
    let end = read_end(&service, "").await?.with_saved(&saved);
    let mut taken = CursorImport::default();
    let is_complete = match end.entry_id {
        Some(last) if backlog.acked_through < Some(last) => {
            read_unacked(&mut backlog, last, &mut taken).await?
        }
        Some(_) | None => true,
    };
    Ok(Some(taken.cursor(end.tail.last.filter(|_| is_complete))))
}

/// Removes a subscription, unless another program is reading it.
pub async fn remove_subscription(
    options: &PulsarLogOptions,
    name: &str,
) -> Result<(), PulsarError> {
    let service = Service::new(options);
    match Cursor::is_subscription(&service, name).await {
        Ok(true) => Subscriptions::connect(&service).await?.remove(name).await,
        Ok(false) => Ok(()),
        Err(error) if error.is_missing() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads the unacknowledged entries up to `last` into `taken`. Returns whether all remaining
/// entries up to `last` are known to be acknowledged.
async fn read_unacked(
    backlog: &mut Backlog,
    last: EntryId,
    taken: &mut CursorImport,
) -> Result<bool, PulsarError> {
    let mut decoder = Decoder::new()?;
    let (mut entries, mut messages) = (0, 0);
    let (mut before, mut has_done): (Option<EntryId>, _) = (None, false);
    while messages <= UNACKED_MAX && !taken.is_full() {
        let limit = match entries == 0 && backlog.entries > 0 {
            true => FIRST_READ_TIMEOUT,
            false => BACKLOG_READ_TIMEOUT,
        };
        let Ok(found) = timeout(limit, backlog.cursor.next_or_chunk()).await else {
            // A timeout alone may only mean that the broker is slow, so also check its backlog
            // count.
            return Ok(entries >= backlog.entries);
        };
        let found = found?;
        let at = entry_id_of(&found.id);
        if at > last {
            return Ok(true);
        }
        entries += 1;
        messages += u64::from(found.metadata.num_messages_in_batch().unsigned_abs());
        has_done |= before.is_some_and(|(ledger, entry)| at != (ledger, entry + 1));
        for (checkpoint, is_open) in messages_of(&mut decoder, found)? {
            if is_open {
                taken.open(checkpoint, checkpoint, std::mem::take(&mut has_done));
            } else {
                has_done = true;
            }
        }
        before = Some(at);
        if at == last {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the checkpoints in a topic entry, each with a flag that is `true` if it is
/// unacknowledged.
fn messages_of(
    decoder: &mut Decoder,
    found: TopicEntry,
) -> Result<Vec<(Checkpoint, bool)>, PulsarError> {
    // A chunk cannot be decoded on its own, but its key identifies the row.
    if found.metadata.num_chunks_from_msg() > 1 {
        return Ok(Vec::from_iter(key_of(&found.metadata).zip(Some(true))));
    }
    let batch = decoder.decode(&found.metadata, found.payload, None)?.batch;
    let bits = found.unacknowledged;
    // The bits are indexed by message, so they apply only if the decoder has omitted no message.
    let count = found.metadata.num_messages_in_batch().unsigned_abs();
    let has_bits = !bits.is_empty() && batch.entry_count == count;
    let is_set = |index: usize| {
        bits.get(index / 64)
            .is_some_and(|word| word >> (index % 64) & 1 == 1)
    };
    let entries = batch.iter().enumerate();
    entries
        .map(|(index, entry)| Ok((entry?.checkpoint, !has_bits || is_set(index))))
        .collect()
}
