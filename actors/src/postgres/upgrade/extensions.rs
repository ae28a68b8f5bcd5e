//! Finds grants that the initial copy cannot restore, because another version of an extension has
//! other routines.

use pgcapture_engine::tables::coverage::quote_ident;

use super::database::Database;
use crate::postgres::PgError;

/// The routines of extensions. The names omit schemas, which differ in a trial installation.
const ROUTINES: &str = "WITH routines AS (SELECT extname, proacl IS DISTINCT FROM initprivs AS is_granted, \
     format('%I(%s) of %I', proname, (SELECT string_agg(typname, ', ' ORDER BY place) \
         FROM unnest(proargtypes) WITH ORDINALITY a (id, place) JOIN pg_type t ON t.oid = id), extname) AS name \
     FROM pg_proc p JOIN pg_depend ON (classid, objid, deptype) = (p.tableoid, p.oid, 'e') \
     JOIN pg_extension e ON e.oid = refobjid LEFT JOIN pg_init_privs ON (classoid, objoid) = (p.tableoid, p.oid))";

/// The result of [`Database::check_granted_routines`].
#[derive(Debug, Default)]
pub struct GrantedRoutines {
    pub missing: Vec<String>,
    /// The extensions that could not be installed, each with the server's error.
    pub unchecked: Vec<(String, PgError)>,
}

impl Database {
    /// Finds the routines of extensions that have their own privileges in `source` and would not
    /// exist here. Each such extension is installed in a transaction that is rolled back.
    pub async fn check_granted_routines(
        &mut self,
        source: &mut Self,
    ) -> Result<GrantedRoutines, PgError> {
        let extensions =
            format!("{ROUTINES} SELECT DISTINCT extname FROM routines WHERE is_granted ORDER BY 1");
        let all = format!("{ROUTINES} SELECT name FROM routines WHERE extname = $1");
        let granted = format!("{all} AND is_granted ORDER BY 1");
        let mut routines = GrantedRoutines::default();
        for extension in source.column(&extensions, &[]).await? {
            let install = format!(
                "BEGIN; CREATE SCHEMA pgcapture_trial; SET LOCAL search_path = pgcapture_trial, pg_temp; \
                 CREATE EXTENSION IF NOT EXISTS {} CASCADE",
                quote_ident(&extension)
            );
            let offered = match self.connection.batch_execute(&install).await {
                Ok(()) => self.column(&all, &[&extension]).await,
                Err(error) => Err(error),
            };
            self.connection.batch_execute("ROLLBACK").await?;
            let offered = match offered {
                Err(error @ PgError::Server(_)) => {
                    routines.unchecked.push((extension, error));
                    continue;
                }
                offered => offered?,
            };
            let wanted = source.column(&granted, &[&extension]).await?;
            let missing = wanted.into_iter().filter(|it| !offered.contains(it));
            routines.missing.extend(missing);
        }
        Ok(routines)
    }
}
