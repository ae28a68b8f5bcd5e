//! Peek: reads a stream without a subscription, a cursor or acknowledgements.
//!
//! A peek has its own reader and does not affect the stream's consumers.

use std::sync::Arc;

use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_options::{CaptureOptions, EndAt},
        filter::Filter,
        ledger::Capacity,
    },
};
use tokio::sync::mpsc;

use super::{
    annotate::Annotator,
    error::CaptureError,
    feed::{Feed, FeedItem, NO_LIMIT, end_of, find_position},
    flow::Flow,
    hub::Hub,
    membership::Pulled,
    session::{GatewaySession, SendRows},
    writer::{Frames, Rows},
};
use crate::{log::ChangeLog, task_actor::TaskActor};

/// Maximum amount that a peek reads at a time.
const ROOM: Capacity = Capacity {
    messages: 1_024,
    bytes: 256 * 1024,
};

/// The session that a peek feeds, and its flow control.
pub(super) struct Peek<'a> {
    pub(super) session: &'a TaskActor<GatewaySession>,
    pub(super) flow: &'a Flow,
    pub(super) outbound: &'a mpsc::Sender<Frames>,
}

/// Feeds the session with messages up to the requested end, or indefinitely if there is none.
pub(super) async fn feed(
    peek: Peek<'_>,
    hub: &Hub,
    log: &Arc<dyn ChangeLog>,
    options: &CaptureOptions,
    mut annotator: Annotator,
) -> Result<(), CaptureError> {
    let Peek {
        session,
        flow,
        outbound,
    } = peek;
    let end = options.end.map(|end| match end {
        EndAt::Tail => end_of(log).0,
        EndAt::Lsn(lsn) => Checkpoint::new(lsn, u32::MAX),
        EndAt::Checkpoint(checkpoint) => checkpoint,
    });
    let position = find_position(log, options.start, &hub.limits.memory).await?;
    let mut reached = position.low_watermark;
    let mut feed = Feed::open(Arc::clone(log), &position, &hub.limits.memory).await?;
    let mut filter = Filter::new(options.clone());
    while end.is_none_or(|end| reached < end) {
        let Ok(permit) = outbound.reserve().await else {
            return Ok(());
        };
        let credit = flow.credit();
        if credit == 0 {
            flow.wake.notified().await;
            continue;
        }
        let room = Capacity {
            messages: ROOM.messages.min(credit),
            bytes: ROOM
                .bytes
                .min(hub.limits.copied_at_once(hub.session_count())),
        };
        let FeedItem::Part(mut part) = feed.next(&mut filter, room, NO_LIMIT).await? else {
            continue;
        };
        reached = part.last;
        if let Some(end) = end
            && reached > end
        {
            let body = Arc::unwrap_or_clone(part.body);
            part.body = Arc::new(body.truncated(end));
        }
        if part.body.slots.is_empty() {
            continue;
        }
        let pulled = Pulled {
            rows: Rows::Part(part.body),
            commit_time: part.commit_time,
        };
        let annotations = annotator.annotate(&pulled.rows).await?;
        session.deliver(SendRows {
            pulled,
            annotations,
            permit,
        });
    }
    Ok(())
}
