//! Sets up the other database of an upgrade to capture the same data as the source.

use pgcapture_engine::apply::upgrade::Inventory;

use super::{
    database::Database,
    inventory::{generated_identities, published, uncaptured_data_queries},
};
use crate::postgres::{
    PgError, catalog,
    ddl::{self, DdlRecorder},
    guard::PORTABLE_TEXT,
    quote_ident, quote_literal,
};

/// Describes the data that a source captures and the data that it omits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capture {
    /// The statement that recreates the source's publication.
    statement: String,
    /// The OIDs of the publication's tables and schemas. They reveal an object that was recreated under
    /// the same name, which the replica's publication loses.
    members: String,
    has_generated: bool,
    has_ddl: bool,
    uncaptured: Inventory,
}

impl Database {
    /// Reads a publication's capture settings.
    pub async fn capture(&mut self, publication: &str) -> Result<Capture, PgError> {
        let version = self.connection.server_version();
        let sql = publication_sql(version, publication);
        // A simple query, so that `SET LOCAL` shares the query's implicit transaction.
        let rows = self.connection.simple_query(&sql).await?;
        let (statement, members, has_generated): (String, String, bool) = match rows.first() {
            Some(row) => (
                row.get("statement")?,
                row.get("members")?,
                row.get("has_generated")?,
            ),
            None => Default::default(),
        };
        let recorded = ddl::ddl_capture(&mut self.connection, publication).await?;
        Ok(Capture {
            statement,
            members,
            has_generated,
            has_ddl: recorded.captured_by() != DdlRecorder::Disabled,
            uncaptured: self
                .query_inventory(uncaptured_data_queries(version), &[&publication])
                .await?,
        })
    }

    /// Creates everything except the slot that is needed to capture the same data here. Returns the
    /// publication's OID. With `allows_spares`, a new publication gets spares if DDL is captured.
    pub async fn publish(
        &mut self,
        publication: &str,
        capture: &Capture,
        allows_spares: bool,
    ) -> Result<u32, PgError> {
        let recorded = ddl::ddl_capture(&mut self.connection, publication).await?;
        if capture.has_ddl && recorded.recorder == DdlRecorder::Disabled {
            self.run_ddl(&ddl::install_with_source()).await?;
        }
        let name = quote_ident(publication);
        let mut sql = String::new();
        if self.capture(publication).await?.statement != capture.statement {
            let spares = match allows_spares && capture.has_ddl {
                true => catalog::create_spares_sql(&mut self.connection, publication).await?,
                false => None,
            };
            let cleared = match spares {
                Some(spares) => format!("DROP PUBLICATION IF EXISTS {name}; {spares}"),
                None => catalog::drop_publication_sql(&mut self.connection, publication).await?,
            };
            sql = format!("{cleared}; {PORTABLE_TEXT}; {};", capture.statement);
        }
        sql.push_str(&extension_identities_sql(publication));
        // PostgreSQL 18 rejects UPDATE and DELETE if a replica identity has an unpublished
        // generated column. This also affects the applier, so change the setting in the same
        // transaction.
        if self.connection.server_version() >= 180_000 {
            let block = format!(
                "BEGIN IF {} OR EXISTS ({}) THEN \
                 ALTER PUBLICATION {name} SET (publish_generated_columns = stored); END IF; END",
                capture.has_generated,
                generated_identities(&quote_literal(publication))
            );
            sql.push_str(&format!("DO {}", quote_literal(&block)));
        }
        self.run_ddl(&sql).await?;
        let identity = catalog::database_identity(&mut self.connection, publication).await?;
        let missing =
            || PgError::Protocol("a publication is missing after it was created".to_owned());
        identity.publication.ok_or_else(missing)
    }

    /// Drops a publication and its spares if they exist.
    pub async fn unpublish(&mut self, publication: &str) -> Result<(), PgError> {
        let drop = catalog::drop_publication_sql(&mut self.connection, publication).await?;
        self.run_ddl(&drop).await
    }
}

/// Returns a statement that keeps `UPDATE` and `DELETE` working on the published keyless tables of extensions.
/// `pg_dump` omits their replica identity.
fn extension_identities_sql(publication: &str) -> String {
    let block = format!(
        "DECLARE keyless regclass; BEGIN FOR keyless IN SELECT c.oid FROM pg_class c \
         JOIN pg_depend ON (classid, objid, deptype) = (c.tableoid, c.oid, 'e') \
         WHERE relkind IN ('r', 'p') AND relreplident <> 'f' AND c.oid IN ({}) AND NOT EXISTS (\
          SELECT FROM pg_index WHERE indrelid = c.oid AND indimmediate \
          AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END) \
         LOOP EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', keyless); END LOOP; END",
        published(&quote_literal(publication))
    );
    format!("DO {};", quote_literal(&block))
}

/// Returns a query for the statement that recreates a publication on any major version, and for
/// whether it publishes generated columns.
fn publication_sql(version: u32, publication: &str) -> String {
    let (filters, schemas) = match version {
        ..150_000 => ("NULL", "NULL"),
        _ => (
            "(SELECT ' (' || string_agg(quote_ident(attname), ', ' ORDER BY attnum) || ')' FROM pg_attribute \
             WHERE attrelid = prrelid AND attnum = ANY (prattrs)), ' WHERE (' || pg_get_expr(prqual, prrelid) || ')'",
            "(SELECT 'TABLES IN SCHEMA ' || string_agg(name, ', ' ORDER BY name COLLATE \"C\") \
             FROM pg_publication_namespace, CAST(pnnspid::regnamespace AS text) name WHERE pnpubid = p.oid)",
        ),
    };
    let schema_oids = match version {
        ..150_000 => "NULL",
        _ => "ARRAY(SELECT pnnspid FROM pg_publication_namespace WHERE pnpubid = p.oid ORDER BY 1)",
    };
    format!(
        "{PORTABLE_TEXT}; SET LOCAL quote_all_identifiers = on; \
         SELECT concat('CREATE PUBLICATION ', quote_ident(pubname), ' FOR ' || CASE \
         WHEN puballtables THEN concat('ALL TABLES', ' EXCEPT (' || tables || ')') \
         ELSE nullif(concat_ws(', ', tables, {schemas}), '') END, \
         format(' WITH (publish = %L, publish_via_partition_root = %s)', concat_ws(', ', \
         CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END, \
         CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END), pubviaroot::text)) AS statement, \
         (to_jsonb(p)->>'pubgencols' = 's') IS TRUE AS has_generated, concat(table_oids, {schema_oids}) AS members \
         FROM pg_publication p, LATERAL (SELECT 'TABLE ' || string_agg(concat('ONLY ', prrelid::regclass, {filters}), \
         ', ' ORDER BY prrelid::regclass::text COLLATE \"C\"), array_agg(prrelid ORDER BY prrelid) \
         FROM (SELECT DISTINCT ON (prrelid) * FROM pg_publication_rel \
         WHERE prpubid IN ({}) ORDER BY prrelid, prpubid DESC) members) t (tables, table_oids) \
         WHERE pubname = {}",
        catalog::with_spares(&quote_literal(publication)),
        quote_literal(publication)
    )
}
