//! Adapts DDL to a replica that has only the captured tables and the objects that they need.

use std::collections::BTreeSet;

use super::{
    ddl::{Kind, Tokens, upper_tokens, words},
    effects::Effects,
};
use crate::tables::coverage::quote_ident;

/// Returns whether a replica can omit a statement that has failed for a missing object. That is so if the
/// statement only affects triggers, rules or policies, or if only its own target can be the missing object.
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
        Some(("ALTER", _)) => tokens.split(|it| *it == ",").all(is_simple),
        _ => false,
    }
}

/// Returns whether a statement is `ALTER SCHEMA … OWNER TO`. The replay role does not own `public`.
#[must_use]
pub fn sets_schema_owner(tag: &str, sql: &str) -> bool {
    tag == "ALTER SCHEMA" && upper_tokens(sql).windows(2).any(|it| it == ["OWNER", "TO"])
}

/// Returns whether a replica can do without a statement if it has none of the statement's objects.
#[must_use]
pub fn may_omit(tag: &str, effects: &Effects) -> bool {
    let may_be_captured = matches!(tag, "CREATE TABLE" | "CREATE SCHEMA") && !effects.is_unselected;
    !effects.objects.is_empty() && !may_be_captured
}

/// Rewrites an `ALTER TABLE` to accept a missing constraint, such as a foreign key to a table that is not
/// captured. Also keeps row security from applying to the table's owner, who writes the changes.
#[must_use]
pub fn adapt_alter_table(sql: &str) -> String {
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

/// Returns the statements that create the schemas into which `sql` puts objects. The initial copy has
/// omitted the schemas without a captured table.
#[must_use]
pub fn create_schemas_sql(tag: &str, sql: &str, effects: &Effects) -> String {
    let moves = || {
        words(sql, usize::MAX)
            .windows(2)
            .any(|it| it == ["SET", "SCHEMA"])
    };
    if tag == "CREATE SCHEMA" || !tag.starts_with("CREATE ") && !moves() {
        return String::new();
    }
    let made = effects.made.iter().map(|it| &it.name.schema);
    let schemas = effects.objects.iter().map(|it| &it.schema).chain(made);
    let schemas = BTreeSet::from_iter(schemas.filter(|it| *it != "public"));
    let create = |name: &String| format!("CREATE SCHEMA IF NOT EXISTS {};\n", quote_ident(name));
    schemas.into_iter().map(create).collect()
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
