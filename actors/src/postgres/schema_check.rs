//! The sessions of one periodic comparison of a logical replica's schema with its source's.

use pgcapture_engine::{
    apply::schema::{Difference, Schema},
    checkpoint::Checkpoint,
    codes::apply::SCHEMA_UNCHECKED,
};

use super::{
    Config, Connection, PgError, Replication,
    apply::position,
    ownership::check_owners,
    schema::{self, Scope},
};

/// Describes one of the exclusive locks that can keep a schema from being read.
const EXCLUSIVE_LOCK: &str = "SELECT format('%s has locked %s', coalesce('process ' || pid, 'a prepared transaction'), c.oid::regclass) \
     FROM pg_locks JOIN pg_class c ON c.oid = relation \
     WHERE granted AND mode = 'AccessExclusiveLock' AND relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't' \
       AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) ORDER BY c.oid LIMIT 1";

/// A session on one of the two databases.
#[derive(Debug)]
pub struct CheckSession {
    connection: Connection,
    /// `source` or `replica`, for messages.
    side: &'static str,
}

impl CheckSession {
    pub async fn on_source(config: &Config) -> Result<Self, PgError> {
        Self::open(config.clone(), "source").await
    }

    pub async fn on_replica(config: &Config) -> Result<Self, PgError> {
        let mut session = Self::open(config.clone().on_primary(), "replica").await?;
        check_owners(&mut session.connection).await?;
        Ok(session)
    }

    async fn open(config: Config, side: &'static str) -> Result<Self, PgError> {
        let config = config.with_application_name("pgcapture/schema-check");
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        Ok(Self { connection, side })
    }

    pub const fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Returns the position of change log `id` in the replica.
    pub async fn applied(&mut self, id: &str) -> Result<Option<Checkpoint>, PgError> {
        let position = position::read(&mut self.connection, id).await?;
        Ok(position.map(|it| it.checkpoint))
    }

    /// Reads the schema. If a lock prevents that, the error names its holder.
    pub async fn read(&mut self, scope: Scope<'_>) -> Result<Schema, PgError> {
        match schema::read(&mut self.connection, scope).await {
            Err(error) if error.is_lock_conflict() => {
                let locks: Vec<String> = self.connection.query_column(EXCLUSIVE_LOCK, &[]).await?;
                let lock = locks.first().map_or("a table was locked", String::as_str);
                let text = format!("{lock} on the {}", self.side);
                Err(PgError::check(&SCHEMA_UNCHECKED, text))
            }
            read => read,
        }
    }

    /// Reads the replica's schema and compares it with `source`.
    pub async fn differences(
        &mut self,
        source: &Schema,
        scope: Scope<'_>,
    ) -> Result<Vec<Difference>, PgError> {
        let replica = self.read(scope).await?;
        schema::compare(source, &replica, &mut self.connection).await
    }
}
