//! Compares and copies the objects that `pg_dump` omits from a schema: roles, and the database's
//! settings, owner and grants.

use std::{collections::BTreeMap, fmt};

use pgcapture_engine::{
    apply::upgrade::{Inventory, Topic},
    codes::upgrade as codes,
};

use super::database::Database;
use crate::postgres::{PgError, Row};

const FACTS: &str = include_str!("globals.sql");

/// The application's roles that can log in to this database.
const LOGIN_ROLES: &str = "SELECT quote_ident(rolname) FROM pg_roles WHERE rolcanlogin AND NOT rolsuper \
     AND rolname <> session_user AND has_database_privilege(oid, current_database(), 'CONNECT')";

/// Selects our login's name as it appears in the name of a fact.
const LOGIN_NAME: &str = "SELECT CASE WHEN session_user ~ '^[a-z_][a-z0-9_]*$' THEN session_user ELSE quote_ident(session_user) END::text";

/// Keeps password hashes and setting values out of the server log, if the role has the privilege.
const UNLOGGED: &str = "DO $$ BEGIN SET LOCAL log_statement = none; SET LOCAL log_min_error_statement = panic; \
     SET LOCAL log_min_duration_statement = -1; SET LOCAL log_min_duration_sample = -1; \
     EXCEPTION WHEN insufficient_privilege THEN NULL; END $$";

/// Selects the global objects to copy to the other database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Globals {
    /// The roles and memberships that the other server lacks.
    pub roles: bool,
    /// The settings, owner and grants of the database.
    pub settings: bool,
}

/// The statements that copy [`Globals`], each with the name of the copied object. The statements
/// contain secrets.
#[derive(Clone, Default)]
pub struct GlobalsScript {
    statements: Vec<(String, String)>,
}

impl GlobalsScript {
    /// Returns the names of the copied objects.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.statements.iter().map(|it| it.0.clone()).collect()
    }
}

impl fmt::Debug for GlobalsScript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

/// A row of `globals.sql`.
struct Fact {
    topic: Topic,
    name: String,
    hash: String,
    new_role: Option<String>,
    setting: Option<String>,
    statement: Option<String>,
}

impl Fact {
    fn of(row: &Row) -> Result<Self, PgError> {
        Ok(Self {
            topic: match row.get::<String>("topic")?.as_str() {
                "role" => Topic::Roles,
                "password" => Topic::Passwords,
                _ => Topic::Settings,
            },
            name: row.get("name")?,
            hash: row.get("hash")?,
            new_role: row.get("new_role")?,
            setting: row.get("setting")?,
            statement: row.get("statement")?,
        })
    }
}

impl Database {
    async fn may_read_passwords(&mut self) -> Result<bool, PgError> {
        self.exists(
            "SELECT WHERE has_table_privilege('pg_authid', 'SELECT')",
            &[],
        )
        .await
    }

    /// Reads the global objects. Their statements target a database with this name and major
    /// version.
    async fn facts(&mut self, database: &str, major: u32) -> Result<Vec<Fact>, PgError> {
        let passwords = match self.may_read_passwords().await? {
            true => "SELECT oid, rolpassword FROM pg_authid",
            false => "SELECT 0::oid, '' WHERE false",
        };
        let parameters = match self.connection.server_version() {
            ..150_000 => "SELECT '', NULL::aclitem[] WHERE false",
            _ => "SELECT parname, paracl FROM pg_parameter_acl",
        };
        let sql = format!(
            "WITH target (database, major) AS (SELECT $1, $2), \
             passwords (oid, password) AS ({passwords}), parameters (parname, paracl) AS ({parameters}),\n{FACTS}"
        );
        let major = i64::from(major);
        // A name may be a keyword in only one of the two versions.
        self.run("SET quote_all_identifiers = on").await?;
        let rows = self.connection.query(&sql, &[&database, &major]).await;
        let restored = self.run("SET quote_all_identifiers = off").await;
        let rows = rows?;
        restored?;
        rows.iter().map(Fact::of).collect()
    }

    /// Adds the roles and the database's settings.
    pub(super) async fn add_globals(&mut self, inventory: &mut Inventory) -> Result<(), PgError> {
        // Skip our own role's password, which is set separately for each server.
        let own: String = self.connection.query_value(LOGIN_NAME, &[]).await?;
        for fact in self.facts("", 0).await? {
            if fact.topic != Topic::Passwords || fact.name != own {
                inventory.add(fact.topic, &fact.name, &fact.hash);
            }
        }
        if !self.may_read_passwords().await? {
            for role in self.column(LOGIN_ROLES, &[]).await? {
                inventory.add(Topic::HiddenPasswords, &role, "");
            }
        }
        Ok(())
    }

    /// Returns the statements that copy the missing global objects from `source`. A role that
    /// already exists here keeps its attributes, password and settings.
    pub async fn globals_script(
        &mut self,
        source: &mut Self,
        wanted: Globals,
    ) -> Result<GlobalsScript, PgError> {
        let mut script = GlobalsScript::default();
        if wanted == Globals::default() {
            return Ok(script);
        }
        let database = self.current_database().await?;
        let major = self.connection.server_version() / 10_000;
        let present = self.facts("", 0).await?.into_iter();
        let present: BTreeMap<_, _> = present.map(|it| ((it.topic, it.name), it.hash)).collect();
        // Skip the preload settings, because a library that the server lacks would make every login
        // fail.
        let known = "SELECT lower(name) FROM pg_settings WHERE name !~ 'preload_libraries$' UNION SELECT 'role'";
        let known = self.column(known, &[]).await?;
        let is_known = |name: &String| name.contains('.') || known.contains(&name.to_lowercase());
        let is_new = |role: &String| !present.contains_key(&(Topic::Roles, format!("role {role}")));
        // The old server's roles must not make our login act as another role here.
        let own: String = self.connection.query_value(LOGIN_NAME, &[]).await?;
        let own_role = format!("setting role of role {own}");
        for fact in source.facts(&database, major).await? {
            let here = present.get(&(fact.topic, fact.name.clone()));
            let is_due = match fact.topic == Topic::Settings {
                true => wanted.settings && here != Some(&fact.hash),
                false => wanted.roles && here.is_none() && fact.new_role.iter().all(is_new),
            };
            if let Some(statement) = fact.statement
                && is_due
                && (fact.name != own_role || statement.ends_with(" TO 'none'"))
                && fact.setting.iter().all(is_known)
            {
                let name = match fact.topic == Topic::Passwords {
                    true => format!("password of role {}", fact.name),
                    false => fact.name,
                };
                script.statements.push((name, statement));
            }
        }
        Ok(script)
    }

    /// Runs a script in a transaction. The caller must call [`Self::end_transaction`] regardless of
    /// the result.
    ///
    /// # Errors
    ///
    /// [`codes::NOT_COPIED`] if the server rejects a statement.
    pub async fn begin_globals(&mut self, script: &GlobalsScript) -> Result<(), PgError> {
        self.run(&format!("BEGIN; {UNLOGGED}")).await?;
        for (name, statement) in &script.statements {
            match self.run(statement).await {
                Err(PgError::Server(error)) => {
                    let what = format!("the other server rejected {name}: {}", error.message);
                    return Err(PgError::check(&codes::NOT_COPIED, what));
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Commits the open transaction, or rolls it back.
    pub async fn end_transaction(&mut self, commits: bool) -> Result<(), PgError> {
        self.run(if commits { "COMMIT" } else { "ROLLBACK" }).await
    }
}
