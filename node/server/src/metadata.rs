//! Gives the gateway the table schemas and the dumps of the cluster's streams, and finds the catalog that describes a change.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_actors::{
    causes::with_causes,
    gateway::StreamMetadata,
    postgres::{Config, Connection, Replication, catalog},
};
use pgcapture_engine::{
    cluster::{OriginDatabase, State},
    delivery::schemas::{forget_user_types, parse_catalog},
    dump::TableName,
};
use pgcapture_proto::pgcapture::TableSchema;
use tokio::{sync::watch, time::timeout};

use crate::{
    jobs::NamedLocks,
    sources::{Secrets, SourceError, Sources},
};

/// Maximum time for one catalog query, including the wait for earlier queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct SourceMetadata {
    state: watch::Receiver<Arc<State>>,
    sources: Arc<Sources>,
    replica_secrets: Secrets,
    /// One query runs at a time for each source and incarnation, so that many sessions cannot exhaust the database's
    /// connections.
    queries: NamedLocks,
}

impl SourceMetadata {
    pub(crate) fn new(
        state: watch::Receiver<Arc<State>>,
        sources: Arc<Sources>,
        replica_secrets: Secrets,
    ) -> Self {
        Self {
            state,
            sources,
            replica_secrets,
            queries: NamedLocks::default(),
        }
    }

    /// Returns the connection settings of the database that a source had in `incarnation`. Returns `None` if a finished
    /// upgrade has retired that database.
    pub(crate) fn origin(
        &self,
        source: &str,
        incarnation: u16,
    ) -> Result<Option<Config>, SourceError> {
        let state = Arc::clone(&self.state.borrow());
        Ok(match state.origin_database(source, incarnation) {
            OriginDatabase::Source => Some(self.sources.connection_of(state.source(source)?)?),
            OriginDatabase::Replica(replica) => Some(self.replica_secrets.connection_of(replica)?),
            OriginDatabase::Retired => None,
        })
    }

    /// Returns the schemas as JSON, and whether they come from the database of `incarnation`.
    async fn query(
        &self,
        source: &str,
        incarnation: u16,
        tables: &[TableName],
    ) -> Result<(String, bool), SourceError> {
        // Lock per incarnation, so that a former database that is down does not delay queries to the current one.
        let _turn = self.queries.lock(&format!("{source}/{incarnation}")).await;
        let (config, is_origin) = match self.origin(source, incarnation)? {
            Some(config) => (config, true),
            None => (
                self.sources.connection_of(&self.sources.get(source)?)?,
                false,
            ),
        };
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        Ok((
            catalog::table_schemas(&mut connection, tables).await?,
            is_origin,
        ))
    }
}

#[async_trait]
impl StreamMetadata for SourceMetadata {
    fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.clone()
    }

    async fn schemas(
        &self,
        stream: &str,
        incarnation: u16,
        tables: &[TableName],
    ) -> Result<Vec<TableSchema>, String> {
        let source = self.state.borrow().source_of_stream(stream).cloned();
        let source = source.ok_or("the stream was removed")?;
        // Another program writes this change log, so only the rows describe its tables.
        if !source.has_database() {
            return Ok(Vec::new());
        }
        let json = timeout(QUERY_TIMEOUT, self.query(&source.name, incarnation, tables)).await;
        let json = json.map_err(|_| format!("the query took longer than {QUERY_TIMEOUT:?}"))?;
        let (json, is_origin) = json.map_err(|error| with_causes(&error))?;
        let mut schemas =
            parse_catalog(&json).map_err(|error| format!("unexpected result: {error}"))?;
        if !is_origin {
            schemas.iter_mut().for_each(forget_user_types);
        }
        Ok(schemas)
    }
}
