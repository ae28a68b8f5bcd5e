//! Keeps a source's event triggers up to date and configures which new tables they publish.

use pgcapture_engine::codes::{
    source::{DDL_MISSING, DDL_OUTDATED, NAME},
    source_ddl::{DDL_ALTERED, STATE_UNCHECKED},
};
use tracing::{debug, info};

use super::{host::CaptureSpec, parts::PipelineParts, status::Diagnostic, warnings};
use crate::postgres::{
    Connection, PgError,
    catalog::pglogical::selection_of_slot,
    ddl::{
        DdlCapture, DdlRecorder, are_triggers_altered, ddl_capture, empty_spares,
        maintain_ddl_capture, recover_ddl_state, set_patterns_sql, trigger_setting_resets,
        update_ddl_capture,
    },
    ddl_preflight::{Installation, sample_installation},
};

/// SQLSTATEs that are worth a retry: lock timeout, deadlock, and a concurrent update by another
/// agent.
const TRANSIENT: [&str; 3] = ["55P03", "40P01", "XX000"];

/// Returns `false` if work remains for the next call. Refreshes `ddl` if the triggers were updated.
pub(super) async fn run(
    parts: &PipelineParts,
    connection: &mut Connection,
    wanted: &CaptureSpec,
    ddl: &mut DdlCapture,
) -> Result<bool, PgError> {
    let steps = async {
        warn_if_not_captured(parts, connection, wanted, *ddl).await?;
        update(parts, connection, ddl).await?;
        warn_if_altered(parts, connection, *ddl).await?;
        Ok(!ddl.is_current() || configure_triggers(parts, connection, wanted).await?)
    };
    match steps.await {
        Ok(is_done) => Ok(is_done),
        // A failure here must not stop the table comparison.
        Err(PgError::Server(error)) => {
            debug!(source = parts.spec.source, %error, "cannot update the event triggers; retrying later");
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Recovers the state of the event triggers before the slot is read. A rejection by the server must not stop capture.
pub(super) async fn recover(
    parts: &PipelineParts,
    connection: &mut Connection,
) -> Result<(), PgError> {
    let warning = match recover_ddl_state(connection, &parts.spec.publication).await {
        Ok(()) => None,
        Err(PgError::Server(error)) => Some(Diagnostic {
            code: STATE_UNCHECKED.code,
            text: format!("{}: {error}", STATE_UNCHECKED.title),
            next: STATE_UNCHECKED.next.replace(NAME, &parts.spec.source),
        }),
        Err(error) => return Err(error),
    };
    warnings::update(parts, &[STATE_UNCHECKED.code], Vec::from_iter(warning));
    Ok(())
}

/// Warns while required DDL capture is missing, or the setting `event_triggers` keeps installed triggers from firing.
async fn warn_if_not_captured(
    parts: &PipelineParts,
    connection: &mut Connection,
    wanted: &CaptureSpec,
    ddl: DdlCapture,
) -> Result<(), PgError> {
    if wanted.is_ddl_required && ddl.captured_by() == DdlRecorder::Disabled {
        let name = &parts.spec.source;
        let warning = Diagnostic {
            code: DDL_MISSING.code,
            text: "the source was added with --ddl require, but its DDL is no longer captured, so replicas can differ"
                .to_owned(),
            next: format!(
                "run `pgcapture source ddl install {name}`; if you no longer need DDL capture, run \
                 `pgcapture source ddl remove {name}`"
            ),
        };
        warnings::update(parts, &[DDL_MISSING.code], vec![warning]);
        return Ok(());
    }
    let resets = match ddl.is_published {
        true => trigger_setting_resets(connection).await?,
        false => Vec::new(),
    };
    let warning = (!resets.is_empty()).then(|| Diagnostic {
        code: DDL_MISSING.code,
        text:
            "the DDL of sessions with event_triggers = off is not captured, so replicas can differ"
                .to_owned(),
        next: resets.join(" "),
    });
    warnings::update(parts, &[DDL_MISSING.code], Vec::from_iter(warning));
    Ok(())
}

/// Warns if the stream may be incomplete because an event trigger was dropped or disabled.
async fn warn_if_altered(
    parts: &PipelineParts,
    connection: &mut Connection,
    ddl: DdlCapture,
) -> Result<(), PgError> {
    let uses_triggers =
        ddl.is_published && !ddl.is_outdated && ddl.recorder != DdlRecorder::Extension;
    let is_altered = uses_triggers && are_triggers_altered(connection).await?;
    let warning = is_altered.then(|| Diagnostic {
        code: DDL_ALTERED.code,
        text: format!("{}, so the stream may lack DDL or rows", DDL_ALTERED.title),
        next: DDL_ALTERED.next.replace(NAME, &parts.spec.source),
    });
    warnings::update(parts, &[DDL_ALTERED.code], Vec::from_iter(warning));
    Ok(())
}

/// Updates outdated event triggers.
async fn update(
    parts: &PipelineParts,
    connection: &mut Connection,
    ddl: &mut DdlCapture,
) -> Result<(), PgError> {
    let source = parts.spec.source.as_str();
    let mut warning = None;
    if ddl.is_outdated
        && let Installation::Slow { triggers, estimate } = sample_installation(connection).await?
    {
        // The update would block the application's DDL until the comparison times out, and then start again.
        let seconds = estimate.as_secs();
        warning = Some(Diagnostic {
            code: DDL_OUTDATED.code,
            text: format!(
                "{}: the update would block DDL for about {seconds} s, because of the event triggers {}",
                DDL_OUTDATED.title,
                triggers.join(", ")
            ),
            next: format!(
                "when no migration is running, run `pgcapture source ddl install {source} --timeout {}s`",
                seconds * 2 + 30
            ),
        });
    } else if ddl.is_outdated {
        match update_ddl_capture(connection).await {
            Ok(()) => {
                info!(source, "updated the event triggers that record DDL");
                *ddl = ddl_capture(connection, &parts.spec.publication).await?;
            }
            Err(PgError::Server(error)) if !TRANSIENT.contains(&error.sqlstate.as_str()) => {
                warning = Some(Diagnostic {
                    code: DDL_OUTDATED.code,
                    text: format!("{}: {}", DDL_OUTDATED.title, error.message),
                    next: DDL_OUTDATED.next.replace(NAME, source),
                });
            }
            Err(error) => return Err(error),
        }
    }
    warnings::update(parts, &[DDL_OUTDATED.code], Vec::from_iter(warning));
    Ok(())
}

/// Configures which new tables the event triggers publish, and moves tables from the spare publications into the main
/// one.
///
/// Returns `false` if a spare publication still has tables, or a lock has postponed other work.
async fn configure_triggers(
    parts: &PipelineParts,
    connection: &mut Connection,
    wanted: &CaptureSpec,
) -> Result<bool, PgError> {
    let publication = &parts.spec.publication;
    // pglogical sends a table only after the node has added it to the replication set.
    let is_pglogical = selection_of_slot(connection, &parts.spec.slot)
        .await?
        .is_some();
    let spec = (wanted.owns_publication && !is_pglogical).then_some(&wanted.selection);
    let patterns = set_patterns_sql(publication, spec);
    let sql = format!("{patterns} WHERE NOT pg_is_in_recovery()");
    connection.batch_execute(&sql).await?;
    let are_empty = empty_spares(connection, publication).await?;
    let is_done = maintain_ddl_capture(connection, publication, wanted.has_replicas).await?;
    Ok(are_empty && is_done)
}
