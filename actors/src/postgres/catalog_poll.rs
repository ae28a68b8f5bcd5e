//! A session that polls a source's catalog for a logical replica.

use pgcapture_engine::{dump::TableName, tables::coverage::TableSpec};

use super::{
    Config, Connection, PgError, Replication,
    catalog::{published_tables, tables_fingerprint, unselected_tables},
    ddl::{DdlRecorder, ddl_capture},
    lock_waits::SHORT_WAITS,
};

/// The FROM and WHERE clauses for the user-defined types `t` and their schemas `n`.
pub(super) const USER_TYPES: &str = "pg_type t JOIN pg_namespace n ON n.oid = t.typnamespace \
     WHERE t.oid >= 16384 AND n.nspname NOT LIKE 'pg\\_%'";

#[derive(Debug)]
pub struct CatalogPoll {
    pub(super) source: Connection,
    /// The last list of uncaptured tables, with its fingerprint.
    uncaptured: Option<(String, Vec<TableName>)>,
}

pub(super) async fn connect(config: &Config) -> Result<Connection, PgError> {
    let config = config.clone().with_application_name("pgcapture/catalog");
    Connection::connect(&config, Replication::Off).await
}

impl CatalogPoll {
    pub async fn open(source: &Config) -> Result<Self, PgError> {
        let mut source = connect(source).await?;
        source.batch_execute(SHORT_WAITS).await?;
        Ok(Self {
            source,
            uncaptured: None,
        })
    }

    /// Returns whether the publication delivers the source's DDL.
    pub async fn captures_ddl(&mut self, publication: &str) -> Result<bool, PgError> {
        let capture = ddl_capture(&mut self.source, publication).await?;
        Ok(capture.captured_by() != DdlRecorder::Disabled)
    }

    /// Returns a text that changes whenever the source's tables, publications, types or extensions change.
    pub async fn fingerprint(&mut self, publication: &str) -> Result<String, PgError> {
        let others = format!(
            "SELECT concat(count(*), ':', sum(writer::text::int8)) FROM (SELECT t.xmin FROM {USER_TYPES} \
             UNION ALL SELECT xmin FROM pg_extension UNION ALL SELECT xmin FROM pg_depend \
             WHERE refclassid = 'pg_extension'::regclass AND classid = 'pg_class'::regclass) a (writer)"
        );
        let others: String = self.source.query_value(&others, &[]).await?;
        let tables = tables_fingerprint(&mut self.source).await?;
        Ok(format!("{publication} {tables} {others}"))
    }

    /// Returns the tables whose rows an upgrade needs, but that the publication lacks. Lists them again only if
    /// `fingerprint` has changed.
    pub async fn uncaptured_tables(
        &mut self,
        publication: &str,
        fingerprint: &str,
    ) -> Result<Vec<TableName>, PgError> {
        if let Some((_, tables)) = self.uncaptured.as_ref().filter(|it| it.0 == fingerprint) {
            return Ok(tables.clone());
        }
        let source = &mut self.source;
        let (publication, all) = published_tables(source, publication).await?;
        let no_selection = TableSpec::default();
        let tables = unselected_tables(source, publication.as_ref(), &no_selection, &all).await?;
        self.uncaptured = Some((fingerprint.to_owned(), tables.clone()));
        Ok(tables)
    }
}
