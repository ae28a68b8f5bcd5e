//! Finds out whether DDL capture can be installed or removed now. Changes nothing.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    Connection, PgError, Row,
    ddl::{INSTALL, roll_back_after},
    event_triggers::ENABLED,
};

/// An installation that would take longer than this is not dry-run in full.
const SLOW_INSTALLATION: Duration = Duration::from_secs(3);

/// Two statements like most of those in the installation.
const SAMPLE: &str = "CREATE OR REPLACE FUNCTION pgcapture.sample() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'; \
     ALTER FUNCTION pgcapture.sample() SET search_path = pg_catalog, pg_temp;";
const SAMPLE_STATEMENTS: u32 = 2;

/// The fastest run of [`SAMPLE`] counts, so that a busy server or the first compilation of a trigger is not taken for slow triggers.
const SAMPLE_RUNS: usize = 3;

const CLOCK: &str = "SELECT extract(epoch FROM clock_timestamp())::float8 AS seconds;";

/// Tests the privilege that roles most often lack.
const SAMPLE_TRIGGER: &str =
    "CREATE EVENT TRIGGER pgcapture_sample ON sql_drop EXECUTE FUNCTION pgcapture.sample()";

/// The approximate number of DDL statements that the installation runs.
const INSTALL_STATEMENTS: u32 = 350;

/// A lock on our tables that is held for this long prevents their removal.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

const TABLE_LOCKS: &str = "FROM pg_locks l JOIN pg_class c ON c.oid = relation \
     JOIN pg_namespace n ON n.oid = relnamespace LEFT JOIN pg_stat_activity a USING (pid) \
     WHERE granted AND mode <> 'SIReadLock' AND nspname = 'pgcapture' AND relname ~ '^ddl_' AND relkind = 'r' \
     AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The result of a dry run of the installation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Installation {
    Possible,
    /// The role has the privileges, but the database's own event triggers are slow.
    Slow {
        triggers: Vec<String>,
        estimate: Duration,
    },
    /// A lock of another transaction has ended the dry run, so its outcome is unknown.
    Blocked,
    /// The server's error message.
    Rejected(String),
}

impl From<PgError> for Installation {
    fn from(error: PgError) -> Self {
        match error.server_error() {
            _ if error.is_lock_conflict() => Self::Blocked,
            Some(error) => Self::Rejected(error.message.clone()),
            None => Self::Rejected(error.to_string()),
        }
    }
}

/// Dry-runs the installation. A dry run is needed because managed services differ in who may create event triggers.
pub async fn try_installation(connection: &mut Connection) -> Result<Installation, PgError> {
    let sampled = sample_installation(connection).await?;
    if sampled != Installation::Possible {
        return Ok(sampled);
    }
    // Compiling the functions tests no privilege, and takes about a quarter of the time.
    let sql = format!("SET LOCAL check_function_bodies = off; {}", *INSTALL);
    let result = roll_back_after(connection, &sql).await?;
    Ok(result.map_or_else(Installation::from, |_rows| Installation::Possible))
}

/// Dry-runs a few statements of the installation, if the database has event triggers of its own.
pub async fn sample_installation(connection: &mut Connection) -> Result<Installation, PgError> {
    let sql = format!(
        "SELECT evtname::text {ENABLED} AND evtevent IN ('ddl_command_start', 'ddl_command_end') ORDER BY 1"
    );
    let triggers: Vec<String> = connection.query_column(&sql, &[]).await?;
    // The script checks the owners and creates the schema before it creates its first table.
    let preamble = INSTALL.split_once("\nCREATE TABLE ");
    if let Some((preamble, _)) = preamble.filter(|_| !triggers.is_empty()) {
        let runs = format!("{SAMPLE} {CLOCK}").repeat(SAMPLE_RUNS);
        let sql = format!("{preamble}\n{CLOCK} {runs} {SAMPLE_TRIGGER}");
        let estimate = match roll_back_after(connection, &sql).await? {
            Ok(rows) => shortest_run(&rows)? / SAMPLE_STATEMENTS * INSTALL_STATEMENTS,
            Err(error) => return Ok(error.into()),
        };
        if estimate > SLOW_INSTALLATION {
            return Ok(Installation::Slow { triggers, estimate });
        }
    }
    Ok(Installation::Possible)
}

fn shortest_run(rows: &[Row]) -> Result<Duration, PgError> {
    let times = rows.iter().map(|row| row.get("seconds"));
    let times: Vec<f64> = times.collect::<Result<_, _>>()?;
    let runs = times.iter().zip(times.iter().skip(1));
    // A difference is negative if the server's clock was set back.
    let runs = runs.filter_map(|(start, end)| Duration::try_from_secs_f64(end - start).ok());
    Ok(runs.min().unwrap_or_default())
}

/// Describes a transaction that keeps one of DDL capture's tables locked for 2 seconds, such as `pg_dump`.
///
/// It polls instead of requesting a lock, because the application's DDL would queue behind that request.
pub async fn lock_holder(connection: &mut Connection) -> Result<Option<String>, PgError> {
    let sql = format!("SELECT DISTINCT virtualtransaction {TABLE_LOCKS}");
    let holders: Vec<String> = connection.query_column(&sql, &[]).await?;
    let sql = format!(
        "SELECT concat(coalesce('process ' || pid, 'a prepared transaction'), \
         ' (' || nullif(application_name, '') || ')', ' holds a lock on pgcapture.', relname) \
         {TABLE_LOCKS} AND virtualtransaction = ANY ($1) ORDER BY 1 LIMIT 1"
    );
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    loop {
        let holder = connection.query_column(&sql, &[&holders]).await?.pop();
        if holder.is_none() || Instant::now() >= deadline {
            return Ok(holder);
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
}
