//! Finds the objects, properties and grants that the initial copy cannot restore, because a new installation of an extension
//! lacks them.

use pgcapture_engine::tables::coverage::quote_ident;

use super::database::Database;
use crate::postgres::PgError;

/// The routines of extensions. The names omit schemas, which differ in a trial installation.
const ROUTINES: &str = "WITH routines AS (SELECT extname, proacl IS DISTINCT FROM initprivs AS is_granted, \
     format('%I(%s) of %I', proname, (SELECT string_agg(typname, ', ' ORDER BY place) \
         FROM unnest(proargtypes) WITH ORDINALITY a (id, place) JOIN pg_type t ON t.oid = id), extname) AS name \
     FROM pg_proc p JOIN pg_depend ON (classid, objid, deptype) = (p.tableoid, p.oid, 'e') \
     JOIN pg_extension e ON e.oid = refobjid LEFT JOIN pg_init_privs ON (classoid, objoid) = (p.tableoid, p.oid))";

/// The routines, relations and types of the extension `$1`. The names omit parameters, which new versions often add.
const MEMBERS: &str = "SELECT DISTINCT format('%s %I of %I', \
     (pg_identify_object(classid, objid, 0)).type, name, extname) FROM pg_extension e \
     JOIN pg_depend ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
     JOIN (SELECT tableoid, oid, proname FROM pg_proc UNION ALL SELECT tableoid, oid, relname FROM pg_class \
         UNION ALL SELECT tableoid, oid, typname FROM pg_type t WHERE NOT EXISTS (\
             SELECT FROM pg_depend WHERE (classid, objid, deptype) = (t.tableoid, t.oid, 'i'))\
     ) members (classid, objid, name) USING (classid, objid) WHERE extname = $1 ORDER BY 1";

const INSTALLED: &str =
    "SELECT extname FROM pg_extension WHERE oid >= 16384 AND extname <> 'pgcapture' ORDER BY 1";

/// The extensions that belong to a role other than ours and the superusers, each with that role.
const OWNED_BY_OTHERS: &str = "SELECT format('%I of role %I', extname, rolname) FROM pg_extension e \
     JOIN pg_roles r ON r.oid = extowner WHERE NOT rolsuper AND rolname <> current_user ORDER BY 1";

const PROPERTIES: &str = include_str!("extension_properties.sql");

/// The sequences of the extension `$1` that the role may not set.
const UNWRITABLE_SEQUENCES: &str = "SELECT format('%I of %I', relname, extname) FROM pg_extension e \
     JOIN pg_depend ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
     JOIN pg_class c ON (c.tableoid, c.oid) = (classid, objid) \
     WHERE extname = $1 AND relkind = 'S' AND NOT has_table_privilege(c.oid, 'UPDATE') ORDER BY 1";

/// The result of [`Database::check_extensions`].
#[derive(Debug, Default)]
pub struct ExtensionFindings {
    /// The members that would not exist, for example because `ALTER EXTENSION` has added them.
    pub missing_members: Vec<String>,
    /// The routines that have their own privileges and would not exist.
    pub missing_granted: Vec<String>,
    /// The properties of tables and sequences that would differ.
    pub missing_properties: Vec<String>,
    /// The sequences that the role could not set.
    pub unwritable_sequences: Vec<String>,
    /// The extensions that could not be installed, each with the server's error.
    pub unchecked: Vec<(String, PgError)>,
}

impl Database {
    /// Returns the extensions that an ordinary role other than ours owns in `source`, but does not own
    /// in this database. `pg_dump` cannot restore an extension's owner.
    pub async fn disowned_extensions(&mut self, source: &mut Self) -> Result<Vec<String>, PgError> {
        let all =
            "SELECT format('%I of role %I', extname, pg_get_userbyid(extowner)) FROM pg_extension";
        let present = self.column(all, &[]).await?;
        let mut wanted = source.column(OWNED_BY_OTHERS, &[]).await?;
        wanted.retain(|it| !present.contains(it));
        Ok(wanted)
    }

    /// Finds only the missing properties, for a database that already has the extensions of `source`.
    pub async fn compare_extensions(
        &mut self,
        source: &mut Self,
    ) -> Result<ExtensionFindings, PgError> {
        let mut findings = ExtensionFindings::default();
        for extension in source.column(INSTALLED, &[]).await? {
            let present = self.column(PROPERTIES, &[&extension]).await?;
            let mut wanted = source.column(PROPERTIES, &[&extension]).await?;
            wanted.retain(|it| !present.contains(it));
            findings.missing_properties.extend(wanted);
        }
        Ok(findings)
    }

    /// Finds the members of the extensions of `source` that would not exist here. Each extension that
    /// this server has is installed in a transaction that is rolled back.
    pub async fn check_extensions(
        &mut self,
        source: &mut Self,
    ) -> Result<ExtensionFindings, PgError> {
        let available = self
            .column("SELECT name FROM pg_available_extensions", &[])
            .await?;
        let mut extensions = source.column(INSTALLED, &[]).await?;
        extensions.retain(|it| available.contains(it));
        let routines = format!("{ROUTINES} SELECT name FROM routines WHERE extname = $1");
        let granted = format!("{routines} AND is_granted ORDER BY 1");
        let all = format!("{routines} UNION ALL ({MEMBERS}) UNION ALL ({PROPERTIES})");
        let mut findings = ExtensionFindings::default();
        for extension in extensions {
            let install = format!(
                "BEGIN; CREATE SCHEMA pgcapture_trial; SET LOCAL search_path = pgcapture_trial, pg_temp; \
                 CREATE EXTENSION IF NOT EXISTS {} CASCADE",
                quote_ident(&extension)
            );
            let trial = async {
                self.connection.batch_execute(&install).await?;
                let unwritable = self.column(UNWRITABLE_SEQUENCES, &[&extension]).await?;
                findings.unwritable_sequences.extend(unwritable);
                self.column(&all, &[&extension]).await
            };
            let offered = trial.await;
            self.connection.batch_execute("ROLLBACK").await?;
            let offered = match offered {
                Err(error @ PgError::Server(_)) => {
                    findings.unchecked.push((extension, error));
                    continue;
                }
                offered => offered?,
            };
            for (query, missing) in [
                (MEMBERS, &mut findings.missing_members),
                (PROPERTIES, &mut findings.missing_properties),
                (&granted, &mut findings.missing_granted),
            ] {
                let wanted = source.column(query, &[&extension]).await?;
                missing.extend(wanted.into_iter().filter(|it| !offered.contains(it)));
            }
        }
        Ok(findings)
    }
}
