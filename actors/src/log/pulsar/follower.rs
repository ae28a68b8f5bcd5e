//! Follows a topic that somebody else writes, so that its readers here are served as those of an own one are.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_engine::backoff::Backoff;
use tokio::time::sleep;

use super::{
    cursor::{Cursor, From},
    entry::{Decoder, Stored},
    error::PulsarError,
    shared::{Shared, read_end},
};
use crate::log::{LogHealth, Tail};

/// Pause after the first failure: a topic that moves to another broker is back within milliseconds.
const AGAIN_FIRST: Duration = Duration::from_millis(50);

/// The longest pause.
const AGAIN_MAX: Duration = Duration::from_secs(5);

/// Works until it is dropped.
pub(super) async fn follow(shared: Arc<Shared>) {
    let mut backoff = Backoff::new(AGAIN_FIRST, AGAIN_MAX);
    loop {
        let Err(error) = read(&shared, &mut backoff).await;
        let reason = format!("{}: {error}", error.explanation().code);
        let topic = &shared.service.topic;
        tracing::warn!(%topic, reason, "cannot follow a topic; trying again");
        shared.health.send_replace(LogHealth::Blocked { reason });
        sleep(backoff.next_delay(rand::random())).await;
    }
}

async fn read(shared: &Shared, backoff: &mut Backoff) -> Result<Infallible, PulsarError> {
    // What came while nobody looked is read from the topic by whoever lacks it.
    let end = read_end(&shared.service, &shared.options.owner).await?;
    let place = end.place.clone();
    shared.take_end(end);
    let from = place.map_or(From::Earliest, From::Entry);
    let mut cursor = Cursor::open(&shared.service, &from).await?;
    let mut decoder = Decoder::new()?;
    shared.health.send_replace(LogHealth::Writable);
    loop {
        let found = cursor.next().await?;
        backoff.reset();
        let before = *shared.tail.borrow();
        let Stored { batch, label } =
            decoder.decode(&found.metadata, found.payload, before.last)?;
        let mut last = batch.span.map(|(_, last)| last);
        // Its writer has started the log anew, or the broker has removed entries before they were read.
        if let Some(label) = label.filter(|label| label.after > before.last) {
            shared.skip_to(&label);
            last = last.or(label.after);
        }
        let tail = Tail {
            last: last.or(before.last),
            resume_lsn: batch.resume_lsn.max(before.resume_lsn),
            commit_time: batch.commit_time.max(before.commit_time),
            offset: match label {
                Some(label) => label.offset.max(before.offset),
                None => before.offset + batch.entries.len() as u64,
            },
            ..before
        };
        if tail == before {
            continue;
        }
        // Behind the last entry there may be marks: whoever has that has them.
        if let Some(last) = tail.last {
            shared.note_place(last, (found.id.ledger_id, found.id.entry_id));
        }
        shared.commit(batch, tail);
    }
}
