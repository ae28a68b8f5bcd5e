//! Replays DDL under the default privileges that were in effect on the source.

use pgcapture_engine::apply::effects::Defaults;

use super::Session;
use crate::postgres::{PgError, ddl::DEFAULTS};

/// Returns two statements for each difference between `here` (the replica) and `there` (the
/// source). `removal` removes the difference and `restoration` restores it.
const DIFFERENCES: &str = "SELECT CASE WHEN is_granted THEN grants ELSE revokes END AS removal, \
      CASE WHEN is_granted THEN revokes ELSE grants END AS restoration \
     FROM (SELECT *, true AS is_extra FROM (TABLE here EXCEPT TABLE there) a \
      UNION ALL SELECT *, false FROM (TABLE there EXCEPT TABLE here) b) d, \
     LATERAL (SELECT is_extra = is_revoked, \
      'ALTER DEFAULT PRIVILEGES' || coalesce(' IN SCHEMA ' || quote_ident(nullif(schema_name, '')), ''), \
      coalesce(quote_ident(nullif(grantee_name, '')), 'PUBLIC')) parts (is_granted, head, grantee), \
     format('%s GRANT %s ON %s TO %s%s', head, privilege_type, objects, grantee, \
      CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) grants, \
     format('%s REVOKE %s ON %s FROM %s', head, privilege_type, objects, grantee) revokes \
     WHERE (schema_name = '' OR schema_name IN (SELECT nspname FROM pg_namespace)) \
     AND (privilege_type <> 'MAINTAIN' OR current_setting('server_version_num')::int >= 170000) \
     AND (grantee_name = '' OR grantee_name IN (SELECT rolname FROM pg_roles)) ORDER BY is_extra DESC";

impl Session {
    /// Wraps `sql` in statements that set its author's default privileges and then restore them. No
    /// statements may be in flight.
    pub(crate) async fn with_default_privileges(
        &mut self,
        sql: &str,
        author: &str,
        defaults: &Defaults,
    ) -> Result<String, PgError> {
        let query = format!(
            "WITH author (id) AS (SELECT oid FROM pg_roles WHERE rolname = $1::name), here AS (\n{DEFAULTS}\n), \
             there AS (SELECT * FROM jsonb_to_recordset($2::jsonb) r (schema_name text, objects text, grantee_name text, \
              privilege_type text, is_grantable boolean, is_revoked boolean)) {DIFFERENCES}"
        );
        let privileges = defaults.privileges.to_string();
        let rows = self
            .connection
            .query(&query, &[&author, &privileges])
            .await?;
        let before = rows.iter().map(|row| row.get("removal"));
        let after = rows.iter().rev().map(|row| row.get("restoration"));
        let statements = before.chain([Ok(sql.to_owned())]).chain(after);
        Ok(statements
            .collect::<Result<Vec<String>, PgError>>()?
            .join("\n; "))
    }
}
