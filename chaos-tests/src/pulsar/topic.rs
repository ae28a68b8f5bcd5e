//! Records the topic in the history as the change log, and runs the checks that the history cannot
//! represent.

use anyhow::Result;
use pgcapture_harness::{TopicMessage, check_topic};
use pgcapture_proto::pgcapture::{CaptureMessage, message::Type};

use crate::{
    checkers::{at_least_once, durable, evidence::Evidence, findings::Findings, ordered},
    history::{
        event::{Entry, Event, MessagePosition, Reader},
        reader::item_of,
        recorder::Recorder,
    },
};

/// Records the topic's messages and any ordering violations.
///
/// A history has only one consumer. The entries of the gateway's consumer are therefore passed as
/// `gateway_recorder` and checked here against the same change log.
pub(super) fn record(
    messages: Vec<TopicMessage>,
    mut of_gateway: Vec<Entry>,
    recorder: &Recorder,
) -> Result<()> {
    for (property, what) in check_topic(&messages) {
        recorder.record_violation(property, what)?;
    }
    let is_keepalive = |it: &&TopicMessage| matches!(it.content, Type::KeepAlive(_));
    if let Some(found) = messages.iter().find(is_keepalive) {
        recorder.record_violation("topic/keepalive", format!("at {:?}", found.position))?;
    }
    for event in messages.into_iter().filter_map(event_of) {
        recorder.record(event.clone())?;
        of_gateway.push(Entry { at_us: 0, event });
    }
    let (evidence, mut findings) = (Evidence::new(of_gateway, Vec::new()), Findings::default());
    for check in [ordered::check, durable::check, at_least_once::check] {
        check(&evidence, &mut findings);
    }
    findings.violations().into_iter().try_for_each(|found| {
        let what = format!("{} times: {}", found.count, found.examples.join("; "));
        recorder.record_violation(&format!("gateway/{}", found.kind), what)
    })
}

fn event_of(stored: TopicMessage) -> Option<Event> {
    let mut message = CaptureMessage::default();
    match stored.content {
        Type::KeepAlive(_) => return None,
        Type::Begin(begin) => message.begin = Some(begin),
        Type::Change(change) => message.change = Some(change),
        Type::Commit(commit) => message.commit = Some(commit),
        Type::Gap(gap) => message.gap = Some(gap),
        Type::Truncate(truncate) => message.truncate = Some(truncate),
        Type::Logical(logical) => message.logical = Some(logical),
    }
    let (lsn, seq) = stored.position;
    Some(Event::Delivered {
        place: MessagePosition {
            reader: Reader::Log,
            session: 1,
            lsn,
            seq,
        },
        item: item_of(&message),
    })
}
