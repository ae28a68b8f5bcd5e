//! Decides whether a replayed statement has bound a name to another object than on the source.
//!
//! Another transaction can create a closer overload, or an object earlier on the search path, after a statement has run and
//! before it commits. A replica then has that object when it replays the statement. A rename that commits while the statement is
//! running can have the same effect.

use super::{
    effects::Effects,
    renames::{Mentions, Rename},
};
use crate::lsn::PgTime;

/// An object that a replayed statement's definitions use on the replica, and that the source has not recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    pub schema: String,
    pub name: String,
    /// For example, `function public.f(integer)`.
    pub description: String,
    /// Whether another object of its kind has the same name.
    pub is_ambiguous: bool,
}

/// Returns whether other DDL may have committed during a statement's transaction.
///
/// No other transaction's DDL has committed after `ddl_committed_at`, which is `None` if that time is unknown.
#[must_use]
pub fn is_overtaken(effects: &Effects, ddl_committed_at: Option<PgTime>) -> bool {
    let overlaps = |began| ddl_committed_at.is_none_or(|it| PgTime(began) <= it);
    effects.began.is_some_and(overlaps)
}

/// Returns the objects that a statement uses on the source, if the replica can compare them with its own.
#[must_use]
pub fn uses_to_compare<'a>(tag: &str, effects: &'a Effects) -> Option<&'a serde_json::Value> {
    // An extension's script differs between versions.
    let is_comparable = effects.lists_all_uses && !tag.ends_with(" EXTENSION");
    effects.uses.as_ref().filter(|_| is_comparable)
}

/// Returns the first of `found` that a name in the statement may have selected. The others belong to definitions that PostgreSQL
/// has copied or rebuilt, such as a partition's indexes, and the source does not record those.
///
/// `undone` and `others` are the concurrent renames that have been undone, and the rest.
#[must_use]
pub fn first_wrong<'a>(
    found: &'a [Binding],
    sql: &str,
    effects: &Effects,
    undone: &[&Rename],
    others: &[&Rename],
) -> Option<&'a Binding> {
    let mentions = Mentions::of(sql);
    found.iter().find(
        |Binding {
             schema,
             name,
             is_ambiguous,
             ..
         }| {
            let is_target = effects
                .objects
                .iter()
                .any(|it| it.kind == "relation" && (&it.schema, &it.name) == (schema, name));
            let is_mentioned = match name.contains(char::is_alphanumeric) {
                true => mentions.includes(name),
                false => sql.contains(name),
            };
            // The source has recorded the new name of an object that was renamed while the statement ran.
            let is_recorded = undone
                .iter()
                .any(|it| it.frees(schema, name) && it.precedes(effects));
            let is_reused = others.iter().any(|it| it.frees(schema, name));
            is_mentioned && !is_target && !is_recorded && (*is_ambiguous || is_reused)
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn effects(json: &str) -> Effects {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn only_a_statement_that_other_ddl_may_have_overtaken_is_compared() {
        let current = effects(r#"{"began":5,"uses":[],"lists_all_uses":true}"#);
        assert!(is_overtaken(&current, Some(PgTime(5))));
        assert!(is_overtaken(&current, None));
        assert!(!is_overtaken(&current, Some(PgTime(4))));
        assert!(uses_to_compare("CREATE VIEW", &current).is_some());
        assert!(uses_to_compare("CREATE EXTENSION", &current).is_none());
        assert!(uses_to_compare("CREATE VIEW", &effects(r#"{"uses":[]}"#)).is_none());
    }

    #[test]
    fn only_an_object_that_the_statement_names_is_wrong() {
        let effects = effects(r#"{"objects":[{"kind":"relation","schema":"s","name":"t"}]}"#);
        let found = ["t", "f", "<@", "single"].map(|name| Binding {
            schema: "s".to_owned(),
            name: name.to_owned(),
            description: String::new(),
            is_ambiguous: name != "single",
        });
        let wrong = |sql| first_wrong(&found, sql, &effects, &[], &[]).map(|it| it.name.as_str());
        assert_eq!(wrong("ALTER TABLE t ALTER id TYPE bigint"), None);
        assert_eq!(wrong("ALTER TABLE t ADD c single"), None);
        assert_eq!(wrong("ALTER TABLE t ADD CHECK (F(id))"), Some("f"));
        assert_eq!(wrong("ALTER TABLE t ADD CHECK (a <@ b)"), Some("<@"));
    }
}
