//! Compares the grants and options of tablespaces. They belong to the server, so `pg_dump` omits them.

use super::database::Database;
use crate::postgres::PgError;

const NAMES: &str = "SELECT spcname::text FROM pg_tablespace";

/// Selects the statements that give the tablespaces in `$1` their options, and let the same roles create objects in them.
const STATEMENTS: &str = "SELECT format('GRANT CREATE ON TABLESPACE %I TO %s%s;', spcname, \
       CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, \
       CASE WHEN is_grantable OR grantee = spcowner THEN ' WITH GRANT OPTION' END) \
     FROM pg_tablespace, aclexplode(coalesce(spcacl, acldefault('t', spcowner))) \
     WHERE spcname::text = ANY ($1) AND grantee NOT IN (SELECT oid FROM pg_roles WHERE rolsuper) \
     UNION SELECT format('ALTER TABLESPACE %I SET (%s);', spcname, setting) FROM pg_tablespace, unnest(spcoptions) setting \
     WHERE spcname::text = ANY ($1) ORDER BY 1";

impl Database {
    /// Returns the statements that give this server's tablespaces the grants and options of their namesakes on `source`.
    pub async fn missing_tablespace_statements(
        &mut self,
        source: &mut Self,
    ) -> Result<Vec<String>, PgError> {
        let names = self.column(NAMES, &[]).await?;
        let present = self.column(STATEMENTS, &[&names]).await?;
        let mut missing = source.column(STATEMENTS, &[&names]).await?;
        missing.retain(|statement| !present.contains(statement));
        Ok(missing)
    }
}
