//! Checks, before anything is copied, that the role has the privileges for every step of a
//! switchover.

use super::database::{Database, NAME, RELATIONS};
use crate::postgres::{
    PgError,
    ddl::{DdlRecorder, ddl_capture},
    event_triggers::{ENABLED, FIRES_ON_REPLICA},
};

const BYPASSES: &str =
    "EXISTS (SELECT FROM pg_roles WHERE rolname = current_user AND (rolsuper OR rolbypassrls))";

/// Returns a query for the privileges that the role lacks on its own tables, because an owner can revoke them from itself. The
/// fence needs `TRIGGER`, and the applier needs the others.
pub(super) fn missing_table_privileges() -> String {
    format!(
        "SELECT format('%s on %s', string_agg(privilege, ' and ' ORDER BY privilege), {NAME}) AS name FROM {RELATIONS}, \
         unnest('{{SELECT, INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER}}'::text[]) privilege \
         WHERE relkind IN ('r', 'p') AND pg_has_role(relowner, 'USAGE') AND NOT has_table_privilege(c.oid, privilege) \
         AND (relpersistence = 'p' OR privilege = 'TRIGGER') \
         AND (privilege <> 'TRUNCATE' OR privilege IN (SELECT privilege_type FROM aclexplode(nullif(relacl, '{{}}')))) \
         GROUP BY n.nspname, c.relname"
    )
}

/// Returns a query for the privileges that the role lacks in a database. Each database acts as both
/// source and replica in turn, so both need all of them. `$1` is the publication.
pub(super) fn missing_privileges() -> String {
    format!(
        "SELECT 'CREATE on schema pgcapture' AS name FROM pg_namespace WHERE nspname = 'pgcapture' \
             AND NOT (has_schema_privilege(oid, 'CREATE') AND has_schema_privilege(oid, 'USAGE')) \
         UNION SELECT 'ownership of ' || {NAME} FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE nspname = 'pgcapture' AND relname IN ('ddl_logs', 'sources') AND NOT pg_has_role(relowner, 'USAGE') \
         UNION SELECT format('ownership of publication %I', pubname) FROM pg_publication \
             WHERE pubname = $1::name AND NOT pg_has_role(pubowner, 'USAGE') \
         UNION SELECT format('ownership of event trigger %I', evtname) {ENABLED} AND {FIRES_ON_REPLICA} \
             AND NOT pg_has_role(evtowner, 'USAGE') \
         UNION SELECT 'ownership of ' || {NAME} FROM {RELATIONS} WHERE relkind IN ('r', 'p', 'm') \
             AND NOT pg_has_role(relowner, 'USAGE') \
             AND c.oid NOT IN (SELECT unnest(extconfig) FROM pg_extension EXCEPT SELECT prrelid FROM pg_publication_rel) \
         UNION SELECT format('USAGE on schema %I', nspname) FROM {RELATIONS} WHERE relkind IN ('r', 'p', 'm', 'S') \
             AND NOT has_schema_privilege(n.oid, 'USAGE') \
         UNION SELECT 'SELECT and UPDATE on sequence ' || {NAME} FROM pg_class c \
             JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'S' AND nspname !~ '^(pg_.*|pgcapture)$' \
             AND NOT (has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'UPDATE')) \
         UNION SELECT 'BYPASSRLS for ' || {NAME} FROM {RELATIONS} \
             WHERE relrowsecurity AND relforcerowsecurity AND NOT {BYPASSES} \
         UNION {}",
        missing_table_privileges()
    )
}

/// A capability that the other database must have if the source uses it.
struct Requirement {
    action: &'static str,
    /// A query that returns a row if the source uses the capability. `$1` is the publication.
    used: String,
    /// A statement that fails in the other database if it lacks the capability. Managed services
    /// have their own rules, so trying is the only reliable test.
    probe: String,
}

fn requirements(source_version: u32, creates_triggers: bool) -> Vec<Requirement> {
    let ours = "FROM pg_publication p WHERE pubname = $1::name";
    let require = |condition: &str, error: &str| {
        format!("DO $$ BEGIN IF NOT {condition} THEN RAISE '{error}'; END IF; END $$")
    };
    let mut needs = Vec::new();
    if creates_triggers {
        needs.push(Requirement {
            action: "create event triggers",
            used: "SELECT FROM pg_event_trigger t WHERE NOT EXISTS (SELECT FROM pg_depend \
                   WHERE classid = t.tableoid AND objid = t.oid AND deptype = 'e') \
                   UNION SELECT FROM pg_extension WHERE extname = 'pgcapture'"
                .to_owned(),
            probe: "CREATE FUNCTION pg_temp.probe() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'; \
                    CREATE EVENT TRIGGER pgcapture_probe ON sql_drop EXECUTE FUNCTION pg_temp.probe()"
                .to_owned(),
        });
    }
    needs.extend([
        Requirement {
            action: "write tables with FORCE ROW LEVEL SECURITY",
            used: format!("SELECT FROM {RELATIONS} WHERE relrowsecurity AND relforcerowsecurity"),
            probe: require(BYPASSES, "the role lacks BYPASSRLS"),
        },
        Requirement {
            action: "publish all tables",
            used: format!("SELECT {ours} AND puballtables"),
            probe: "CREATE PUBLICATION pgcapture_probe FOR ALL TABLES".to_owned(),
        },
    ]);
    if source_version >= 150_000 {
        needs.push(Requirement {
            action: "publish whole schemas",
            used: format!("SELECT {ours} AND p.oid IN (SELECT pnpubid FROM pg_publication_namespace)"),
            probe: "CREATE SCHEMA pgcapture_probe; CREATE PUBLICATION pgcapture_probe FOR TABLES IN SCHEMA pgcapture_probe"
                .to_owned(),
        });
        needs.push(Requirement {
            action: "publish row filters and column lists",
            used: format!(
                "SELECT {ours} AND p.oid IN \
                 (SELECT prpubid FROM pg_publication_rel WHERE prqual IS NOT NULL OR prattrs IS NOT NULL)"
            ),
            probe: require("current_setting('server_version_num')::int >= 150000", "they need PostgreSQL 15"),
        });
    }
    needs
}

impl Database {
    /// Returns the capabilities that the source needs and this database lacks, each with the
    /// server's error. `is_new` means that the initial copy has not started.
    pub async fn unmet_requirements(
        &mut self,
        source: &mut Self,
        publication: &str,
        is_new: bool,
    ) -> Result<Vec<String>, PgError> {
        // The initial copy creates the application's event triggers, and the first switchover creates pgcapture's.
        let wanted = ddl_capture(&mut source.connection, publication).await?;
        let installed = ddl_capture(&mut self.connection, publication).await?;
        let creates_triggers = is_new
            || wanted.captured_by() != DdlRecorder::Disabled
                && installed.recorder == DdlRecorder::Disabled;
        let mut unmet = Vec::new();
        for need in requirements(source.connection.server_version(), creates_triggers) {
            if !source.exists(&need.used, &[&publication]).await? {
                continue;
            }
            let mute = self.mute().await?;
            let tried = self
                .run(&format!("BEGIN; {}{}", mute.begin, need.probe))
                .await;
            self.run("ROLLBACK").await?;
            match tried {
                Err(PgError::Server(error)) => {
                    unmet.push(format!("{}: {}", need.action, error.message));
                }
                result => result?,
            }
        }
        Ok(unmet)
    }
}
