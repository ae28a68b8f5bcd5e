//! Notices when another session waits for the locks or the snapshot of a comparison.

use std::time::Duration;

use tokio::time::sleep;

use super::side::failed;
use crate::postgres::{Config, Connection, Replication, copy::CopyError};

/// Reading `pg_locks` briefly locks the server's lock table, so a shorter interval would slow a busy server down.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `pg_stat_activity` would be cheaper, but hides the waits of other roles.
const WAITERS: &str = "SELECT pid FROM pg_locks WHERE CASE WHEN NOT granted THEN $1 = ANY (pg_blocking_pids(pid)) END LIMIT 1";

const WATCHING: &str = "look for waiting sessions";

/// The server processes of a comparison.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendPids {
    pub(super) source: i32,
    pub(super) replica: i32,
}

/// One additional session on each database.
#[derive(Debug)]
pub(crate) struct WaiterWatch {
    source: Connection,
    replica: Connection,
}

impl WaiterWatch {
    pub(crate) async fn connect(source: &Config, replica: &Config) -> Result<Self, CopyError> {
        let connect = async |config: Config, is_source| {
            let config = config.with_application_name("pgcapture/row-check");
            let connection = Box::pin(Connection::connect(&config, Replication::Off)).await;
            connection.map_err(failed(is_source, "connect"))
        };
        Ok(Self {
            source: connect(source.clone(), true).await?,
            replica: connect(replica.clone().on_primary(), false).await?,
        })
    }

    /// Waits until a session waits for the comparison, and describes that session.
    pub(crate) async fn until_waiter(&mut self, pids: BackendPids) -> Result<String, CopyError> {
        loop {
            sleep(POLL_INTERVAL).await;
            for (connection, pid, is_source) in self.sides(pids) {
                let waiters = connection.query_column::<i32>(WAITERS, &[&pid]).await;
                if !waiters.map_err(failed(is_source, WATCHING))?.is_empty() {
                    let side = if is_source { "source" } else { "replica" };
                    return Ok(format!("a statement on the {side}"));
                }
            }
        }
    }

    /// Cancels the running statements of the comparison. A server would notice a closed connection only later.
    pub(crate) async fn cancel(&mut self, pids: BackendPids) -> Result<(), CopyError> {
        for (connection, pid, is_source) in self.sides(pids) {
            let cancelled = connection
                .execute("SELECT pg_cancel_backend($1)", &[&pid])
                .await;
            cancelled.map_err(failed(is_source, "cancel a comparison"))?;
        }
        Ok(())
    }

    const fn sides(&mut self, pids: BackendPids) -> [(&mut Connection, i32, bool); 2] {
        [
            (&mut self.source, pids.source, true),
            (&mut self.replica, pids.replica, false),
        ]
    }
}
