//! Takes a slot from whoever has it, if it is ours to take.
//!
//! Two installations that read one slot lose changes, each what the other one has confirmed. A mark in the
//! database tells whose the slot is, also while the other one is down for a moment.
//!
//! Judges every holder by its name (the engine's decision): an older agent of this cluster is ended,
//! its walsender as well as the sessions of a catch-up, their lock and their temporary copies. A
//! newer one ends us. Anybody else is reported and left alone.

use std::time::Duration;

use pgcapture_engine::{
    codes::source as codes,
    fence::{AgentName, Holder},
    slot_mark::SlotMark,
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{AgentSpec, error::AgentError, parts::PipelineParts};
use crate::postgres::{
    Connection, PgError,
    catalog::{self, SlotHolder, SourceLook, mark_slot_sql},
};

/// Time for an ended session to let go: some ten milliseconds, 62 were measured when its socket was
/// full; a server that is short of everything takes longer.
const RELEASE_MAX: Duration = Duration::from_secs(5);

/// The slot is looked at meanwhile, since PostgreSQL tells nobody: at first this often, as each millisecond
/// is one without changes.
const LOOK_FIRST: Duration = Duration::from_millis(2);

/// Then with pauses of this part of the time that has passed: a look costs the server a millisecond, and a
/// server that lets go of hundreds of slots at once would have no time left for that.
const LOOK_PART: u32 = 4;

/// No pause is longer.
const LOOK_LAST: Duration = Duration::from_millis(200);

/// Frees the slot. Returns whether somebody had it.
pub(crate) async fn free_slot(
    connection: &mut Connection,
    name: &AgentName,
    slot: &str,
) -> Result<bool, AgentError> {
    let holders = catalog::slot_holders(connection, slot).await?;
    free_from(connection, name, slot, holders).await
}

/// Frees the slot from `holders`, who were found a moment ago.
pub(super) async fn free_from(
    connection: &mut Connection,
    name: &AgentName,
    slot: &str,
    mut holders: Vec<SlotHolder>,
) -> Result<bool, AgentError> {
    let had_holder = !holders.is_empty();
    let began = Instant::now();
    let mut ended = Vec::new();
    while let Some(first) = holders.first() {
        if began.elapsed() > RELEASE_MAX {
            return Err(catalog::slot_in_use_error(slot, first).into());
        }
        check_holders(name, slot, &holders)?;
        for holder in &holders {
            if holder.is_ending || ended.contains(&holder.pid) {
                continue;
            }
            let (pid, application) = (holder.pid, holder.application_name.as_str());
            warn!(
                slot,
                pid, application, "ending an older agent that has the slot"
            );
            catalog::terminate_holder(connection, holder).await?;
            ended.push(pid);
        }
        sleep(pause_after(began.elapsed())).await;
        holders = catalog::slot_holders(connection, slot).await?;
    }
    Ok(had_holder)
}

/// How long to wait for the next look, so long after the first.
fn pause_after(passed: Duration) -> Duration {
    (passed / LOOK_PART).clamp(LOOK_FIRST, LOOK_LAST)
}

/// Nobody is ended while a single one of them must not be. One that is ending has no name to be judged by:
/// it is only waited for.
fn check_holders(name: &AgentName, slot: &str, holders: &[SlotHolder]) -> Result<(), AgentError> {
    for holder in holders.iter().filter(|holder| !holder.is_ending) {
        match name.judge(&holder.application_name) {
            Holder::Older => {}
            Holder::Newer(held) => {
                return Err(AgentError::Fenced {
                    slot: slot.to_owned(),
                    held,
                    own: name.epoch(),
                });
            }
            Holder::Foreign => return Err(catalog::slot_in_use_error(slot, holder).into()),
        }
    }
    Ok(())
}

/// Refuses a slot that another installation has taken meanwhile.
pub(super) fn check_mark(spec: &AgentSpec, look: &SourceLook) -> Result<(), AgentError> {
    let comment = look.publication_comment.as_deref();
    let Some(other) = SlotMark::other(comment, spec.cluster, &spec.slot) else {
        return Ok(());
    };
    let slot = &spec.slot;
    let what = format!("installation {other} of pgcapture has taken slot \"{slot}\"");
    Err(PgError::check(&codes::SLOT_OF_ANOTHER, what).into())
}

/// Leaves our mark where none is yet: sources of earlier versions have none. It holds nothing up.
pub(super) async fn mark(parts: &PipelineParts, look: &SourceLook, connection: &mut Connection) {
    let spec = &parts.spec;
    if look.publication_comment.is_some() || !parts.host.owns_publication() {
        return;
    }
    let mark = SlotMark {
        installation: spec.cluster,
        slot: spec.slot.clone(),
        is_left: false,
    };
    // A transaction that has created a table holds the publication.
    let comment = mark_slot_sql(&spec.publication, &mark);
    let sql = format!("SET LOCAL lock_timeout = '1s'; {comment}");
    if let Err(error) = connection.query(&sql).await {
        warn!(source = spec.source, %error, "the slot cannot be marked as ours; another installation may take it");
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{checkpoint::Epoch, fence::ClusterId};

    use super::*;

    #[test]
    fn a_holder_that_is_ending_is_no_stranger_and_one_without_a_name_is() {
        let name = AgentName::new("n1", Epoch(2), ClusterId::default());
        for (is_ending, expected) in [(true, Ok(())), (false, Err(codes::SLOT_IN_USE.code))] {
            let holder = SlotHolder {
                pid: 7,
                application_name: String::new(),
                client: None,
                is_catching_up: false,
                is_ending,
            };
            let checked = check_holders(&name, "s", &[holder]);
            assert_eq!(checked.map_err(|error| error.code()), expected);
        }
    }

    #[test]
    fn a_slot_that_stays_taken_is_looked_at_less_and_less() {
        let (mut passed, mut looks) = (Duration::ZERO, 0);
        let mut until = |end: Duration| {
            while passed < end {
                passed += pause_after(passed);
                looks += 1;
            }
            looks
        };
        // As often as before where slots are let go in the usual time.
        assert!((5..=8).contains(&until(Duration::from_millis(12))));
        assert!(until(RELEASE_MAX) < 60);
    }
}
