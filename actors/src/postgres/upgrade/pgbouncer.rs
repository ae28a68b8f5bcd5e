//! The console of a PgBouncer, which holds the queries of a pool while the database behind it changes.

use pgcapture_engine::codes::upgrade as codes;

use crate::postgres::{Config, Connection, PgError, Replication, quote_ident, row::text};

/// A session at the console, for one pool.
#[derive(Debug)]
pub struct PgBouncer {
    console: Connection,
    pool: String,
}

impl PgBouncer {
    /// Connects; the database of the address names the pool.
    ///
    /// # Errors
    ///
    /// Here and in all other calls: what PgBouncer refuses, or a lost connection.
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

    /// Returns where the pool leads: `host:port/database`.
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

    /// Holds new queries, and waits until the pool has no connection to its server.
    pub async fn pause(&mut self) -> Result<(), PgError> {
        self.run(&format!("PAUSE {}", quote_ident(&self.pool)))
            .await
    }

    /// Has it read its file, after which the pool must lead elsewhere than `before`.
    pub async fn redirect(&mut self, before: &str) -> Result<(), PgError> {
        self.run("RELOAD").await?;
        if self.leads_to().await? != before {
            return Ok(());
        }
        let what = format!("PgBouncer has read its file, and still leads to {before}");
        Err(PgError::check(&codes::POOLER, what))
    }

    /// Lets the queries go on, if they are held.
    pub async fn resume(&mut self) -> Result<(), PgError> {
        let resume = format!("RESUME {}", quote_ident(&self.pool));
        match self.console.query(&resume).await {
            // All its errors have one code.
            Err(PgError::Server(error)) if error.message.ends_with("is not paused") => Ok(()),
            answer => answer.map(drop).map_err(of_pooler),
        }
    }

    async fn run(&mut self, command: &str) -> Result<(), PgError> {
        let answer = self.console.query(command).await;
        answer.map(drop).map_err(of_pooler)
    }
}

/// What to do about a refusal of PostgreSQL would mislead here.
fn of_pooler(error: PgError) -> PgError {
    match error.server_error() {
        Some(said) => PgError::check(&codes::POOLER, format!("PgBouncer: {}", said.message)),
        None => error,
    }
}
