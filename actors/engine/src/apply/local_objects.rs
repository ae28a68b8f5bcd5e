//! Lists the names through which a replayed statement could reach a *local object*.
//!
//! A replica without the whole schema can share its database with other roles, whose objects are local. A statement that
//! used such an object would run its owner's code with the applier's rights, or would alter or drop that role's data.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{
    ddl::{Kind, Token, Tokens, identifier, upper_tokens},
    effects::Effects,
};

/// The operators that PostgreSQL looks up by name for one of [`IMPLYING_WORDS`].
const IMPLIED_OPERATORS: &str = "= <> <= >= !~~*";
const IMPLYING_WORDS: [&str; 10] = [
    "BETWEEN", "CASE", "DISTINCT", "ILIKE", "IN", "LIKE", "NATURAL", "NULLIF", "SIMILAR", "USING",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Namespace {
    /// Relations and types, of which a name selects the first on the search path.
    Types,
    /// Routines, of which a name can select any overload on the search path.
    Routines,
    Schemas,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Reference {
    namespace: Namespace,
    /// `None` for a name that is looked up on the search path.
    qualifier: Option<String>,
    name: String,
}

/// Everything that a statement may look up by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Lookups {
    references: BTreeSet<Reference>,
    path: Vec<String>,
    /// Contains the name of each operator that the statement may use.
    operators: String,
}

/// An identifier in a statement.
struct Mention {
    qualifier: Option<String>,
    name: String,
    /// The following token, in upper case.
    next: String,
}

impl Lookups {
    #[must_use]
    pub fn of(tag: &str, sql: &str, search_path: &str, effects: Option<&Effects>) -> Self {
        let mentioned = mentions(sql);
        let mut lookups = Self {
            references: BTreeSet::new(),
            path: Vec::from_iter(mentions(search_path).into_iter().map(|it| it.name)),
            operators: operators(sql),
        };
        let recorded = effects.map(recorded_names).unwrap_or_default();
        let unqualified = mentioned.iter().filter(|it| it.qualifier.is_none());
        let unqualified = BTreeSet::from_iter(unqualified.map(|it| &it.name));
        for (namespace, schema, name) in &recorded {
            lookups.add(*namespace, Some(schema), name);
            if lookups.path.contains(schema) && unqualified.contains(name) {
                lookups.add(*namespace, None, name);
            }
        }
        // The source records no objects for these statements.
        let has_no_objects = matches!(tag, "COMMENT" | "REVOKE" | "SECURITY LABEL");
        for Mention {
            qualifier,
            name,
            next,
        } in &mentioned
        {
            if matches!(tag, "ALTER SCHEMA" | "DROP SCHEMA") {
                lookups.add(Namespace::Schemas, None, name);
            }
            let is_target = has_no_objects && matches!(next.as_str(), "IS" | "FROM" | ",");
            if next == "(" || is_target {
                lookups.add(Namespace::Routines, qualifier.as_ref(), name);
            }
            if qualifier.is_some() || is_target {
                lookups.add(Namespace::Types, qualifier.as_ref(), name);
            }
        }
        lookups
    }

    fn add(&mut self, namespace: Namespace, schema: Option<&String>, name: &str) {
        self.references.insert(Reference {
            namespace,
            qualifier: schema.cloned(),
            name: name.to_owned(),
        });
    }
}

/// Returns the schema and name of each object that the statement has touched, dropped or used on the source.
fn recorded_names(effects: &Effects) -> Vec<(Namespace, String, String)> {
    let mut names = Vec::new();
    for object in effects.objects.iter().filter(|it| it.kind != "extension") {
        let namespace = match object.kind.as_str() {
            "routine" => Namespace::Routines,
            _ => Namespace::Types,
        };
        names.push((namespace, object.schema.clone(), object.name.clone()));
    }
    for parts in &effects.dropped {
        if let [schema, name, ..] = parts.as_slice() {
            let namespaces = [Namespace::Types, Namespace::Routines];
            names.extend(namespaces.map(|it| (it, schema.clone(), name.clone())));
        }
    }
    let uses = effects.uses.as_ref().and_then(|it| it.as_array());
    for address in uses.into_iter().flatten() {
        let namespace = match address.get("type").and_then(|it| it.as_str()) {
            Some("function" | "procedure" | "aggregate") => Namespace::Routines,
            _ => Namespace::Types,
        };
        let part = |at: usize| address.get("object_names")?.get(at)?.as_str();
        match (part(0), part(1)) {
            (Some(schema), Some(name)) => {
                names.push((namespace, schema.to_owned(), name.to_owned()));
            }
            // The address of a type is its name in SQL.
            (Some(text), None) => {
                let parts = mentions(text).into_iter();
                names.extend(parts.filter_map(|it| Some((namespace, it.qualifier?, it.name))));
            }
            (None, _) => {}
        }
    }
    names
}

fn mentions(sql: &str) -> Vec<Mention> {
    let tokens = Vec::from_iter(Tokens(sql).filter(|it| it.kind != Kind::Space));
    let name = |token: &Token<'_>| {
        (token.kind == Kind::Word || token.text.starts_with('"')).then(|| identifier(token.text))
    };
    let mention = |(at, token): (usize, _)| {
        let before = at.checked_sub(2).and_then(|start| tokens.get(start..at));
        Some(Mention {
            name: name(token)?,
            qualifier: match before {
                Some([schema, dot]) if dot.text == "." => name(schema),
                _ => None,
            },
            next: tokens
                .get(at + 1)
                .map(|it| it.text.to_ascii_uppercase())
                .unwrap_or_default(),
        })
    };
    tokens.iter().enumerate().filter_map(mention).collect()
}

/// Returns the statement's operator characters, with a space for every other token, and the operators that its keywords imply.
fn operators(sql: &str) -> String {
    let mut text = String::new();
    for token in Tokens(sql) {
        if token.kind == Kind::Other && "+-*/<>=~!@#%^&|`?".contains(token.text) {
            text.push_str(token.text);
        } else if !text.ends_with(' ') {
            text.push(' ');
        }
    }
    let implies = |word: &String| IMPLYING_WORDS.contains(&word.as_str());
    if text.contains("!=") || upper_tokens(sql).iter().any(implies) {
        text.push_str(IMPLIED_OPERATORS);
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn references(tag: &str, sql: &str, effects: serde_json::Value) -> Vec<String> {
        let effects = serde_json::from_value(effects).unwrap();
        let lookups = Lookups::of(tag, sql, "\"App\", public", Some(&effects));
        let text = |it: &Reference| {
            let schema = it.qualifier.as_deref().unwrap_or("*");
            format!("{:?} {schema}.{}", it.namespace, it.name)
        };
        lookups.references.iter().map(text).collect()
    }

    #[test]
    fn only_unqualified_names_of_recorded_objects_are_looked_up_on_the_path() {
        let effects = json!({
            "objects": [{"kind": "relation", "schema": "sales", "name": "status"}],
            "uses": [{"type": "type", "object_names": ["\"App\".email[]"]}],
        });
        let sql = "ALTER TABLE sales.status ADD status Email[]";
        assert_eq!(
            references("ALTER TABLE", sql, effects),
            ["Types *.email", "Types App.email", "Types sales.status"]
        );
    }

    #[test]
    fn every_call_can_select_an_overload_unless_it_is_in_a_string() {
        let sql = "ALTER TABLE t ALTER v TYPE text USING lower (v) || s.\"F\"('upper(v)')";
        assert_eq!(
            references("ALTER TABLE", sql, json!({})),
            ["Types s.F", "Routines *.lower", "Routines s.F"]
        );
    }

    #[test]
    fn a_dropped_column_counts_as_its_table() {
        let effects = json!({"dropped": [["etl", "log", "v"], ["etl"]]});
        assert_eq!(
            references("ALTER TABLE", "ALTER TABLE etl.log DROP v", effects),
            ["Types etl.log", "Routines etl.log"]
        );
    }

    #[test]
    fn the_target_of_a_revoke_is_found_in_its_text() {
        let found = references("REVOKE", "REVOKE ALL ON log FROM guest", json!({}));
        assert_eq!(found, ["Types *.log", "Routines *.log"]);
    }

    #[test]
    fn keywords_imply_operators() {
        assert_eq!(operators("a <-> '=' /* + */ "), " <-> ");
        assert!(operators("CHECK (v NOT ILIKE 'a')").contains("!~~*"));
        assert!(operators("CHECK (v != 'a')").contains("<>"));
    }
}
