//! A client for PgBouncer's admin console, used to pause a pool while its database is switched.

use pgcapture_engine::codes::upgrade as codes;

use crate::{
    causes::with_causes,
    postgres::{Config, Connection, PgError, Replication, quote_ident},
};

/// An admin console session for one pool. The console supports only simple queries.
#[derive(Debug)]
pub struct PgBouncer {
    console: Connection,
    pool: String,
}

impl PgBouncer {
    /// Connects to the console. The database in `config` names the pool.
    pub async fn connect(config: &Config) -> Result<Self, PgError> {
        let mut console = config.clone();
        console.is_console = true;
        "pgbouncer".clone_into(&mut console.database);
        let console = Connection::connect(&console, Replication::Off).await;
        Ok(Self {
            console: console.map_err(pooler_error)?,
            pool: config.database().to_owned(),
        })
    }

    /// Returns the pool's target as `host:port/database`.
    pub async fn target(&mut self) -> Result<String, PgError> {
        let rows = self.console.simple_query("SHOW DATABASES").await;
        for row in rows.map_err(pooler_error)? {
            if row.get::<String>("name")? == self.pool {
                let column = |name: &str| row.get(name).map(Option::<String>::unwrap_or_default);
                let (host, port) = (column("host")?, column("port")?);
                return Ok(format!("{host}:{port}/{}", column("database")?));
            }
        }
        let what = format!(
            "PgBouncer has no database \"{}\"; a wildcard pool exists only while it has clients",
            self.pool
        );
        Err(PgError::check(&codes::POOLER, what))
    }

    /// Queues new queries, and waits until the pool has no server connections.
    pub async fn pause(&mut self) -> Result<(), PgError> {
        self.run(&format!("PAUSE {}", quote_ident(&self.pool)))
            .await
    }

    /// Reloads the configuration file, for all pools.
    pub async fn reload(&mut self) -> Result<(), PgError> {
        self.run("RELOAD").await
    }

    /// Resumes the pool if it is paused.
    pub async fn resume(&mut self) -> Result<(), PgError> {
        let resume = format!("RESUME {}", quote_ident(&self.pool));
        match self.console.batch_execute(&resume).await {
            // PgBouncer uses one SQLSTATE for all errors, so match the message.
            Err(PgError::Server(error)) if error.message.ends_with("is not paused") => Ok(()),
            response => response.map_err(pooler_error),
        }
    }

    async fn run(&mut self, command: &str) -> Result<(), PgError> {
        let response = self.console.batch_execute(command).await;
        response.map_err(pooler_error)
    }
}

/// Reclassifies an error, because the advice for PostgreSQL errors would mislead here.
#[expect(
    clippy::needless_pass_by_value,
    reason = "map_err passes the error by value"
)]
fn pooler_error(error: PgError) -> PgError {
    let what = match error.server_error() {
        Some(output) => format!("PgBouncer: {}", output.message),
        None => format!(
            "the connection to PgBouncer failed: {}",
            with_causes(&error)
        ),
    };
    PgError::check(&codes::POOLER, what)
}
