//! A client for PgBouncer's admin console, used to pause a pool while its database is switched.

use pgcapture_engine::codes::upgrade as codes;

use crate::postgres::{Config, Connection, PgError, Replication, quote_ident, row::text};

/// An admin console session for one pool.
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
            console: console.map_err(of_pooler)?,
            pool: config.database().to_owned(),
        })
    }

    /// Returns the pool's target as `host:port/database`.
    pub async fn leads_to(&mut self) -> Result<String, PgError> {
        let rows = self.console.query("SHOW DATABASES").await;
        let rows = rows.map_err(of_pooler)?;
        let Some(row) = rows.iter().find(|row| text(row, 0) == Some(&self.pool)) else {
            let what = format!("PgBouncer has no database \"{}\"", self.pool);
            return Err(PgError::check(&codes::POOLER, what));
        };
        let [host, port, database] = [1, 2, 3].map(|at| text(row, at).unwrap_or_default());
        Ok(format!("{host}:{port}/{database}"))
    }

    /// Queues new queries, and waits until the pool has no server connections.
    pub async fn pause(&mut self) -> Result<(), PgError> {
        self.run(&format!("PAUSE {}", quote_ident(&self.pool)))
            .await
    }

    /// Reloads PgBouncer's configuration, and fails if the pool's target is still `before`.
    pub async fn redirect(&mut self, before: &str) -> Result<(), PgError> {
        self.run("RELOAD").await?;
        if self.leads_to().await? != before {
            return Ok(());
        }
        let what =
            format!("PgBouncer has reloaded its configuration file, but still points to {before}");
        Err(PgError::check(&codes::POOLER, what))
    }

    /// Resumes the pool if it is paused.
    pub async fn resume(&mut self) -> Result<(), PgError> {
        let resume = format!("RESUME {}", quote_ident(&self.pool));
        match self.console.query(&resume).await {
            // PgBouncer uses one SQLSTATE for all errors, so match the message.
            Err(PgError::Server(error)) if error.message.ends_with("is not paused") => Ok(()),
            answer => answer.map(drop).map_err(of_pooler),
        }
    }

    async fn run(&mut self, command: &str) -> Result<(), PgError> {
        let answer = self.console.query(command).await;
        answer.map(drop).map_err(of_pooler)
    }
}

/// Reclassifies a server error, because the advice for PostgreSQL errors would mislead here.
fn of_pooler(error: PgError) -> PgError {
    match error.server_error() {
        Some(said) => PgError::check(&codes::POOLER, format!("PgBouncer: {}", said.message)),
        None => error,
    }
}
