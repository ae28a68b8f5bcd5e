//! The advisory locks that keep concurrent setups in one database apart.

use std::time::Duration;

use pgcapture_actors::postgres::{Config, Connection, PgError, Replication};
use pgcapture_engine::codes;
use tokio::{
    sync::OwnedMutexGuard,
    time::{sleep, timeout},
};

use super::{
    definition::{DdlMode, Definition},
    error::SourceError,
};
use crate::jobs::NamedLocks;

/// How long a node waits for the lock. The holder's setup waits for every open transaction.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(600);

/// Interval between attempts to take the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Tries the lock without waiting. A waiting statement would hold a snapshot and thereby hold back vacuum.
const TRY_LOCK: &str = "SELECT pg_try_advisory_lock(hashtext('pgcapture setup'), hashtext($1))";

const UNLOCK: &str = "SELECT pg_advisory_unlock(hashtext('pgcapture setup'), hashtext($1))";

const HOLDER: &str = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 2 \
     AND classid = hashtext('pgcapture setup')::oid AND objid = hashtext($1)::oid \
     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The key of [`lock_ddl_capture`]. No slot can have this name.
const DDL_CAPTURE: &str = "DDL capture";

/// How long a command waits for [`lock_ddl_capture`] or an [`AddLock`]. It is below the default timeout of commands.
pub(super) const DDL_WAIT_MAX: Duration = Duration::from_secs(20);

async fn wait_for(connection: &mut Connection, key: &str) -> Result<(), PgError> {
    while !connection.query_value::<bool>(TRY_LOCK, &[&key]).await? {
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Treats the error of a role that may not use advisory locks as success.
fn if_permitted(result: Result<(), PgError>) -> Result<(), PgError> {
    match result {
        Err(error) if error.is_insufficient_privilege() => Ok(()),
        result => result,
    }
}

fn busy() -> SourceError {
    SourceError::Checks {
        error_code: &codes::node::CONFLICT,
        text: "another command is adding or removing a source or DDL capture in this database".to_owned(),
        next: "run the command again when that one has ended; it may be waiting for a locked table or an open \
               transaction"
            .to_owned(),
    }
}

/// The locks of one `source add`. They are released when this value is dropped.
///
/// They are held from the planning until the source is added or its objects are dropped again. Otherwise a repeated
/// command could adopt objects that the cleanup of an interrupted command then drops.
#[derive(Debug)]
pub(super) struct AddLock {
    /// Holds the advisory locks of the slot, the publication and, at first, DDL capture.
    session: Connection,
    has_ddl_lock: bool,
    /// Keeps this node's commands apart even if the role may not use advisory locks.
    _name: OwnedMutexGuard<()>,
}

impl AddLock {
    /// Waits up to [`DDL_WAIT_MAX`] for the locks. `names` are this node's locks, by source name.
    pub(super) async fn acquire(
        names: &NamedLocks,
        definition: &Definition,
        config: &Config,
    ) -> Result<Self, SourceError> {
        let mut session = Connection::connect(config, Replication::Off).await?;
        // The locks must not outlast a node that has become unreachable.
        session.enable_disconnect_check().await?;
        let has_ddl_lock = definition.ddl != DdlMode::Off;
        let locking = async {
            for key in [
                format!("slot {}", definition.slot),
                format!("publication {}", definition.publication),
            ] {
                if_permitted(wait_for(&mut session, &key).await)?;
            }
            let name = names.lock(&definition.name).await;
            // Taken last, because the cleanup of the command that holds the other locks needs it.
            if has_ddl_lock {
                if_permitted(wait_for(&mut session, DDL_CAPTURE).await)?;
            }
            Ok::<_, PgError>(name)
        };
        let name = timeout(DDL_WAIT_MAX, locking).await;
        Ok(Self {
            _name: name.map_err(|_elapsed| busy())??,
            session,
            has_ddl_lock,
        })
    }

    /// Lets other commands change DDL capture, which all sources of the database share.
    pub(super) async fn release_ddl_capture(&mut self) -> Result<(), PgError> {
        if !std::mem::take(&mut self.has_ddl_lock) {
            return Ok(());
        }
        if_permitted(self.session.execute(UNLOCK, &[&DDL_CAPTURE]).await)
    }
}

/// Waits until no other command is installing, publishing or removing the database's DDL capture, which all its sources
/// share. The session holds the lock until it ends. A role that may not use advisory locks continues without it.
pub(super) async fn lock_ddl_capture(
    connection: &mut Connection,
    limit: Duration,
) -> Result<(), SourceError> {
    let locked = timeout(limit, wait_for(connection, DDL_CAPTURE)).await;
    Ok(if_permitted(locked.map_err(|_elapsed| busy())?)?)
}

/// Waits until no other node is setting up `slot`. Returns the session that holds the lock.
///
/// The nodes of a new cluster usually declare the same source and start together. Without the lock,
/// each would plan to create the publication, and all but one setup would fail.
pub(super) async fn lock_setup(
    config: &Config,
    source: &str,
    slot: &str,
    limit: Duration,
) -> Result<Connection, SourceError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    if connection.query_value::<bool>(TRY_LOCK, &[&slot]).await? {
        return Ok(connection);
    }
    let holders: Vec<i32> = connection.query_column(HOLDER, &[&slot]).await?;
    let holder = holders.first().map_or_else(
        || "another session".to_owned(),
        |pid| format!("PostgreSQL process {pid}"),
    );
    tracing::info!(
        source,
        ?limit,
        "waiting for another node to set up the source; {holder} holds the setup lock"
    );
    let locked = timeout(limit, wait_for(&mut connection, slot)).await;
    locked.map_err(|_elapsed| SourceError::Checks {
        error_code: &codes::node::CONFLICT,
        text: format!(
            "another node has been setting up slot \"{slot}\" for more than {} s; {holder} held the setup \
             lock when the wait began",
            limit.as_secs()
        ),
        next: "See that node's log, which names any transaction that it waits for. If the node is gone, \
               end that process with pg_terminate_backend and restart this node."
            .to_owned(),
    })??;
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use pgcapture_harness::Server;

    use super::*;

    #[tokio::test]
    async fn the_wait_ends_at_its_limit_and_names_the_holder() {
        let server = Server::start().await.unwrap();
        let config = Config::parse(&server.url("postgres")).unwrap();
        let holder = lock_setup(&config, "shop", "s", WAIT_MAX).await.unwrap();
        let limit = Duration::from_millis(100);
        let error = lock_setup(&config, "shop", "s", limit).await.unwrap_err();
        let process = format!("process {} held", holder.backend_pid());
        assert!(error.to_string().contains(&process), "{error}");
        drop(holder);
        lock_setup(&config, "shop", "s", WAIT_MAX).await.unwrap();
    }
}
