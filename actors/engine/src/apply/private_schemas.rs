//! Lists the schemas that a replayed statement changes, so that the applier can keep it out of the replica's own.

use std::collections::BTreeSet;

use super::{
    effects::Effects,
    mentions::{Mention, mentions},
};

/// The keywords before the name of an object that the source does not record.
const UNRECORDED_KINDS: [&str; 9] = [
    "CLASS",
    "COLLATION",
    "CONFIGURATION",
    "CONVERSION",
    "DICTIONARY",
    "FAMILY",
    "PARSER",
    "STATISTICS",
    "TEMPLATE",
];

/// Returns the schemas other than `public` that a statement changes, or whose objects it changes. `drops` is the
/// statement's [`Effects::drops`].
#[must_use]
pub fn changed_schemas(
    tag: &str,
    sql: &str,
    effects: Option<&Effects>,
    drops: Option<&str>,
) -> Vec<String> {
    let mut schemas = BTreeSet::from_iter(
        mentions(sql)
            .into_iter()
            .filter_map(|it| named_schema(tag, it)),
    );
    if let Some(effects) = effects {
        let objects = effects.objects.iter().filter(|it| it.kind != "extension");
        schemas.extend(objects.map(|it| it.schema.clone()));
        schemas.extend(effects.made.iter().map(|it| it.name.schema.clone()));
    }
    let drops = mentions(drops.unwrap_or_default());
    let is_schema =
        |it: &Mention| it.next == "." || tag == "DROP SCHEMA" && it.before == ["IF", "EXISTS"];
    schemas.extend(drops.into_iter().filter(is_schema).map(|it| it.name));
    schemas.remove("public");
    Vec::from_iter(schemas)
}

/// In other positions, a qualifier can be a table or its alias.
fn named_schema(tag: &str, mention: Mention) -> Option<String> {
    let [_, keyword] = &mention.before;
    if keyword == "SCHEMA" && mention.name != "if" {
        return Some(mention.name);
    }
    let is_target = matches!(tag, "COMMENT" | "REVOKE" | "SECURITY LABEL")
        || UNRECORDED_KINDS.contains(&keyword.as_str());
    mention.qualifier.filter(|_| is_target)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn schemas_are_found_in_the_text_and_in_the_recorded_effects() {
        let table = json!({"objects": [{"kind": "relation", "schema": "a", "name": "t"}]});
        let drops = |sql: &str| json!({ "drops": sql });
        for (tag, rest, effects, expected) in [
            (
                "ALTER TABLE",
                "t ADD CHECK (t.n > 0)",
                table.clone(),
                &["a"][..],
            ),
            ("ALTER TABLE", "t SET SCHEMA \"B\"", table, &["B", "a"]),
            ("ALTER SCHEMA", "a OWNER TO b", json!({}), &["a"]),
            ("CREATE SCHEMA", "IF NOT EXISTS a", json!({}), &[]),
            ("ALTER COLLATION", "a.c RENAME TO d", json!({}), &["a"]),
            ("REVOKE", "ALL ON a.t, public.t FROM b", json!({}), &["a"]),
            (
                "DROP RULE",
                "r ON t",
                drops("DROP rule IF EXISTS r on a.t CASCADE"),
                &["a"],
            ),
            (
                "DROP SCHEMA",
                "IF EXISTS a",
                drops("DROP schema IF EXISTS a CASCADE"),
                &["a"],
            ),
        ] {
            let effects: Effects = serde_json::from_value(effects).unwrap();
            let (sql, drops) = (format!("{tag} {rest}"), effects.drops.as_deref());
            assert_eq!(
                changed_schemas(tag, &sql, Some(&effects), drops),
                expected,
                "{sql}"
            );
        }
    }
}
