//! Lists the heaps of a publication, on a dump source or on the source itself.

use pgcapture_engine::{
    dump::{Heap, TableName},
    lsn::Lsn,
    tables::pattern::TablePattern,
};

use super::facts::table_name;
use crate::postgres::{Connection, PgError, Row, catalog::publication_tables, quote_literal};

/// A heap of the publication.
pub(super) struct Candidate {
    pub(super) name: TableName,
    pub(super) label: TableName,
    pub(super) oid: u32,
    /// The heap's partition ancestors.
    ancestors: Vec<TableName>,
}

impl Candidate {
    fn read(row: &Row) -> Result<Self, PgError> {
        let schemas: Vec<String> = row.get("ancestor_schemas")?;
        let tables: Vec<String> = row.get("ancestor_tables")?;
        let ancestors = schemas.into_iter().zip(tables);
        Ok(Self {
            name: table_name(row)?,
            label: TableName {
                schema: row.get("label_schema")?,
                table: row.get("label_table")?,
            },
            oid: row.get("oid")?,
            ancestors: ancestors
                .map(|(schema, table)| TableName { schema, table })
                .collect(),
        })
    }

    /// Returns whether the pattern names the heap, its published table or one of its ancestors.
    pub(super) fn matches(&self, pattern: &TablePattern) -> bool {
        let mut names = [&self.name, &self.label].into_iter().chain(&self.ancestors);
        names.any(|name| pattern.matches(&name.schema, &name.table))
    }
}

/// Lists the heaps of the tables in the SQL relation `published`, ordered by label and name. Omits
/// foreign partitions, whose rows are not in the stream either.
///
/// `pg_partition_tree` is avoided, because it locks the partitions.
pub(super) async fn list(
    connection: &mut Connection,
    published: &str,
) -> Result<Vec<Candidate>, PgError> {
    let ancestors = "FROM pg_partition_ancestors(h.oid) t JOIN pg_class a ON a.oid = t.relid \
         JOIN pg_namespace an ON an.oid = a.relnamespace WHERE h.relispartition ORDER BY a.oid";
    let sql = format!(
        "SELECT DISTINCT hn.nspname, h.relname, ln.nspname AS label_schema, l.relname AS label_table, h.oid, \
         ARRAY(SELECT an.nspname {ancestors}) AS ancestor_schemas, \
         ARRAY(SELECT a.relname {ancestors}) AS ancestor_tables \
         FROM {published} p \
         JOIN pg_namespace ln ON ln.nspname = p.schemaname \
         JOIN pg_class l ON l.relname = p.tablename AND l.relnamespace = ln.oid \
         CROSS JOIN LATERAL (WITH RECURSIVE below (oid) AS (SELECT l.oid UNION ALL SELECT inhrelid FROM below \
           JOIN pg_inherits ON inhparent = below.oid WHERE l.relkind = 'p' AND NOT inhdetachpending) TABLE below) heap \
         JOIN pg_class h ON h.oid = heap.oid AND h.relkind NOT IN ('p', 'f') \
         JOIN pg_namespace hn ON hn.oid = h.relnamespace ORDER BY 3, 4, 1, 2"
    );
    let rows = connection.query(&sql, &[]).await?;
    rows.iter().map(Candidate::read).collect()
}

/// The heaps that table patterns match on the source.
#[derive(Debug)]
pub struct SourceHeaps {
    /// Their `filenode` is zero.
    pub heaps: Vec<Heap>,
    /// The server's LSN after the catalog was read.
    pub at: Lsn,
}

impl SourceHeaps {
    /// Reads the source's catalog, and no table.
    pub async fn read(
        connection: &mut Connection,
        publication: &str,
        patterns: &[String],
    ) -> Result<Self, PgError> {
        let published =
            publication_tables(connection.server_version(), &quote_literal(publication));
        let patterns = Vec::from_iter(patterns.iter().map(|it| TablePattern::lenient(it)));
        let heaps = list(connection, &published).await?.into_iter();
        let heaps = heaps.filter(|heap| patterns.iter().any(|it| heap.matches(it)));
        let heaps = heaps
            .map(|it| Heap {
                name: it.name,
                label: it.label,
                oid: it.oid,
                filenode: 0,
            })
            .collect();
        let at = connection
            .query_value("SELECT pg_current_wal_lsn()", &[])
            .await?;
        Ok(Self { heaps, at })
    }
}
