//! Restores the entries of an archive that can evaluate an owner's code as that owner.
//!
//! `guarded/entries.sql` finds those entries on the source, and `guarded/install.sql` has the temporary functions that
//! run them. The replica's role runs all other entries.

use pgcapture_engine::{
    apply::{
        initial_copy::{
            EntryKey, GuardedEntries, GuardedEntry, ObjectId, Step, has_implicit_operator,
            not_null_lookalikes, steps,
        },
        stand_ins::stand_in,
    },
    codes::initial_copy as codes,
};

use super::{CopyError, Plan, Target, code_entries::entries_sql, superuser_statements};
use crate::postgres::{
    Connection, PgError, ddl::NOT_NULL_NAMES, guard, quote_literal,
    schema::with_extension_operators,
};

const CHANGED: &str = include_str!("guarded/changed.sql");
const INSTALL: &str = include_str!("guarded/install.sql");
const UNINSTALL: &str = "CALL pg_temp.pgcapture_end_restore(); DISCARD TEMP";

/// Selects the roles that may have fewer privileges than the session, and that the session can act as.
const OTHER_ROLES: &str = "SELECT rolname FROM pg_roles WHERE NOT rolsuper AND rolname <> current_user \
     AND (current_setting('is_superuser')::boolean OR pg_has_role(oid, 'USAGE') \
      AND has_database_privilege(oid, current_database(), 'TEMP') AND pg_has_role(oid, \
       CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END))";

/// The statements that restore a section of an archive. They must run in a transaction.
#[derive(Debug)]
pub struct Section {
    pub sql: String,
    /// Whether an entry runs as another role than the replica's.
    pub is_guarded: bool,
    /// The parts of `sql`.
    pub(super) statements: Vec<Statement>,
}

#[derive(Debug)]
pub(super) struct Statement {
    pub(super) sql: String,
    /// Names the statement in an error.
    pub(super) label: String,
}

impl Statement {
    /// Returns a statement that renames the `NOT NULL` constraints whose generated names collide with
    /// constraint names in `script`. Returns `None` if no name can collide.
    fn freeing_constraint_names(script: &str) -> Option<Self> {
        let names = Some(not_null_lookalikes(script)).filter(|it| !it.is_empty())?;
        let names = quote_literal(&serde_json::json!(names).to_string());
        let block = quote_literal(&NOT_NULL_NAMES.replace("/* names */", &names));
        Some(Self {
            sql: format!("DO {block}"),
            label: "renaming a NOT NULL constraint".to_owned(),
        })
    }

    fn of_guard(sql: &str) -> Self {
        Self {
            sql: sql.to_owned(),
            label: "the functions that restore an object as its owner".to_owned(),
        }
    }
}

impl Section {
    pub(super) fn of(script: String, guarded: &GuardedEntries, lacks_superuser: bool) -> Self {
        let steps = steps(&script, guarded);
        let is_guarded = |step: &Step<'_>| matches!(step, Step::Guarded(..));
        let first = steps.iter().position(is_guarded);
        // Owners get temporary privileges for the guarded steps. Revoke them right after the last such
        // step, before the archive's own grants, which follow all definitions.
        let last = steps.iter().rposition(is_guarded);
        let mut statements = Vec::from_iter(Statement::freeing_constraint_names(&script));
        let is_verbatim = guarded.is_empty()
            && statements.is_empty()
            && !lacks_superuser
            && !has_implicit_operator(&script);
        for (index, step) in steps.iter().enumerate() {
            if first == Some(index) {
                statements.extend([guard::INSTALL, INSTALL].map(Statement::of_guard));
            }
            statements.push(Statement {
                sql: step_sql(step, lacks_superuser),
                label: step.label(),
            });
            if last == Some(index) {
                statements.push(Statement::of_guard(UNINSTALL));
            }
        }
        let sql = match is_verbatim {
            true => script,
            false => Vec::from_iter(statements.iter().map(|it| it.sql.as_str())).join(";\n") + ";",
        };
        Self {
            sql,
            is_guarded: first.is_some(),
            statements,
        }
    }
}

fn step_sql(step: &Step<'_>, lacks_superuser: bool) -> String {
    match step {
        Step::Direct(statement) => {
            let replacement = lacks_superuser.then(|| superuser_statements::replacement(statement));
            replacement
                .flatten()
                .unwrap_or_else(|| with_extension_operators(statement))
        }
        Step::Guarded(entry, statements) => format!(
            "CALL pg_temp.pgcapture_restore({}, {}, {}, {}, {})",
            quote_literal(&entry.owner),
            entry.is_stand_in,
            quote_literal(&entry.needs),
            statements.len(),
            quote_literal(&with_extension_operators(&statements.join(";\n")))
        ),
    }
}

impl Target {
    /// Returns the entries that must not run as the replica's role. `source` must have joined the archive's snapshot,
    /// and the archive must be complete.
    ///
    /// # Errors
    ///
    /// [`codes::SCHEMA_CHANGED`] if the archive may have definitions that the snapshot does not show.
    pub async fn guarded_entries(
        &mut self,
        source: &mut Connection,
        plan: &Plan,
    ) -> Result<GuardedEntries, CopyError> {
        let changed = changed_object(source, plan).await;
        if let Some(object) = changed.map_err(CopyError::on_source("look for schema changes"))? {
            let text = format!("{object} was changed while the schema was read");
            return Err(CopyError::check(&codes::SCHEMA_CHANGED, text));
        }
        if !plan.is_whole && !self.can_use_stand_ins().await? {
            // The replica's role owns every object, and cannot create a role to substitute for it.
            return Ok(GuardedEntries::new());
        }
        let entries = read_entries(source, plan.is_whole).await;
        let mut entries = entries.map_err(CopyError::on_source("look for code in the schema"))?;
        if plan.is_whole && !entries.is_empty() {
            let others = self
                .connection
                .query_column::<String>(OTHER_ROLES, &[])
                .await;
            let others = others.map_err(CopyError::on_target("look up roles"))?;
            entries.retain(|_, entry| others.contains(&entry.owner));
        }
        Ok(entries)
    }
}

/// Describes an object of the plan that has changed since the snapshot.
async fn changed_object(source: &mut Connection, plan: &Plan) -> Result<Option<String>, PgError> {
    for row in source.query(CHANGED, &[]).await? {
        let object: ObjectId = (row.get("classid")?, row.get("objid")?);
        if plan.is_whole || plan.needed.objects.contains(&object) {
            return row.get("description");
        }
    }
    Ok(None)
}

async fn read_entries(
    source: &mut Connection,
    has_owners: bool,
) -> Result<GuardedEntries, PgError> {
    let sql = format!(
        "SET LOCAL quote_all_identifiers = on; {}; SET LOCAL quote_all_identifiers = off",
        entries_sql()
    );
    let mut entries = GuardedEntries::new();
    for row in source.simple_query(&sql).await? {
        let key = match row.get::<Option<String>>("attached")? {
            Some(name) => EntryKey::Attach(name),
            None => EntryKey::Object((row.get("classid")?, row.get("objid")?)),
        };
        let owner: String = row.get("owner_name")?;
        let entry = GuardedEntry {
            owner: if has_owners { owner } else { stand_in(&owner) },
            is_stand_in: !has_owners,
            needs: row.get("needs")?,
        };
        entries.insert(key, entry);
    }
    Ok(entries)
}
