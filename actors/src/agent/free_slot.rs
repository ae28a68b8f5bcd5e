//! Frees a replication slot from older agents of this cluster, and checks the slot's ownership
//! mark.
//!
//! Two installations that read one slot each lose the changes that the other confirms. A mark in
//! the database identifies the slot's owner, even while that owner is temporarily down.
//!
//! The engine classifies each holder of the slot by its application name:
//!
//! - An older agent of this cluster is terminated. That includes its walsender and its catch-up
//!   sessions with their lock and temporary slot copies.
//! - A newer agent fences this agent.
//! - Any other client is reported and left running.

use std::time::Duration;

use pgcapture_engine::{
    codes::source as codes,
    slot::{
        fence::{AgentName, Holder},
        mark::SlotMark,
    },
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{error::AgentError, parts::PipelineParts, spec::AgentSpec};
use crate::postgres::{
    Connection, PgError,
    catalog::{self, SlotHolder, SourceProbe, mark_slot_sql},
};

/// Timeout for a terminated session to release the slot. That normally takes about 10 ms, and 62 ms
/// was measured with a full socket. An overloaded server takes longer.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The initial poll interval while waiting, since PostgreSQL sends no notification. It is short
/// because no changes are read during the wait.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// Later poll intervals are 1/N of the elapsed time. Each poll costs the server a millisecond,
/// which would starve a server that is releasing hundreds of slots at once.
const POLL_INTERVAL_DIVISOR: u32 = 4;

/// The maximum poll interval.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Frees the slot. Returns whether any session held it.
pub(crate) async fn free_slot(
    connection: &mut Connection,
    name: &AgentName,
    slot: &str,
) -> Result<bool, AgentError> {
    let holders = catalog::slot_holders(connection, slot).await?;
    free_from(connection, name, slot, holders).await
}

/// Frees the slot from `holders`, which the caller has just queried.
pub(super) async fn free_from(
    connection: &mut Connection,
    name: &AgentName,
    slot: &str,
    mut holders: Vec<SlotHolder>,
) -> Result<bool, AgentError> {
    let had_holder = !holders.is_empty();
    let started = Instant::now();
    let mut ended = Vec::new();
    while let Some(first) = holders.first() {
        if started.elapsed() > RELEASE_TIMEOUT {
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
                pid, application, "terminating the session of an older agent that holds the slot"
            );
            catalog::terminate_holder(connection, holder).await?;
            ended.push(pid);
        }
        sleep(pause_after(started.elapsed())).await;
        holders = catalog::slot_holders(connection, slot).await?;
    }
    Ok(had_holder)
}

/// Returns the delay before the next poll, given the time since the first.
fn pause_after(passed: Duration) -> Duration {
    (passed / POLL_INTERVAL_DIVISOR).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}

/// Checks all holders first, so that none is terminated if any of them must not be. A holder that
/// is already exiting has no application name and is only waited for.
fn check_holders(name: &AgentName, slot: &str, holders: &[SlotHolder]) -> Result<(), AgentError> {
    for holder in holders.iter().filter(|holder| !holder.is_ending) {
        match name.classify(&holder.application_name) {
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

/// Fails if another installation has taken over the slot.
pub(super) fn check_mark(spec: &AgentSpec, probe: &SourceProbe) -> Result<(), AgentError> {
    let comment = probe.publication_comment.as_deref();
    let Some(other) = SlotMark::other_owner(comment, spec.cluster, &spec.slot) else {
        return Ok(());
    };
    let slot = &spec.slot;
    let what = format!("pgcapture installation {other} has taken over slot \"{slot}\"");
    Err(PgError::check(&codes::FOREIGN_SLOT, what).into())
}

/// Writes this installation's ownership mark if there is none, as with sources added by earlier
/// versions. A failure is only logged.
pub(super) async fn mark(parts: &PipelineParts, probe: &SourceProbe, connection: &mut Connection) {
    let spec = &parts.spec;
    if probe.publication_comment.is_some() || !parts.host.owns_publication() {
        return;
    }
    let mark = SlotMark {
        installation: spec.cluster,
        slot: spec.slot.clone(),
        is_released: false,
    };
    // Use a lock timeout, because an open transaction that created a table holds a lock on the
    // publication.
    let comment = mark_slot_sql(&spec.publication, &mark);
    let sql = format!("SET LOCAL lock_timeout = '1s'; {comment}");
    if let Err(error) = connection.batch_execute(&sql).await {
        warn!(source = spec.source, %error, "cannot mark the slot as owned by this installation; another \
             installation may take it over");
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{checkpoint::Epoch, slot::fence::ClusterId};

    use super::*;

    #[test]
    fn an_exiting_slot_holder_is_tolerated_but_an_unnamed_active_one_is_not() {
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
    fn a_busy_slot_is_polled_with_backoff() {
        let (mut passed, mut probes) = (Duration::ZERO, 0);
        let mut until = |end: Duration| {
            while passed < end {
                passed += pause_after(passed);
                probes += 1;
            }
            probes
        };
        // Polling stays frequent within the usual release time.
        assert!((5..=8).contains(&until(Duration::from_millis(12))));
        assert!(until(RELEASE_TIMEOUT) < 60);
    }
}
