//! Gives the gateway the table schemas and the dumps of the cluster's streams.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_actors::{
    causes::with_causes,
    gateway::StreamMetadata,
    postgres::{Connection, Replication, catalog},
};
use pgcapture_engine::{
    cluster::{Source, State},
    delivery::schemas::parse_catalog,
    dump::TableName,
};
use pgcapture_proto::pgcapture::TableSchema;
use tokio::{sync::watch, time::timeout};

use crate::{
    jobs::NamedLocks,
    sources::{SourceError, Sources},
};

/// Maximum time for one catalog query, including the wait for earlier queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct SourceMetadata {
    state: watch::Receiver<Arc<State>>,
    sources: Arc<Sources>,
    /// One query runs at a time for each source, so that many sessions cannot use up its
    /// connections.
    queries: NamedLocks,
}

impl SourceMetadata {
    pub(crate) fn new(state: watch::Receiver<Arc<State>>, sources: Arc<Sources>) -> Self {
        Self {
            state,
            sources,
            queries: NamedLocks::default(),
        }
    }

    async fn query(&self, source: &Source, tables: &[TableName]) -> Result<String, SourceError> {
        let _turn = self.queries.lock(&source.name).await;
        let config = self.sources.connection_of(source)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        Ok(catalog::table_schemas(&mut connection, tables).await?)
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
        tables: &[TableName],
    ) -> Result<Vec<TableSchema>, String> {
        let source = self.state.borrow().source_of_stream(stream).cloned();
        let source = source.ok_or("the stream was removed")?;
        // Another program writes this change log, so only the rows describe its tables.
        if !source.has_database() {
            return Ok(Vec::new());
        }
        let json = timeout(QUERY_TIMEOUT, self.query(&source, tables)).await;
        let json = json.map_err(|_| format!("the query took longer than {QUERY_TIMEOUT:?}"))?;
        let json = json.map_err(|error| with_causes(&error))?;
        parse_catalog(&json).map_err(|error| format!("unexpected result: {error}"))
    }
}
