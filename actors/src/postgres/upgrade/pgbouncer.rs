//! A client for PgBouncer's admin console, used to pause a pool while its database is switched.

use pgcapture_engine::codes::upgrade as codes;

use crate::{
    causes::with_causes,
    postgres::{Config, Connection, PgError, Replication, Row, quote_ident},
};

const LOGIN_RETRY: &str = "server_login_retry";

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
        let pool = self.describe().await?;
        let column = |name: &str| pool.get(name).map(Option::<String>::unwrap_or_default);
        let (host, port) = (column("host")?, column("port")?);
        Ok(format!("{host}:{port}/{}", column("database")?))
    }

    pub async fn is_paused(&mut self) -> Result<bool, PgError> {
        Ok(self.describe().await?.get::<String>("paused")? != "0")
    }

    async fn describe(&mut self) -> Result<Row, PgError> {
        if let Some(row) = self.show("DATABASES", "name", &self.pool.clone()).await? {
            return Ok(row);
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

    /// Like [`Self::resume`], but lets the pool connect at once.
    ///
    /// A client that logs in between `RELOAD` and `RESUME` makes PgBouncer open a server connection, which the pause
    /// closes. PgBouncer counts that as a failed login, and would wait for `server_login_retry`, 15 s by default.
    pub async fn resume_without_delay(&mut self) -> Result<(), PgError> {
        let setting = self.show("CONFIG", "key", LOGIN_RETRY).await?;
        let Some(delay) = setting.map(|it| it.get::<String>("value")).transpose()? else {
            return self.resume().await;
        };
        if let Err(error) = self.run(&format!("SET {LOGIN_RETRY} = '0'")).await {
            tracing::warn!(%error, "cannot lower PgBouncer's {LOGIN_RETRY}");
            return self.resume().await;
        }
        let resumed = self.resume().await;
        let restored = self.run(&format!("SET {LOGIN_RETRY} = '{delay}'")).await;
        resumed.and(restored)
    }

    /// Resumes the pool if it is paused. Fails for a user who is not in `admin_users`.
    pub async fn resume(&mut self) -> Result<(), PgError> {
        let resume = format!("RESUME {}", quote_ident(&self.pool));
        match self.console.batch_execute(&resume).await {
            // PgBouncer uses one SQLSTATE for all errors, so match the message.
            Err(PgError::Server(error)) if error.message.ends_with("is not paused") => Ok(()),
            response => response.map_err(pooler_error),
        }
    }

    /// Returns the row of `SHOW list` that has `value` in `column`.
    async fn show(
        &mut self,
        list: &str,
        column: &str,
        value: &str,
    ) -> Result<Option<Row>, PgError> {
        let rows = self.console.simple_query(&format!("SHOW {list}")).await;
        for row in rows.map_err(pooler_error)? {
            if row.get::<String>(column)? == value {
                return Ok(Some(row));
            }
        }
        Ok(None)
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
