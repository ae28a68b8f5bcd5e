//! Maintains `pgcapture.source_catalog` on a logical replica: the parts of the source's catalog
//! that a dump needs.
//!
//! Dump rows must look like the changes around them, and a dump never queries the source. A replica
//! has no publication, and its user-defined types have different OIDs. The node therefore records
//! each published table with its omitted columns (kind `table`, or `other` if the replica does not
//! hold it), the source's OID of each type (kind `type`), and the source's incarnation at that time
//! (kind `incarnation`), because a switchover changes those OIDs.

use pgcapture_engine::tables::pattern::TablePattern;

use crate::postgres::{
    Config, Connection, PgError, Row,
    apply::readers::grant_to_owner_sql,
    catalog::publication_tables,
    catalog_poll::{CatalogPoll, USER_TYPES, connect},
    event_triggers::create_missing_sql,
    ownership::check_owners,
    quote_literal,
};

/// A name for type `t` that is the same in both databases. Array type names are generated and can
/// differ, so arrays are named after their element type.
pub(super) const TYPE_NAME: &str = "coalesce((SELECT e.typname || '[]' FROM pg_catalog.pg_type e \
     WHERE e.oid = t.typelem AND e.typarray = t.oid), t.typname::text)";

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.source_catalog \
     (kind text, schema text, name text, source_oid oid, omitted name[], PRIMARY KEY (kind, schema, name))";

/// A logical replica's copy of the catalog of one incarnation of its source.
#[derive(Debug)]
pub struct SourceCatalog {
    incarnation: u16,
    /// The fingerprint of the catalog that the replica has a copy of.
    recorded: Option<String>,
}

impl SourceCatalog {
    #[must_use]
    pub const fn new(incarnation: u16) -> Self {
        Self {
            incarnation,
            recorded: None,
        }
    }

    /// Updates the replica's copy if `fingerprint` has changed. The replica holds the tables
    /// that match `held`, or all tables if `held` is empty. Returns false while the replica has no
    /// `pgcapture` schema yet. If a table of the source is locked, the update is left to a later call.
    pub async fn sync(
        &mut self,
        poll: &mut CatalogPoll,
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
        check_owners(&mut replica).await?;
        let sql = catalog_sql(poll.source.server_version());
        let rows = match poll.source.query(&sql, &[&publication]).await {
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
