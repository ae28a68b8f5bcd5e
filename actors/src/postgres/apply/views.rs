//! Refreshes the materialized views that a replayed statement has filled from stale tables.
//!
//! Such a view is listed in `pgcapture.stale_tables`. It becomes due in the transaction that copies one
//! of its tables again, so a crash cannot lose the refresh.

use pgcapture_engine::{
    apply::{ddl::Context, fallback::is_transient},
    dump::TableName,
    tables::coverage::sql_name,
};

use super::{ReplayEffects, Session};
use crate::postgres::{PgError, copy::superuser_code::refresh_obstacle};

/// Returns a query for the relations that the view with the OID `view` reads, directly or through other views,
/// inheritance and routines with an SQL-standard body. `view` is an SQL expression.
fn inputs_sql(view: &str) -> String {
    format!(
        "WITH RECURSIVE used (class, id) AS (SELECT 'pg_class'::regclass::oid, {view} \
          UNION SELECT next.* FROM used, LATERAL (\
           SELECT tableoid, oid FROM pg_rewrite WHERE class = 'pg_class'::regclass AND ev_class = id AND ev_type = '1' \
           UNION ALL SELECT class, inhrelid FROM pg_inherits WHERE class = 'pg_class'::regclass AND inhparent = id \
           UNION ALL SELECT refclassid, refobjid FROM pg_depend \
            WHERE class <> 'pg_class'::regclass AND classid = class AND objid = id) next) \
         SELECT id FROM used WHERE class = 'pg_class'::regclass AND id <> {view}"
    )
}

/// Returns the statement that marks the views in `pgcapture.stale_tables` as due if they read the table `relid`.
pub(super) fn mark_readers_sql(relid: u32) -> String {
    format!(
        "UPDATE pgcapture.stale_tables SET is_due = true FROM pg_class v \
         WHERE v.oid = relid AND relkind = 'm' AND {relid} IN ({})",
        inputs_sql("v.oid")
    )
}

/// These methods require a session with no statements in flight.
impl Session {
    /// Adds a new view to `pgcapture.stale_tables` if one of its tables may lack the source's rows.
    ///
    /// The source reports a truncated partition only seconds later, and an empty table may not be captured yet.
    pub(crate) async fn watch_view(&mut self, view: &TableName) -> Result<(), PgError> {
        let sql = format!(
            "INSERT INTO pgcapture.stale_tables SELECT v.oid, false FROM pg_class v \
             WHERE v.oid = to_regclass($1) AND relkind = 'm' AND EXISTS (\
              SELECT FROM ({}) inputs JOIN pg_class t ON t.oid = id \
              WHERE t.relispartition OR t.relkind = 'r' AND pg_relation_size(id) = 0 \
              OR id IN (SELECT relid FROM pgcapture.stale_tables)) ON CONFLICT DO NOTHING",
            inputs_sql("v.oid")
        );
        let inserted = self.connection.execute(&sql, &[&sql_name(view)]).await;
        inserted.map(drop)
    }

    /// Refreshes each view that is due, after the views that it reads. If that fails, the view is left
    /// unpopulated, so that no query returns its wrong rows.
    pub(super) async fn refresh_due_views(&mut self, search_path: &str) -> Result<(), PgError> {
        let due = format!(
            "SELECT relid, relid::regclass::text AS name, pg_get_userbyid(relowner) AS owner \
             FROM pgcapture.stale_tables JOIN pg_class v ON v.oid = relid WHERE is_due AND relkind = 'm' \
             ORDER BY (SELECT count(*) FROM ({}) inputs)",
            inputs_sql("v.oid")
        );
        for row in self.connection.query(&due, &[]).await? {
            let (relid, view): (u32, String) = (row.get("relid")?, row.get("name")?);
            let refresh = format!("REFRESH MATERIALIZED VIEW {view}");
            let context = Context {
                search_path: search_path.to_owned(),
                role: Some(row.get("owner")?),
                settings: None,
            };
            self.connection.batch_execute("BEGIN").await?;
            if let Some(reason) = self.try_refresh(&view, &refresh, &context).await? {
                tracing::warn!(
                    view,
                    reason,
                    "cannot refresh a materialized view; leaving it unpopulated"
                );
                self.connection.batch_execute("ROLLBACK; BEGIN").await?;
                self.deallocate_prepared().await?;
                // Run this as the session's role, because the view's owner may be unable to use the view's schema.
                self.run_own_ddl(vec![format!("{refresh} WITH NO DATA")])
                    .await?;
            }
            // The view stays listed while another of its tables waits to be captured.
            let done = format!(
                "UPDATE pgcapture.stale_tables SET is_due = false WHERE relid = {relid}; \
                 DELETE FROM pgcapture.stale_tables WHERE relid = {relid} \
                 AND NOT EXISTS (SELECT FROM pgcapture.stale_tables WHERE relid IN ({})); COMMIT",
                inputs_sql(&format!("{relid}::oid"))
            );
            self.connection.batch_execute(&done).await?;
        }
        Ok(())
    }

    /// Returns the reason if the refresh was not possible or must be rolled back.
    async fn try_refresh(
        &mut self,
        view: &str,
        sql: &str,
        context: &Context,
    ) -> Result<Option<String>, PgError> {
        if let Some(reason) = refresh_obstacle(&mut self.connection, view).await? {
            return Ok(Some(reason));
        }
        match self.run_ddl(sql, Some(context)).await {
            Ok(effects) if effects == ReplayEffects::default() => Ok(None),
            Ok(_) => Ok(Some("its query changes other objects".to_owned())),
            // The message may contain a row's values.
            Err(PgError::Server(error)) if !is_transient(&error.sqlstate) => Ok(Some(format!(
                "its query fails with SQLSTATE {}",
                error.sqlstate
            ))),
            Err(error) => Err(error),
        }
    }
}
