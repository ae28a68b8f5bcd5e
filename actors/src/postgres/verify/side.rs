//! A verification session on the source or the replica, configured so that equal values have equal
//! text.

use pgcapture_engine::checkpoint::Checkpoint;

use super::{stop::Stop, table::Table};
use crate::postgres::{
    Config, Connection, Parameter, PgError, Replication, Row,
    apply::position,
    copy::{CopyError, Snapshot},
    ownership::check_owners,
    read_guard::{self, OwnerReader},
};

/// Pins the settings that affect how values are printed or parsed, beyond those set at login.
const CANONICAL: &str = "SET timezone = 'UTC'; SET lc_monetary = 'C'; SET search_path = ''";

/// Lock timeout. A table that is locked for longer is assumed to be under DDL, and is compared in a
/// later pass.
const LOCK_TIMEOUT: &str = "30s";

const INSPECTING: &str = "look for code in a table";

/// A session on one of the two databases.
#[derive(Debug)]
pub(crate) struct Side {
    pub(super) connection: Connection,
    is_source: bool,
    /// A second session on the source. It sees the current catalog, as the planner does.
    inspector: Option<Connection>,
    /// The functions installed in `connection` for reading tables as their owners.
    readers: Vec<OwnerReader>,
}

impl Side {
    /// Joins a snapshot of the source. Up to `parallel` processes may scan a table.
    pub(crate) async fn source(
        config: &Config,
        snapshot: &Snapshot,
        parallel: u32,
    ) -> Result<Self, CopyError> {
        let connected = Connection::connect(config, Replication::Off).await;
        let mut connection = connected.map_err(failed(true, "connect"))?;
        let readers = read_guard::install_all(&mut connection.wire).await;
        let readers = readers.map_err(failed(true, INSPECTING))?;
        let joined = connection.batch_execute(&snapshot.begin_sql()).await;
        joined.map_err(failed(true, "import the snapshot"))?;
        Ok(Self {
            inspector: Some(snapshot.connect().await?),
            readers,
            ..Self::prepare(connection, true, parallel).await?
        })
    }

    pub(crate) async fn replica(config: &Config, parallel: u32) -> Result<Self, CopyError> {
        let connected = Connection::connect(&config.clone().on_primary(), Replication::Off).await;
        let connection = connected.map_err(failed(false, "connect"))?;
        Self::prepare(connection, false, parallel).await
    }

    async fn prepare(
        connection: Connection,
        is_source: bool,
        parallel: u32,
    ) -> Result<Self, CopyError> {
        let mut side = Self {
            connection,
            is_source,
            inspector: None,
            readers: Vec::new(),
        };
        // Disable sorting: the planner assumes one group per hash value, and would sort the table
        // to group it.
        let sql = format!(
            "SET application_name = 'pgcapture/verify'; {CANONICAL}; SET row_security = off; \
             SET client_min_messages = error; SET lock_timeout = '{LOCK_TIMEOUT}'; \
             SET enable_sort = off; SET enable_hashagg = on; SET enable_tidscan = on; \
             SET parallel_tuple_cost = 0; SET max_parallel_workers_per_gather = {}",
            parallel.saturating_sub(1)
        );
        side.batch_execute("connect", &sql).await?;
        let reported = side.connection.enable_disconnect_check().await;
        reported.map_err(side.failed("connect"))?;
        Ok(side)
    }

    /// Lists the tables of a publication.
    pub(super) async fn tables(&mut self, publication: &str) -> Result<Vec<Table>, CopyError> {
        let sql = Table::all_sql(self.connection.server_version());
        let doing = "list the captured tables";
        // A row filter can also run on a replica, whose major version may have other keywords.
        self.batch_execute(doing, "SET quote_all_identifiers = on")
            .await?;
        let rows = self.query(doing, &sql, &[&publication]).await?;
        self.batch_execute(doing, "SET quote_all_identifiers = off")
            .await?;
        Table::all(&rows).map_err(self.failed(doing))
    }

    /// Returns a reader if a locked table of the source must be read as its owner.
    pub(super) async fn owner_reader(
        &mut self,
        table: &Table,
    ) -> Result<Option<OwnerReader>, Stop> {
        let Some(inspector) = &mut self.inspector else {
            return Ok(None);
        };
        let code = read_guard::inspect(&mut inspector.wire, table.oid).await;
        let Some(code) = code.map_err(self.failed(INSPECTING))? else {
            return Ok(None);
        };
        match code.reader(&table.name) {
            Ok(reader) if self.readers.contains(&reader) => Ok(Some(reader)),
            // The table got its code or its owner after the snapshot.
            Ok(_) => Err(Stop::Altered),
            Err(error) => Err(Stop::Problem(format!("{}: {error}", error.code()))),
        }
    }

    /// Takes a new snapshot on the replica, and returns the position of change log `id` in it.
    pub(crate) async fn snapshot(&mut self, id: &str) -> Result<Option<Checkpoint>, CopyError> {
        let doing = "read the applied position";
        self.batch_execute(doing, "BEGIN ISOLATION LEVEL REPEATABLE READ")
            .await?;
        let checked = check_owners(&mut self.connection).await;
        checked.map_err(self.failed(doing))?;
        let position = position::read(&mut self.connection, id).await;
        let position = position.map_err(self.failed(doing))?;
        Ok(position.map(|position| position.checkpoint))
    }

    /// Returns whether any table is due to be copied again, as of the replica's snapshot.
    pub(crate) async fn has_stale_tables(&mut self) -> Result<bool, CopyError> {
        // The table may not exist yet. The first applier creates it shortly after the initial copy.
        for sql in [
            "SELECT 1 WHERE to_regclass('pgcapture.stale_tables') IS NOT NULL",
            "SELECT 1 FROM pgcapture.stale_tables WHERE is_due LIMIT 1",
        ] {
            if self
                .query("read the applied position", sql, &[])
                .await?
                .is_empty()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) async fn commit(&mut self) -> Result<(), CopyError> {
        self.batch_execute("commit", "COMMIT").await
    }

    pub(super) async fn query(
        &mut self,
        doing: &'static str,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Vec<Row>, CopyError> {
        let rows = self.connection.query(sql, parameters).await;
        rows.map_err(self.failed(doing))
    }

    pub(super) async fn simple_query(
        &mut self,
        doing: &'static str,
        sql: &str,
    ) -> Result<Vec<Row>, CopyError> {
        let rows = self.connection.simple_query(sql).await;
        rows.map_err(self.failed(doing))
    }

    pub(super) async fn batch_execute(
        &mut self,
        doing: &'static str,
        sql: &str,
    ) -> Result<(), CopyError> {
        self.simple_query(doing, sql).await.map(drop)
    }

    pub(super) fn failed(&self, doing: &'static str) -> impl Fn(PgError) -> CopyError + use<> {
        failed(self.is_source, doing)
    }
}

pub(super) fn failed(is_source: bool, doing: &'static str) -> impl Fn(PgError) -> CopyError {
    move |source| {
        let doing = doing.to_owned();
        match is_source {
            true => CopyError::Source { doing, source },
            false => CopyError::Target { doing, source },
        }
    }
}
