//! Reads the tables, schemas and types that sinks need from a source's database.

use std::{collections::HashMap, time::Duration};

use pgcapture_actors::postgres::{
    Connection, Replication, catalog,
    ddl::{DdlRecorder, ddl_capture},
};
use pgcapture_engine::{
    cluster::Source,
    codes,
    delivery::schemas::parse_catalog,
    dump::TableName,
    lsn::PgTime,
    sink::{error::SinkError, request::PublishedName, rules::Rules},
};
use pgcapture_proto::{admin::v1::TypeLayout, pgcapture::TableSchema};
use tokio::time::timeout;

use crate::{
    metadata::SourceMetadata,
    sources::{SourceError, Sources},
};

/// Maximum time for connecting and for all queries of one call.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The part of a source's catalog against which a sink is checked.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) captured: Vec<TableName>,
    /// The schemas of the selected tables, without the columns that the stream lacks.
    pub(super) schemas: Vec<TableSchema>,
    /// The generated columns of these tables that the stream lacks.
    pub(super) unpublished: Vec<(TableName, String)>,
    /// The unlogged partitions of these tables.
    pub(super) unlogged: Vec<TableName>,
    pub(super) types: Vec<TypeLayout>,
    /// Whether event triggers record the schemas at each statement.
    pub(super) records_schemas: bool,
    pub(super) is_pglogical: bool,
    /// The operations that the publication omits, such as `DELETE`.
    pub(super) omitted_operations: Vec<&'static str>,
    /// The time on the source's clock just after the other fields were read.
    pub(super) read_at: PgTime,
}

pub(super) async fn read(
    sources: &Sources,
    source: &Source,
    selects: impl Fn(&TableName) -> bool + Send + Sync,
) -> Result<Catalog, SourceError> {
    bounded(async {
        let mut connection = connect(sources, source).await?;
        let captured = catalog::published_names(&mut connection, &source.publication).await?;
        let selected = captured.iter().filter(|table| selects(table));
        let selected: Vec<_> = selected.cloned().collect();
        let ddl = ddl_capture(&mut connection, &source.publication).await?;
        let types = user_types(&mut connection).await?;
        let schemas = catalog::table_schemas(&mut connection, &selected).await?;
        let mut schemas = parse_catalog(&schemas).map_err(|error| SourceError::Postgres {
            error_code: &codes::gateway::SCHEMAS_UNAVAILABLE,
            text: format!("cannot read the table schemas of the source: {error}"),
        })?;
        let published = catalog::published_generated_columns(&mut connection, &source.publication);
        let unpublished = remove_generated(&mut schemas, &published.await?);
        for (table, column) in
            catalog::unlisted_columns(&mut connection, &source.publication).await?
        {
            let is_its =
                |it: &&mut TableSchema| it.schema == table.schema && it.table == table.table;
            if let Some(schema) = schemas.iter_mut().find(is_its) {
                schema.columns.retain(|it| it.name != column);
            }
        }
        let pglogical =
            catalog::pglogical::selection_of_slot(&mut connection, &source.slot).await?;
        let publication = catalog::publication(&mut connection, &source.publication).await?;
        let mut unlogged =
            catalog::unlogged_partitions(&mut connection, &source.publication).await?;
        unlogged.retain(|(table, _)| selects(table));
        Ok(Catalog {
            unlogged: Vec::from_iter(unlogged.into_iter().map(|(_, partition)| partition)),
            omitted_operations: publication
                .map(|it| it.omitted_operations())
                .unwrap_or_default(),
            is_pglogical: pglogical.is_some(),
            captured,
            schemas,
            unpublished,
            types,
            records_schemas: ddl.captured_by() == DdlRecorder::Triggers,
            read_at: catalog::server_time(&mut connection).await?,
        })
    })
    .await
}

/// Removes the generated columns that are not `published`, and returns them.
fn remove_generated(
    schemas: &mut [TableSchema],
    published: &[(TableName, String)],
) -> Vec<(TableName, String)> {
    let mut removed = Vec::new();
    for schema in schemas {
        let table = TableName {
            schema: schema.schema.clone(),
            table: schema.table.clone(),
        };
        let is_published = |name: &str| published.iter().any(|it| it.0 == table && it.1 == name);
        let columns = schema
            .columns
            .extract_if(.., |it| it.generated && !is_published(&it.name));
        removed.extend(columns.map(|it| (table.clone(), it.name)));
    }
    removed
}

/// Returns the captured tables that `rules` select, by their published names.
///
/// Fails if a rule names a table that is no longer captured. The table may have been renamed, and a dump would then
/// write it without applying the rule.
pub(super) async fn selected_tables(
    sources: &Sources,
    source: &Source,
    rules: &Rules,
) -> Result<Vec<TableName>, SourceError> {
    bounded(async {
        let mut connection = connect(sources, source).await?;
        let mut tables = catalog::published_names(&mut connection, &source.publication).await?;
        if let Some(pattern) = rules.orphan(&tables) {
            let message =
                format!("a column rule or filter names {pattern}, which is no longer captured");
            return Err(SinkError::new(&codes::sink::RULE_MISMATCH, message).into());
        }
        tables.retain(|table| rules.selects(table));
        tables.sort();
        Ok(tables)
    })
    .await
}

/// Returns the name that a table's rows have in the stream. An unpublished table has its own name.
pub(super) async fn published_name(
    sources: &Sources,
    source: &Source,
    table: &TableName,
) -> Result<PublishedName, SourceError> {
    if !source.has_database() {
        return Ok(PublishedName::Table(table.clone()));
    }
    bounded(async {
        let mut connection = connect(sources, source).await?;
        let ancestor = catalog::published_ancestor(&mut connection, &source.publication, table);
        if let Some(ancestor) = ancestor.await? {
            return Ok(PublishedName::Table(ancestor));
        }
        let partitions =
            catalog::published_partitions(&mut connection, &source.publication, table).await?;
        Ok(match partitions.is_empty() {
            true => PublishedName::Table(table.clone()),
            false => PublishedName::Partitions(partitions),
        })
    })
    .await
}

/// Returns the current names of those tables that still exist, by OID.
pub(super) async fn current_names(
    sources: &Sources,
    source: &Source,
    oids: &[u32],
) -> Result<HashMap<u32, TableName>, SourceError> {
    bounded(async {
        let mut connection = connect(sources, source).await?;
        Ok(catalog::current_names(&mut connection, oids).await?)
    })
    .await
}

/// Returns the user-defined types in the database that the source had in `incarnation`. The result is empty if the
/// cluster has no such database.
pub(super) async fn types(
    metadata: &SourceMetadata,
    source: &Source,
    incarnation: u16,
) -> Result<Vec<TypeLayout>, SourceError> {
    if !source.has_database() {
        return Ok(Vec::new());
    }
    let Some(config) = metadata.origin(&source.name, incarnation)? else {
        return Ok(Vec::new());
    };
    let connect = Box::pin(Connection::connect(&config, Replication::Off));
    bounded(async { user_types(&mut connect.await?).await }).await
}

async fn connect(sources: &Sources, source: &Source) -> Result<Connection, SourceError> {
    let config = sources.connection_of(source)?;
    Ok(Box::pin(Connection::connect(&config, Replication::Off)).await?)
}

pub(super) async fn user_types(
    connection: &mut Connection,
) -> Result<Vec<TypeLayout>, SourceError> {
    let types = catalog::user_types(connection).await?.into_iter();
    let types = types.map(|layout| TypeLayout {
        oid: layout.oid,
        kind: layout.kind,
        send: layout.send,
        made_of: layout.base_type,
    });
    Ok(types.collect())
}

async fn bounded<T>(
    queries: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, SourceError> {
    let result = timeout(TIMEOUT, Box::pin(queries)).await;
    result.map_err(|_| SourceError::Postgres {
        error_code: &codes::source::UNREACHABLE,
        text: format!("the source's database did not respond within {TIMEOUT:?}"),
    })?
}
