//! Finds and hides the [objects of a replica's other roles](pgcapture_engine::apply::local_objects).

use pgcapture_engine::apply::{
    local_objects::{Hiding, LocalObject, Lookups},
    stand_ins::{GROUP, ROLE_PATTERN},
};
use serde_json::json;

use super::Session;
use crate::postgres::{PgError, row::Row};

/// The roles that are neither superusers nor stand-ins, nor exempt from the DDL guard. `$1` matches the stand-ins.
const UNTRUSTED: &str = "untrusted AS NOT MATERIALIZED (SELECT oid, rolname, rolcanlogin FROM pg_roles WHERE NOT rolsuper \
     AND rolname !~ $1 AND has_function_privilege(oid, to_regprocedure('pgcapture.guard_ddl()'), 'EXECUTE') IS NOT true)";

/// Selects an untrusted role that owns or can create an object with code in this database. `$2` is the stand-ins' group.
const LOCAL_OWNER: &str = "SELECT rolname::text FROM untrusted r WHERE rolname !~ '^pg_' AND rolname <> $2 \
     AND ((rolcanlogin OR r.oid IN (SELECT roleid FROM pg_auth_members)) AND (\
       has_database_privilege(r.oid, current_database(), 'CREATE') \
       OR EXISTS (SELECT FROM pg_namespace n WHERE nspname !~ '^pg_' AND has_schema_privilege(r.oid, n.oid, 'CREATE'))) \
      OR EXISTS (SELECT FROM pg_database d WHERE datname = current_database() AND (datdba = r.oid OR EXISTS (\
       SELECT FROM pg_shdepend WHERE refobjid = r.oid AND deptype = 'o' AND CASE \
        WHEN dbid = d.oid AND classid = ANY ('{pg_class, pg_type, pg_proc, pg_namespace}'::regclass[]) \
        THEN coalesce((pg_identify_object(classid, objid, 0)).schema, '') !~ '^pg_temp' END)))) \
     ORDER BY rolname LIMIT 1";

/// Selects a table whose partition key has an expression with a function, an operator or a type that is not built in.
const CODE_IN_PARTITION_KEY: &str = "SELECT partrelid::regclass::text FROM pg_partitioned_table \
     JOIN pg_depend ON (classid, objid, objsubid, deptype) = ('pg_class'::regclass, partrelid, 0, 'n') \
     WHERE partexprs IS NOT NULL AND refobjid >= 16384 AND refclassid = ANY ('{pg_proc, pg_operator, pg_type}'::regclass[]) \
     ORDER BY 1 LIMIT 1";

/// Excludes the parts of another object, such as a range type's constructors, whose owner can differ from that object's.
const IS_INDEPENDENT: &str = "NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, deptype) = (found.classid, found.objid, 'i') \
      AND d.objsubid = 0)";

impl Session {
    /// Returns the local objects that `lookups` could select.
    pub(crate) async fn local_objects(
        &mut self,
        lookups: &Lookups,
    ) -> Result<Vec<LocalObject>, PgError> {
        self.objects_of(UNTRUSTED, "true", lookups).await
    }

    /// Like [`Self::local_objects`], for every owner that is not a stand-in.
    pub(crate) async fn unreplicated_objects(
        &mut self,
        lookups: &Lookups,
    ) -> Result<Vec<LocalObject>, PgError> {
        let owners =
            "untrusted AS NOT MATERIALIZED (SELECT oid, rolname FROM pg_roles WHERE rolname !~ $1)";
        self.objects_of(owners, IS_INDEPENDENT, lookups).await
    }

    async fn objects_of(
        &mut self,
        owners: &str,
        condition: &str,
        lookups: &Lookups,
    ) -> Result<Vec<LocalObject>, PgError> {
        // A table or view is a clearer description than its row type.
        let sql = format!(
            "WITH {owners} SELECT * FROM (\n{}) found WHERE {condition} ORDER BY is_type, description",
            include_str!("local_objects.sql")
        );
        let lookups = json!(lookups).to_string();
        let rows = self
            .connection
            .query(&sql, &[&ROLE_PATTERN, &lookups])
            .await?;
        let object = |row: &Row| {
            let (hide, restore): (Option<String>, Option<String>) =
                (row.get("hide")?, row.get("restore")?);
            Ok(LocalObject {
                description: row.get("description")?,
                hiding: hide
                    .zip(restore)
                    .map(|(hide, restore)| Hiding { hide, restore }),
            })
        };
        rows.iter().map(object).collect()
    }

    /// Returns a role that has local objects, or could create one at any time.
    pub(crate) async fn local_owner(&mut self) -> Result<Option<String>, PgError> {
        let sql = format!("WITH {UNTRUSTED} {LOCAL_OWNER}");
        let found: Vec<String> = self
            .connection
            .query_column(&sql, &[&ROLE_PATTERN, &GROUP])
            .await?;
        Ok(found.into_iter().next())
    }

    /// Returns a partitioned table whose key can run code when a statement loads it.
    pub(crate) async fn table_with_code_in_key(&mut self) -> Result<Option<String>, PgError> {
        let found: Vec<String> = self
            .connection
            .query_column(CODE_IN_PARTITION_KEY, &[])
            .await?;
        Ok(found.into_iter().next())
    }

    pub(crate) async fn hide(&mut self, overloads: &[Hiding]) -> Result<(), PgError> {
        self.run_own_ddl(overloads.iter().map(|it| it.hide.clone()).collect())
            .await
    }

    pub(crate) async fn restore_hidden(&mut self, overloads: &[Hiding]) -> Result<(), PgError> {
        self.run_own_ddl(overloads.iter().map(|it| it.restore.clone()).collect())
            .await
    }
}
