//! Creates the planned objects of a source in its database, and drops them.

use std::time::Duration;

use pgcapture_actors::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{self, drop_slot, pglogical::drop_set},
    ddl::{REMOVE, change_ddl_capture, ddl_capture, unpublish_ddl},
    ddl_preflight::lock_holder,
    lock_waits::execute_yielding,
};
use pgcapture_engine::codes::{gateway, node};
use tokio_util::sync::CancellationToken;

use super::{
    DdlMode, Definition, SourceError, SourcePlan,
    setup_lock::{AddLock, lock_ddl_capture},
};

/// How long a removal waits for another command that changes DDL capture.
const DDL_LOCK_WAIT_MAX: Duration = Duration::from_secs(5);

/// Runs the plan. If a statement fails or `stop` interrupts it, drops the objects that earlier
/// statements created. Releases the lock of DDL capture before it creates the slot, which can take hours.
pub(super) async fn create(
    definition: &Definition,
    config: &Config,
    plan: &SourcePlan,
    lock: &mut AddLock,
    stop: &CancellationToken,
) -> Result<(), SourceError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    // Make the session end if this process disconnects. Otherwise it could still create a slot that
    // nothing reads.
    connection.enable_disconnect_check().await?;
    let mut made = CreatedObjects {
        slot: None,
        ..CreatedObjects::of_plan(definition, plan)
    };
    for (number, statement) in (1..).zip(&plan.sql) {
        tracing::info!(
            source = definition.name,
            sql = first_line(statement),
            "setting up a source"
        );
        let run = async {
            if !plan.creates_slot || number < plan.sql.len() {
                return execute_yielding(&mut connection, statement).await;
            }
            lock.release_ddl_capture().await?;
            let (slot, plugin) = (&definition.slot, definition.plugin.unwrap_or_default());
            catalog::create_plugin_slot(config, &mut connection, slot, plugin)
                .await
                .map(drop)
        };
        let error = match stop.run_until_cancelled(run).await {
            Some(Ok(())) => continue,
            Some(Err(error)) if is_created_by_another(statement, &error) => {
                return Err(error.into());
            }
            Some(Err(error)) => {
                if let Err(error) = drop_set(&mut connection, &definition.slot).await {
                    tracing::warn!(%error, "cannot clean up the replication set that a failed setup may have \
                         created");
                }
                setup_error(error)
            }
            None => {
                made.slot = plan.creates_slot.then_some(&definition.slot);
                end_session(config, connection.backend_pid()).await;
                interrupted(first_line(statement))
            }
        };
        drop_created(config, &made, lock).await;
        return Err(error);
    }
    Ok(())
}

/// The error of a cancelled setup. A client sees it only if the node is stopping, because otherwise it has disconnected.
pub(super) fn interrupted(step: &str) -> SourceError {
    SourceError::Postgres {
        error_code: &gateway::DRAINING,
        text: format!("the node is stopping, and this step had not finished: {step}"),
    }
}

pub(super) const DUPLICATE_OBJECT: &str = "42710";
const UNIQUE_VIOLATION: &str = "23505";
const UNDEFINED_TABLE: &str = "42P01";

fn setup_error(error: PgError) -> SourceError {
    if !error.has_sqlstate(UNDEFINED_TABLE) {
        return error.into();
    }
    SourceError::Checks {
        error_code: error.error_code(),
        text: format!("a table was dropped or renamed during the setup: {error}"),
        next: "run the command again".to_owned(),
    }
}

/// Returns whether a concurrent setup has created the publication. Cleaning up would then drop the
/// objects of that setup.
fn is_created_by_another(statement: &str, error: &PgError) -> bool {
    statement
        .lines()
        .any(|line| line.starts_with("CREATE PUBLICATION"))
        && (error.has_sqlstate(DUPLICATE_OBJECT) || error.has_sqlstate(UNIQUE_VIOLATION))
}

/// Terminates a session during a statement. The object that it was creating then either exists
/// completely or not at all.
async fn end_session(config: &Config, backend_pid: i32) {
    let ended = async {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.terminate_sessions(&[backend_pid]).await
    };
    if let Err(error) = ended.await {
        tracing::warn!(%error, "cannot terminate a source setup session; it will end automatically soon");
    }
}

/// The objects to drop.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CreatedObjects<'a> {
    pub(super) slot: Option<&'a String>,
    pub(super) publication: Option<&'a String>,
    /// The source's publication, if DDL capture should be removed unless another publication uses it.
    pub(super) ddl_capture: Option<&'a String>,
}

impl<'a> CreatedObjects<'a> {
    /// Returns the objects to drop if a source is not added after its whole plan has run.
    pub(super) fn of_plan(definition: &'a Definition, plan: &SourcePlan) -> Self {
        // The new publication may be the last user of DDL capture that a concurrent, failed setup has installed.
        let uses_ddl_capture =
            plan.creates_ddl_capture || plan.creates_publication && definition.ddl != DdlMode::Off;
        Self {
            slot: plan.creates_slot.then_some(&definition.slot),
            publication: plan.creates_publication.then_some(&definition.publication),
            ddl_capture: uses_ddl_capture.then_some(&definition.publication),
        }
    }
}

/// Returns the first line, which identifies a multi-line statement.
pub(super) fn first_line(statement: &str) -> &str {
    statement.lines().next().unwrap_or_default()
}

/// Drops the slot and then the publication, so that the slot never exists without its publication.
/// Missing objects are ignored.
pub(super) async fn drop_objects(
    config: &Config,
    made: &CreatedObjects<'_>,
) -> Result<(), SourceError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    if let Some(slot) = made.slot {
        // This node's agent has stopped. Do not terminate another client that holds the slot.
        drop_slot(&mut connection, slot, false).await?;
        drop_set(&mut connection, slot).await?;
    }
    if let Some(publication) = made.publication {
        let sql = catalog::drop_publication_sql(&mut connection, publication).await?;
        match connection.batch_execute(&sql).await {
            // Retry once: while the drop waited for its lock, an event trigger removed a table from the publication.
            Err(error) if error.is_catalog_conflict() => {
                connection.batch_execute(&sql).await?;
            }
            dropped => dropped?,
        }
    }
    if let Some(publication) = made.ddl_capture {
        remove_unused_ddl_capture(&mut connection, publication).await?;
    }
    Ok(())
}

/// Takes the DDL table out of a publication that outlives its source, so that it does not count as a user of DDL capture.
pub(super) async fn release_ddl_capture(
    config: &Config,
    publication: &str,
) -> Result<(), SourceError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let ddl = ddl_capture(&mut connection, publication).await?;
    if ddl.is_installed_with_source && ddl.is_shared {
        unpublish_ddl(&mut connection, publication).await?;
    }
    Ok(())
}

async fn remove_unused_ddl_capture(
    connection: &mut Connection,
    publication: &str,
) -> Result<(), SourceError> {
    // Checked before the lock too, so that another command cannot fail a removal that has nothing to remove.
    if !ddl_capture(connection, publication)
        .await?
        .is_removed_with_source()
    {
        return Ok(());
    }
    lock_ddl_capture(connection, DDL_LOCK_WAIT_MAX).await?;
    if !ddl_capture(connection, publication)
        .await?
        .is_removed_with_source()
    {
        return Ok(());
    }
    if let Some(holder) = lock_holder(connection).await? {
        return Err(SourceError::Postgres {
            error_code: &node::CONFLICT,
            text: holder,
        });
    }
    for script in &*REMOVE {
        change_ddl_capture(connection, script).await?;
    }
    Ok(())
}

/// Like [`drop_objects`], for cleanup after another error. A failure is only logged.
pub(super) async fn drop_created(config: &Config, made: &CreatedObjects<'_>, lock: &mut AddLock) {
    if let Err(error) = lock.release_ddl_capture().await {
        tracing::warn!(%error, "cannot release the lock of DDL capture after a failed setup");
    }
    if let Err(error) = drop_objects(config, made).await {
        tracing::warn!(%error, "cannot drop all objects that a failed setup created; to remove them, add the \
             source again and then remove it");
    }
}
