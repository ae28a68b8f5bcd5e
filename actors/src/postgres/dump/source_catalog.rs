//! Maintains `pgcapture.source_catalog` on a logical replica: the parts of the source's catalog
//! that a dump needs.
//!
//! Dump rows must look like the changes around them, and a dump never queries the source. A replica
//! has no publication, and its user-defined types have different OIDs. The node therefore records
//! each published table with its omitted columns (kind `table`, or `other` if the replica does not
//! hold it), the source's OID of each type (kind `type`), and the source's incarnation at that time
//! (kind `incarnation`), because a switchover changes those OIDs.

use pgcapture_engine::{
    dump::TableName,
    tables::{coverage::TableSpec, pattern::TablePattern},
};

use crate::postgres::{
    Config, Connection, PgError, Replication, Row,
    apply::readers::grant_to_owner_sql,
    catalog::{publication_tables, published_tables, tables_fingerprint, unselected_tables},
    ddl::{DdlRecorder, ddl_capture},
    event_triggers::create_missing_sql,
    lock_waits::SHORT_WAITS,
    quote_literal,
};

/// A name for type `t` that is the same in both databases. Array type names are generated and can
/// differ, so arrays are named after their element type.
pub(super) const TYPE_NAME: &str = "coalesce((SELECT e.typname || '[]' FROM pg_catalog.pg_type e \
     WHERE e.oid = t.typelem AND e.typarray = t.oid), t.typname::text)";

const USER_TYPES: &str = "pg_type t JOIN pg_namespace n ON n.oid = t.typnamespace \
     WHERE t.oid >= 16384 AND n.nspname NOT LIKE 'pg\\_%'";

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.source_catalog \
     (kind text, schema text, name text, source_oid oid, omitted name[], PRIMARY KEY (kind, schema, name))";

/// A session that polls the source's catalog.
#[derive(Debug)]
pub struct SourceCatalog {
    source: Connection,
    incarnation: u16,
    /// The fingerprint of the catalog that the replica has a copy of.
    recorded: Option<String>,
    /// The last list of uncaptured tables, with its fingerprint.
    uncaptured: Option<(String, Vec<TableName>)>,
}

impl SourceCatalog {
    /// Connects to the database that the source has in `incarnation`.
    pub async fn open(source: &Config, incarnation: u16) -> Result<Self, PgError> {
        let mut source = connect(source).await?;
        source.batch_execute(SHORT_WAITS).await?;
        Ok(Self {
            source,
            incarnation,
            recorded: None,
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

    /// Updates the replica's copy if `fingerprint` has changed. The replica holds the tables
    /// that match `held`, or all tables if `held` is empty. Returns false while the replica has no
    /// `pgcapture` schema yet. If a table of the source is locked, the update is left to a later call.
    pub async fn sync(
        &mut self,
        replica: &Config,
        publication: &str,
        held: &[TablePattern],
        fingerprint: String,
    ) -> Result<bool, PgError> {
        if self.recorded.as_ref() == Some(&fingerprint) {
            return Ok(true);
        }
        let mut replica = connect(replica).await?;
        let is_ours = "SELECT to_regclass('pgcapture.sources') IS NOT NULL";
        if !replica.query_value::<bool>(is_ours, &[]).await? {
            return Ok(false);
        }
        let sql = catalog_sql(self.source.server_version());
        let rows = match self.source.query(&sql, &[&publication]).await {
            // `DETACH PARTITION … FINALIZE` holds its lock while it waits for this query's snapshot.
            Err(error) if error.is_lock_conflict() => return Ok(true),
            rows => rows?,
        };
        let values = rows.iter().map(|row| values(row, held));
        let mut values = values.collect::<Result<Vec<_>, _>>()?;
        values.push(format!(
            "('incarnation','','','{}','{{}}')",
            self.incarnation
        ));
        let insert = format!(
            "INSERT INTO pgcapture.source_catalog VALUES {} ON CONFLICT DO NOTHING",
            values.join(",")
        );
        // One simple query runs as one transaction. Set `session_replication_role`, as an applier does,
        // so that no event trigger records the DDL.
        let create = format!("{TABLE}; {}", grant_to_owner_sql(&["source_catalog"]));
        let create = create_missing_sql("source_catalog", &create);
        let sql = format!(
            "SET session_replication_role = replica; {create}; DELETE FROM pgcapture.source_catalog; {insert}"
        );
        replica.batch_execute(&sql).await?;
        self.recorded = Some(fingerprint);
        Ok(true)
    }
}

/// Returns whether a replica's snapshot has a copy that was recorded in `incarnation` or later. Release 0.2 records no
/// incarnation, and its copy is accepted.
pub(super) async fn is_recorded(
    replica: &mut Connection,
    incarnation: u16,
) -> Result<bool, PgError> {
    // Unlike `to_regclass`, this query uses the snapshot.
    let exists = "SELECT EXISTS (SELECT FROM pg_catalog.pg_tables WHERE schemaname = 'pgcapture' AND tablename = 'source_catalog')";
    let is_current = "SELECT NOT EXISTS (SELECT FROM pgcapture.source_catalog WHERE kind = 'incarnation' AND source_oid < $1)";
    Ok(replica.query_value(exists, &[]).await?
        && replica
            .query_value(is_current, &[&u32::from(incarnation)])
            .await?)
}

async fn connect(config: &Config) -> Result<Connection, PgError> {
    let config = config.clone().with_application_name("pgcapture/catalog");
    Connection::connect(&config, Replication::Off).await
}

/// Returns the query for the rows to record. `$1` is the publication's name.
fn catalog_sql(version: u32) -> String {
    // Column lists exist since PostgreSQL 15, and can include generated columns since 18.
    let is_omitted = match version {
        ..150_000 => "a.attgenerated <> ''",
        150_000..180_000 => "a.attgenerated <> '' OR a.attname <> ALL (p.attnames)",
        _ => "a.attname <> ALL (p.attnames)",
    };
    let published = publication_tables(version, "$1::name");
    format!(
        "SELECT 'table' AS kind, p.schemaname::text AS schema, p.tablename::text AS name, c.oid, \
         ARRAY(SELECT a.attname FROM pg_attribute a \
           WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND ({is_omitted})) AS omitted \
         FROM {published} p JOIN pg_namespace n ON n.nspname = p.schemaname \
         JOIN pg_class c ON c.relname = p.tablename AND c.relnamespace = n.oid \
         WHERE p.schemaname <> 'pgcapture' \
         UNION ALL SELECT 'type', n.nspname::text, {TYPE_NAME}, t.oid, '{{}}' FROM {USER_TYPES}"
    )
}

fn values(row: &Row, held: &[TablePattern]) -> Result<String, PgError> {
    let mut kind: String = row.get("kind")?;
    let (schema, name): (String, String) = (row.get("schema")?, row.get("name")?);
    if kind == "table" && !held.is_empty() && !held.iter().any(|it| it.matches(&schema, &name)) {
        "other".clone_into(&mut kind);
    }
    let key = [kind, schema, name].map(|text| quote_literal(&text));
    let oid: u32 = row.get("oid")?;
    let omitted: Vec<String> = row.get("omitted")?;
    let omitted: Vec<_> = omitted.iter().map(|it| quote_literal(it)).collect();
    Ok(format!(
        "({},'{oid}',ARRAY[{}]::name[])",
        key.join(","),
        omitted.join(",")
    ))
}
