//! Adapts DDL to a replica that has only the captured tables and the objects that they need.

use std::collections::BTreeSet;

use super::{
    ddl::{Context, Kind, Tokens, upper_tokens, words},
    effects::Effects,
    fallback::FallbackContext,
    grants::{changes_only_privileges, without_grants},
    owner_clauses::replace_owners,
    stand_ins::{Setup, with_stand_ins},
};
use crate::tables::coverage::quote_ident;

/// A DDL statement, rewritten for a replica that has only the captured tables.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Adapted {
    pub sql: String,
    pub context: Context,
    /// Set if a stand-in runs the statement.
    pub setup: Option<Setup>,
}

impl Adapted {
    /// Adapts `sql` to the replica. The `schemas` are created first if the replica lacks them.
    #[must_use]
    pub fn of(
        sql: &str,
        context: Context,
        effects: Option<&Effects>,
        circumstances: &FallbackContext<'_>,
        schemas: &[&str],
    ) -> Self {
        let FallbackContext {
            tag,
            is_by_superuser,
            has_stand_in,
            ..
        } = *circumstances;
        let is_kept = match changes_only_privileges(tag) {
            true => tag == "REVOKE" && is_by_superuser,
            false => !sets_public_owner(sql),
        };
        let mut sql = without_grants(if is_kept { sql } else { "" }, is_by_superuser);
        if tag == "ALTER TABLE" {
            sql = adapt_alter_table(&sql);
        }
        // A `REVOKE` evaluates no code, and would only warn if its role did not own the object.
        let needs_stand_in = has_stand_in && is_kept && tag != "REVOKE";
        let author = context.role.clone().unwrap_or_default();
        // A statement without an author comes from one of pgcapture's event triggers.
        if needs_stand_in && !author.is_empty() {
            return Self {
                setup: Some(Setup::of(&author, &sql, effects, schemas)),
                sql: with_stand_ins(&sql, &author),
                context: context.for_stand_in(),
            };
        }
        let sql = replace_owners(&sql, &author, |_| "CURRENT_USER".to_owned());
        Self {
            sql: create_schemas_sql(schemas) + &sql,
            context: context.without_role(),
            setup: None,
        }
    }
}

/// Returns whether a replica can skip a statement that failed on a missing object. It can if the
/// statement affects only triggers, rules or policies, or refers to no object but the one it alters.
/// It can also leave a sequence without the table that would own it.
#[must_use]
pub fn is_dispensable(tag: &str, sql: &str) -> bool {
    let tokens = upper_tokens(sql);
    let tokens = Vec::from_iter(tokens.iter().map(String::as_str));
    let is_simple = |action: &[&str]| {
        matches!(
            action,
            [.., "ENABLE" | "DISABLE", "TRIGGER" | "RULE", _]
                | [.., "ENABLE", "ALWAYS" | "REPLICA", "TRIGGER" | "RULE", _]
                | [.., "RENAME" | "OWNER", "TO", _]
                | [.., "VALIDATE", "CONSTRAINT", _]
                | [.., "RENAME", "CONSTRAINT", _, "TO", _]
        ) || action.windows(2).any(|it| it == ["ALTER", "CONSTRAINT"])
    };
    match tag.split_once(' ') {
        Some(("CREATE" | "ALTER", "TRIGGER" | "RULE" | "POLICY")) => true,
        Some(("ALTER", "SEQUENCE")) if only_sets_owning_column(&tokens) => true,
        Some(("ALTER", _)) => tokens.split(|it| *it == ",").all(is_simple),
        _ => false,
    }
}

/// Returns whether `OWNED BY` is the only action of an `ALTER SEQUENCE`.
fn only_sets_owning_column(tokens: &[&str]) -> bool {
    let is_name = |name: &[&str]| name.split(|it| *it == ".").all(|part| part.len() == 1);
    let ([_, _, "IF", "EXISTS", rest @ ..] | [_, _, rest @ ..]) = tokens else {
        return false;
    };
    let at = rest.windows(2).position(|it| it == ["OWNED", "BY"]);
    matches!(at.map(|at| rest.split_at(at)), Some((sequence, [_, _, column @ ..])) if is_name(sequence) && is_name(column))
}

/// Returns whether a statement is `ALTER SCHEMA … OWNER TO`. The replica's administrator may own the schema.
#[must_use]
pub fn sets_schema_owner(tag: &str, sql: &str) -> bool {
    tag == "ALTER SCHEMA" && upper_tokens(sql).windows(2).any(|it| it == ["OWNER", "TO"])
}

/// Returns whether a statement may store the session's search path in a routine.
#[must_use]
pub fn stores_search_path(sql: &str) -> bool {
    upper_tokens(sql)
        .windows(2)
        .any(|it| it == ["FROM", "CURRENT"])
}

/// Returns whether a statement is `ALTER SCHEMA public OWNER TO`. The new owner could drop the replica's own tables.
fn sets_public_owner(sql: &str) -> bool {
    let tokens = upper_tokens(sql);
    let tokens = Vec::from_iter(tokens.iter().map(String::as_str));
    let is_public =
        |name: &str| name == "PUBLIC" || name == "\"PUBLIC\"" && sql.contains("\"public\"");
    matches!(tokens.as_slice(), ["ALTER", "SCHEMA", name, "OWNER", ..] if is_public(name))
}

/// Returns whether a replica may skip a statement when none of the statement's objects exist on the replica.
#[must_use]
pub fn may_omit(tag: &str, effects: &Effects) -> bool {
    let may_be_captured = matches!(tag, "CREATE TABLE" | "CREATE SCHEMA") && !effects.is_unselected;
    !effects.objects.is_empty() && !may_be_captured
}

/// Rewrites an `ALTER TABLE` to accept a missing constraint, such as a foreign key to a table that is not
/// captured. Also keeps row security from applying to the table's owner, who writes the changes.
fn adapt_alter_table(sql: &str) -> String {
    let names = upper_tokens(sql);
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let (mut adapted, mut index) = (String::with_capacity(sql.len()), 0);
    for token in Tokens(sql) {
        if token.kind != Kind::Space {
            adapted.push_str(match names.split_at(index) {
                ([.., "NO"], _) | (_, ["IF", "EXISTS", ..]) => "",
                (_, ["FORCE", "ROW", "LEVEL", ..]) => " NO ",
                ([.., "DROP", "CONSTRAINT"], _) => " IF EXISTS ",
                _ => "",
            });
            index += 1;
        }
        adapted.push_str(token.text);
    }
    adapted
}

/// Returns the schemas into which `sql` puts objects. The initial copy has omitted the schemas without a captured table.
#[must_use]
pub fn target_schemas<'a>(tag: &str, sql: &str, effects: &'a Effects) -> Vec<&'a str> {
    let moves = || {
        words(sql, usize::MAX)
            .windows(2)
            .any(|it| it == ["SET", "SCHEMA"])
    };
    if tag == "CREATE SCHEMA" || !tag.starts_with("CREATE ") && !moves() {
        return Vec::new();
    }
    let made = effects.made.iter().map(|it| &it.name.schema);
    let schemas = effects.objects.iter().map(|it| &it.schema).chain(made);
    let schemas = BTreeSet::from_iter(schemas.filter(|it| *it != "public"));
    schemas.into_iter().map(String::as_str).collect()
}

fn create_schemas_sql(schemas: &[&str]) -> String {
    let create = |name: &&str| format!("CREATE SCHEMA IF NOT EXISTS {};\n", quote_ident(name));
    schemas.iter().map(create).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_with_any_other_action_is_not_dispensable() {
        let alter = |actions| is_dispensable("ALTER TABLE", &format!("alter table t {actions}"));
        assert!(alter("disable trigger \"a, b\", ENABLE ALWAYS RULE r"));
        assert!(!alter("DISABLE TRIGGER a, ADD v missing_type"));
        assert!(!alter("ADD trigger missing_type"));
        assert!(!is_dispensable("CREATE INDEX", ""));
        let alter = |rest| is_dispensable("ALTER SEQUENCE", &format!("alter sequence {rest}"));
        assert!(alter("if exists a.s owned by a.\"t\".id") && alter("s owner to a"));
        assert!(!alter("s cycle owned by t.id") && !alter("s owned by t.id restart"));
    }

    #[test]
    fn the_replicas_superuser_runs_no_text_of_an_ordinary_role() {
        let adapt = |tag, sql, is_by_superuser| {
            let circumstances = FallbackContext {
                tag,
                is_by_superuser,
                has_stand_in: true,
                ..FallbackContext::default()
            };
            let context = Context {
                role: Some("app".to_owned()),
                ..Context::default()
            };
            let adapted = Adapted::of(sql, context, None, &circumstances, &[]);
            (adapted.sql, adapted.context.role)
        };
        let omitted = (String::new(), None);
        let revoke = "REVOKE ALL ON t FROM a";
        assert_eq!(adapt("REVOKE", revoke, true), (revoke.to_owned(), None));
        assert_eq!(adapt("REVOKE", revoke, false), omitted);
        assert_eq!(
            adapt(
                "GRANT",
                r"GRANT ALL ON ROUTINE f(t('\'; SELECT')) TO a",
                false
            ),
            omitted
        );
        assert_eq!(
            adapt("ALTER SCHEMA", "alter schema \"public\" owner to a", true),
            omitted
        );
        let (sql, role) = adapt("ALTER SCHEMA", "ALTER SCHEMA \"Public\" OWNER TO a", false);
        assert!(sql.contains("\"pgcapture_as_a\""), "{sql}");
        assert_eq!(role.as_deref(), Some("pgcapture_as_app"));
    }

    #[test]
    fn only_strict_actions_are_rewritten() {
        let adapted =
            adapt_alter_table("ALTER TABLE t drop constraint\"k\", force row level security");
        assert_eq!(
            adapted,
            "ALTER TABLE t drop constraint IF EXISTS \"k\",  NO force row level security"
        );
        assert_eq!(adapt_alter_table(&adapted), adapted);
        let other = "ALTER TABLE t ADD force text DEFAULT 'DROP CONSTRAINT k'";
        assert_eq!(adapt_alter_table(other), other);
    }
}
