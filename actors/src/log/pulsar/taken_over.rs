//! Finds where another program has left a subscription, so that a consumer of its name goes on there.
//!
//! A gateway of the Go program acknowledges entries of the topic one by one: behind the first open one some are done.
//! No command of the protocol tells which. So the subscription is read, by its only consumer, which acknowledges
//! nothing: the broker sends what is open, and leaves out what is done. That needs no address but the topic's; the
//! REST API of administration, which would tell, is not open to every client.
//!
//! # Invariants
//!
//! - A subscription that somebody reads is not touched.
//! - What was not seen to be done counts as open: it comes again rather than never.

use std::time::Duration;

use pgcapture_engine::{
    checkpoint::Checkpoint,
    ledger::{Cursor as Position, TakenOver},
};
use pulsar::proto::ServerError;
use tokio::time::timeout;

use super::{
    cursor::{Backlog, Cursor, Found, Place, place_of},
    end::read_end,
    entry::{Decoder, key_of},
    error::PulsarError,
    options::PulsarLogOptions,
    service::Service,
    state_topic,
    subscription::Subscriptions,
};

/// A broker that has something sends it within milliseconds.
const NOTHING_AFTER: Duration = Duration::from_secs(2);

/// A broker lets the consumers of a subscription have at most this many messages that are not acknowledged, unless it
/// is told otherwise (`maxUnackedMessagesPerSubscription`): nothing is done behind as many open ones.
const OPEN_MAX: u64 = 200_000;

/// Returns where a subscription of this name stands; `None` when there is none.
///
/// # Errors
///
/// [`PulsarError::Read`] while somebody reads it, and what else stands against reading the topic.
pub async fn taken_over(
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
        Err(PulsarError::Refused {
            error: ServerError::ConsumerBusy,
            ..
        }) => {
            let subscription = name.to_owned();
            return Err(PulsarError::Read { subscription });
        }
        opened => opened?,
    };
    // Read before the backlog: entries that arrive later must not count as acknowledged.
    let saved = state_topic::read(&service, "").await?;
    let end = read_end(&service, "").await?.with_saved(&saved);
    let mut taken = TakenOver::default();
    let is_complete = match end.place {
        Some(last) if backlog.done < Some(last) => {
            read_open(&mut backlog, last, &mut taken).await?
        }
        Some(_) | None => true,
    };
    Ok(Some(taken.cursor(end.tail.last.filter(|_| is_complete))))
}

/// Removes a subscription, unless somebody else reads it.
///
/// # Errors
///
/// What stands against it.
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

/// Takes what is open up to the entry `last`; tells whether everything behind it up to there is known to be done.
async fn read_open(
    backlog: &mut Backlog,
    last: Place,
    taken: &mut TakenOver,
) -> Result<bool, PulsarError> {
    let mut decoder = Decoder::new()?;
    let (mut entries, mut messages) = (0, 0);
    let (mut before, mut has_done): (Option<Place>, _) = (None, false);
    while messages <= OPEN_MAX && !taken.is_full() {
        let Ok(found) = timeout(NOTHING_AFTER, backlog.cursor.next_or_chunk()).await else {
            // Two witnesses: a broker that is slow is not one that has nothing.
            return Ok(entries >= backlog.entries);
        };
        let found = found?;
        let at = place_of(&found.id);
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

/// Returns the checkpoints in an entry of the topic, each with whether it is unacknowledged.
fn messages_of(
    decoder: &mut Decoder,
    found: Found,
) -> Result<Vec<(Checkpoint, bool)>, PulsarError> {
    // A chunk cannot be decoded alone. Its key names the row.
    if found.metadata.num_chunks_from_msg() > 1 {
        return Ok(Vec::from_iter(key_of(&found.metadata).zip(Some(true))));
    }
    let batch = decoder.decode(&found.metadata, found.payload, None)?.batch;
    let bits = found.unacknowledged;
    // The bits count messages, so they apply only if the decoder has omitted none.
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
