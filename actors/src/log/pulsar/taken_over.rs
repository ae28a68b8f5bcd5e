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
use pulsar::proto::{MessageIdData, ServerError};
use tokio::time::timeout;

use super::{
    cursor::{Backlog, Cursor, Found, From},
    entry::{Decoder, key_of},
    error::PulsarError,
    options::PulsarLogOptions,
    service::Service,
    subscription::{Place, Subscriptions},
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
    let Some(last) = backlog.last.clone() else {
        return Ok(Some(Position::default()));
    };
    let mut taken = TakenOver::default();
    let done = backlog.done.as_ref().map(place);
    let is_done = done.is_some_and(|done| done >= place(&last));
    if !is_done && !read_open(&mut backlog, place(&last), &mut taken).await? {
        return Ok(Some(taken.cursor(None)));
    }
    let end = end_of(&service, last).await?;
    Ok(Some(taken.cursor(end)))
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
        let at = place(&found.id);
        if at > last {
            return Ok(true);
        }
        entries += 1;
        messages += u64::from(found.metadata.num_messages_in_batch().unsigned_abs());
        has_done |= before.is_some_and(|(ledger, entry)| at != (ledger, entry + 1));
        if let Some((first, last)) = span(&mut decoder, found)? {
            taken.open(first, last, std::mem::take(&mut has_done));
        }
        before = Some(at);
        if at == last {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the last log entry at or before an entry of the topic.
async fn end_of(service: &Service, at: MessageIdData) -> Result<Option<Checkpoint>, PulsarError> {
    let mut cursor = Cursor::open(service, &From::Entry(at)).await?;
    let found = cursor.next_or_chunk().await?;
    let key = key_of(&found.metadata);
    let span = span(&mut Decoder::new()?, found)?;
    Ok(span.map(|(_, last)| last).or(key))
}

/// Returns the first and the last log entry in an entry of the topic; `None` for a mark.
fn span(
    decoder: &mut Decoder,
    found: Found,
) -> Result<Option<(Checkpoint, Checkpoint)>, PulsarError> {
    // A part of a row cannot be read alone; its key names the row.
    if found.metadata.num_chunks_from_msg() > 1 {
        return Ok(key_of(&found.metadata).map(|key| (key, key)));
    }
    let stored = decoder.decode(&found.metadata, found.payload, None)?;
    Ok(stored.batch.span)
}

const fn place(id: &MessageIdData) -> Place {
    (id.ledger_id, id.entry_id)
}
