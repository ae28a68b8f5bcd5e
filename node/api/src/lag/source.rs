//! The causes of a delay that are in the source, and so affect all its destinations.

use std::time::Duration;

use jiff::Timestamp;
use pgcapture_config::units::human_bytes;
use pgcapture_engine::{codes, doctor::source::TRANSACTION_AGE, excerpt::shell_word};
use pgcapture_proto::admin::v1::Source;

use super::cause::{Cause, Reason, Severity};
use crate::{
    health::{is_streaming, state_of},
    phrase,
    source::name_of,
};

/// A younger transaction is not mentioned.
const TRANSACTION_AGE_MIN: Duration = Duration::from_secs(8);

/// A forecast beyond this says nothing, because it extrapolates the last minutes.
pub const FORECAST_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Returns why no new change reaches the change log.
pub(crate) fn stopped(source: &Source) -> Option<Reason> {
    let (name, state) = (name_of(source), state_of(source));
    if is_streaming(state) {
        return None;
    }
    let word = shell_word(name);
    if state == "paused" {
        let text = format!("source {name} is paused, so PostgreSQL retains its WAL");
        let reason = Reason::new(Severity::Warning, Cause::SourcePaused, text);
        return Some(reason.next(format!("run `pgcapture source resume {word}`")));
    }
    let Some(error) = source.status.as_ref().and_then(|it| it.trouble.as_ref()) else {
        let reason = Reason::new(
            Severity::Error,
            Cause::SourceFailing,
            format!("source {name} is {state}"),
        );
        return Some(reason.next(format!(
            "wait a moment, then run `pgcapture source show {word}`"
        )));
    };
    let (owner, why) = (&source.owner, &error.text);
    let (cause, text) = match state {
        "unreachable" => (
            Cause::NodeDown,
            format!("node {owner}, which reads source {name}, is not responding"),
        ),
        _ if error.code == codes::log::DISK_FULL.code => (
            Cause::DiskFull,
            format!("the disk of the change log of {name} on node {owner} is full ({why})"),
        ),
        "blocked" => (
            Cause::LogBlocked,
            format!("the change log of {name} accepts no writes ({why})"),
        ),
        _ => (
            Cause::SourceFailing,
            format!("source {name} is {state} ({why})"),
        ),
    };
    Some(
        Reason::new(Severity::Error, cause, text)
            .code(&error.code)
            .next(&error.next),
    )
}

/// Returns the delay from commit to durable change log, or `None` if it is unknown.
pub fn delay(source: &Source) -> Option<Duration> {
    let status = source.status.as_ref()?;
    Some(Duration::from_micros(
        status
            .read_delay_micros?
            .saturating_add(status.store_delay_micros),
    ))
}

/// Returns which of the source's two stages takes longer, and what to do about it.
pub(crate) fn slow(source: &Source) -> Option<Reason> {
    let (name, status) = (name_of(source), source.status.as_ref()?);
    if status.store_delay_micros > status.read_delay_micros? {
        let waited = phrase::duration(Duration::from_micros(status.store_delay_micros));
        let text = format!("the change log of {name} has needed {waited} for a write");
        let next = format!(
            "check the disk of node {}, or the broker that stores the change log",
            source.owner
        );
        return Some(Reason::new(Severity::Warning, Cause::LogSlow, text).next(next));
    }
    let reader = if status.reader == "log" {
        "WAL"
    } else {
        "slot"
    };
    let text = match status.lag_bytes {
        0 => format!("the {reader} reader of {name} receives transactions long after their commit"),
        bytes => format!(
            "the {reader} reader of {name} has {} of WAL left to read",
            human_bytes(bytes)
        ),
    };
    let next = format!(
        "a backlog after a large transaction or a restart clears automatically; if it grows, run `pgcapture doctor {}`",
        shell_word(name)
    );
    Some(Reason::new(Severity::Warning, Cause::ReaderBacklog, text).next(next))
}

/// Describes the server's oldest write transaction. It delays no committed change, but its own changes
/// are invisible, and the slot cannot release WAL from after its start.
pub(crate) fn long_transaction(source: &Source, now: Timestamp) -> Option<Reason> {
    let status = source.status.as_ref()?;
    let open = status.oldest_transaction.as_ref()?;
    let age = phrase::age(status.oldest_transaction_began_at, now);
    if age < TRANSACTION_AGE_MIN {
        return None;
    }
    let is_filling = status.wal.as_ref().is_some_and(|it| it.level != "within");
    let severity = match age >= TRANSACTION_AGE || is_filling {
        true => Severity::Warning,
        false => Severity::Note,
    };
    let text = format!(
        "a transaction on the server of {} has been open for {}, so the WAL since its start is retained, and \
         any of its changes to captured tables wait for its commit",
        name_of(source),
        phrase::duration(age)
    );
    let next = format!("let {} commit, or abort it with `{}`", open.text, open.end);
    Some(Reason::new(severity, Cause::LongTransaction, text).next(next))
}

/// Returns a clause on the limit of retained WAL, or an empty string if it is not in sight.
pub(crate) fn limit_forecast(source: &Source) -> String {
    let Some(wal) = source.status.as_ref().and_then(|it| it.wal.as_ref()) else {
        return String::new();
    };
    let limit = human_bytes(wal.limit_bytes);
    match wal.seconds_to_limit.map(Duration::from_secs) {
        _ if wal.level == "reached" => format!("; the limit of {limit} is reached"),
        Some(left) if left <= FORECAST_MAX => {
            format!(
                "; the limit of {limit} is reached in {}",
                phrase::duration(left)
            )
        }
        Some(_) | None => String::new(),
    }
}
