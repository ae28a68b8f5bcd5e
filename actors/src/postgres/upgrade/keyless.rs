//! Sets `REPLICA IDENTITY FULL` on tables without a key for the duration of an upgrade.
//!
//! Each database lists these tables with their former setting in `pgcapture.upgrade_identities`.

use pgcapture_engine::tables::coverage::{MissingReason, TableSpec, sql_name};

use super::database::{Database, NAME};
use crate::postgres::{Parameter, PgError, catalog};

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.upgrade_identities \
     (relation regclass PRIMARY KEY, former text NOT NULL)";

/// The listed tables that still have `REPLICA IDENTITY FULL`.
const LISTED: &str =
    "pgcapture.upgrade_identities JOIN pg_class c ON c.oid = relation AND relreplident = 'f'";

/// The OIDs of the tables named in `$1`. As a subquery, it resolves each name once instead of once
/// per row.
const NAMED: &str = "SELECT unnest($1::regclass[])::oid";

/// Enables DDL capture, because the source's other replicas must also receive the statement.
const RECORDED: &str = "SET LOCAL pgcapture.replaying = off;";

/// Makes a superuser act as the table's owner, because a replica whose role is no superuser cannot replay a superuser's DDL.
const AS_OWNER: &str = "CASE WHEN current_setting('is_superuser')::boolean \
     AND has_schema_privilege(relowner, relnamespace, 'USAGE') THEN format('SET LOCAL ROLE %s; ', relowner::regrole) END";

/// A table and its replica identity before the upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerIdentity {
    table: String,
    setting: String,
}

impl Database {
    /// Returns the tables that a source selects, and would capture if they had
    /// `REPLICA IDENTITY FULL`.
    pub async fn keyless_tables(
        &mut self,
        publication: &str,
        spec: &TableSpec,
    ) -> Result<Vec<String>, PgError> {
        let plan = catalog::plan_tables(&mut self.connection, publication, spec, true).await?;
        let Some(plan) = plan else {
            return Ok(Vec::new());
        };
        let missing = plan.coverage.missing.iter();
        let keyless = missing.filter(|it| it.reason == MissingReason::NoIdentity);
        let keyless: Vec<String> = keyless.map(|it| sql_name(&it.table)).collect();
        // PostgreSQL 18 would reject UPDATE on a table with an unpublished generated column.
        let unusable = match (self.connection.server_version(), plan.publication.generated) {
            (..180_000, _) => "false",
            (_, true) => "attgenerated = 'v'",
            (_, false) => "attgenerated <> ''",
        };
        let sql = format!(
            "SELECT {NAME} FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid IN ({NAMED}) \
             AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND NOT attisdropped AND {unusable}) \
             ORDER BY 1"
        );
        self.column(&sql, &[&keyless]).await
    }

    /// Records the tables' current identities, then sets `REPLICA IDENTITY FULL`.
    pub async fn set_temporary_identities(&mut self, tables: &[String]) -> Result<(), PgError> {
        // Resolve the names to OIDs once, because a concurrent migration may give one of the names to another table.
        let oids: Vec<u32> = self.connection.query_column(NAMED, &[&tables]).await?;
        let from = "FROM pg_class WHERE oid = ANY ($1::oid[]) AND relreplident <> 'f'";
        let insert = format!(
            "INSERT INTO pgcapture.upgrade_identities SELECT oid, relreplident {from} \
             ON CONFLICT (relation) DO UPDATE SET former = excluded.former"
        );
        let parameters: &[&dyn Parameter] = &[&oids];
        self.create_pgcapture_objects(TABLE, Some((insert.as_str(), parameters)))
            .await?;
        let alter = format!(
            "SELECT oid, concat({AS_OWNER}, format('ALTER TABLE ONLY %s REPLICA IDENTITY FULL', oid::regclass), \
             '; SET LOCAL role TO DEFAULT') {from}"
        );
        self.alter_each_with(RECORDED, &alter, parameters).await
    }

    /// Returns the listed tables with their former identities.
    pub async fn former_identities(&mut self) -> Result<Vec<FormerIdentity>, PgError> {
        if !self.has_table("upgrade_identities").await? {
            return Ok(Vec::new());
        }
        let sql =
            format!("SET LOCAL quote_all_identifiers = on; SELECT relation, former FROM {LISTED}");
        // A simple query, so that `SET LOCAL` shares the query's implicit transaction.
        let rows = self.connection.simple_query(&sql).await?;
        let identities = rows.iter().map(|row| {
            Ok(FormerIdentity {
                table: row.get("relation")?,
                setting: row.get("former")?,
            })
        });
        identities.collect()
    }

    /// Copies the other database's list of former identities into this one.
    pub async fn remember_identities(
        &mut self,
        identities: &[FormerIdentity],
    ) -> Result<(), PgError> {
        if identities.is_empty() {
            return Ok(());
        }
        let tables: Vec<&str> = identities.iter().map(|it| it.table.as_str()).collect();
        let settings: Vec<&str> = identities.iter().map(|it| it.setting.as_str()).collect();
        let insert = "INSERT INTO pgcapture.upgrade_identities SELECT relation, former \
             FROM unnest($1, $2) v (name, former), to_regclass(name) relation \
             WHERE relation IS NOT NULL ON CONFLICT DO NOTHING";
        let parameters: &[&dyn Parameter] = &[&tables, &settings];
        self.create_pgcapture_objects(TABLE, Some((insert, parameters)))
            .await
    }

    /// Restores the listed identities. A table that then has no key is removed from `publication`
    /// in the same transaction, because PostgreSQL would reject UPDATEs on it. Returns the tables
    /// that keep `FULL` because of another publication.
    pub async fn restore_identities(&mut self, publication: &str) -> Result<Vec<String>, PgError> {
        if !self.has_table("upgrade_identities").await? {
            return Ok(Vec::new());
        }
        // Lock the table first. `ALTER PUBLICATION` takes a weaker lock, and upgrading it could
        // deadlock with the application.
        let restore = format!(
            "WITH listed AS (SELECT relation, former, former <> 'n' AND EXISTS (SELECT FROM pg_index \
                 WHERE indrelid = relation AND indisprimary AND indimmediate) AS has_key FROM {LISTED}), \
             ours AS (SELECT pubname, prrelid FROM pg_publication p JOIN pg_publication_rel ON prpubid = p.oid \
                 WHERE pubname = $1::name), \
             published AS (SELECT pubname, relid FROM pg_publication, pg_get_publication_tables(pubname::text) \
                 WHERE (pubupdate OR pubdelete) AND (pubname, relid) NOT IN (TABLE ours) \
                 UNION SELECT pubname, prrelid FROM ours WHERE prrelid NOT IN (SELECT relation FROM listed)) \
             SELECT relation, concat('LOCK TABLE ONLY ', relation, '; ', (SELECT format('ALTER PUBLICATION %I DROP TABLE ONLY %s; ', pubname, relation) FROM ours \
                     WHERE prrelid = relation AND NOT has_key), \
                 'ALTER TABLE ONLY ', relation, ' REPLICA IDENTITY ', CASE former WHEN 'n' THEN 'NOTHING' ELSE 'DEFAULT' END) \
             FROM listed WHERE has_key OR NOT EXISTS (SELECT FROM published p WHERE p.relid = relation \
                 OR p.relid IN (SELECT relid FROM pg_partition_ancestors(relation)))"
        );
        self.alter_each_with(RECORDED, &restore, &[&publication])
            .await?;
        let still_full = self
            .column(&format!("SELECT relation::text FROM {LISTED}"), &[])
            .await?;
        self.run_ddl("DROP TABLE pgcapture.upgrade_identities")
            .await?;
        Ok(still_full)
    }
}
