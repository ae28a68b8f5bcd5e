//! Lists the names through which a replayed statement could reach a *local object*.
//!
//! A replica without the whole schema can share its database with other roles, whose objects are local. A statement that
//! used such an object would run its owner's code with the applier's rights, or would alter or drop that role's data.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{
    command_tag::tagged_statements,
    ddl::{Kind, Tokens, split, upper_tokens},
    effects::Effects,
    fallback::updated_extension,
    mentions::{Mention, mentions},
};

/// Maximum number of overloads that are hidden from one statement. Each takes an entry in the server's shared lock table.
const HIDDEN_MAX: usize = 1000;

/// The operators that PostgreSQL looks up by name for one of [`IMPLYING_WORDS`].
const IMPLIED_OPERATORS: &str = "= <> <= >= !~~*";
const IMPLYING_WORDS: [&str; 10] = [
    "BETWEEN", "CASE", "DISTINCT", "ILIKE", "IN", "LIKE", "NATURAL", "NULLIF", "SIMILAR", "USING",
];

/// Kinds of objects that the source does not record when a statement alters or drops them.
const OTHER_KINDS: [&str; 7] = [
    "COLLATION",
    "CONVERSION",
    "EXTENSION",
    "SERVER",
    "STATISTICS",
    "TEXT SEARCH CONFIGURATION",
    "TEXT SEARCH DICTIONARY",
];

/// A local object that a statement could reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalObject {
    /// For example, `table etl.log of role etl`.
    pub description: String,
    /// Set for an overload of a function or operator, which need not keep the statement from running.
    pub hiding: Option<Hiding>,
}

/// The statements that put an overload out of a replayed statement's reach, and back. Both run in the statement's
/// transaction, so no other session sees the overload in its hidden state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hiding {
    pub hide: String,
    pub restore: String,
}

/// Returns the statements that hide the overloads in `found`. Those beyond `HIDDEN_MAX` stay reachable.
#[must_use]
pub fn to_hide(found: &[LocalObject]) -> Vec<Hiding> {
    let overloads = found.iter().filter_map(|it| it.hiding.clone());
    overloads.take(HIDDEN_MAX).collect()
}

/// Returns the first of `found` that a statement can reach in spite of `hidden`.
#[must_use]
pub fn first_reachable<'a>(found: &'a [LocalObject], hidden: &[Hiding]) -> Option<&'a LocalObject> {
    let is_hidden = |it: &LocalObject| it.hiding.as_ref().is_some_and(|it| hidden.contains(it));
    found.iter().find(|it| !is_hidden(it))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Namespace {
    /// Relations and types, of which a name selects the first on the search path.
    Types,
    /// Like `Types`, for a word that might be something other than a type's name. It covers no relations or composite types.
    Scalars,
    /// The tables that are declared `OF` the named type.
    TypedTables,
    /// The routines that the statement changes or needs.
    Routines,
    /// The routines that a call could select instead of the source's. They are [hidden](LocalObject::hiding).
    Overloads,
    Schemas,
    /// All relations in the named schema.
    SchemaRelations,
    /// All routines in the named schema.
    SchemaRoutines,
    /// The kinds of objects in [`OTHER_KINDS`].
    Others,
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
            if *namespace == Namespace::Routines {
                lookups.add(Namespace::Overloads, None, name);
            } else if lookups.path.contains(schema) && unqualified.contains(name) {
                lookups.add(*namespace, None, name);
            }
            if tag == "ALTER TYPE" {
                lookups.add(Namespace::TypedTables, Some(schema), name);
            }
        }
        // Updating an extension removes nothing that its owner needs, and the replicated tables may use it too.
        let target = unrecorded_target(tag).filter(|_| updated_extension(tag, sql).is_none());
        let targets = target_namespaces(tag, sql);
        for mention in &mentioned {
            for namespace in target.into_iter().chain(mention.namespaces(targets)) {
                lookups.add(namespace, mention.qualifier.as_ref(), &mention.name);
            }
        }
        lookups
    }

    /// For a query string that the Go program's extension has recorded. Its objects are unknown, so any word may name a type.
    #[must_use]
    pub fn of_message(sql: &str, search_path: &str) -> Self {
        let mut lookups = Self::of("", sql, search_path, None);
        for (tag, statement) in tagged_statements(sql) {
            let of_statement = Self::of(&tag, statement, search_path, None);
            lookups.references.extend(of_statement.references);
        }
        lookups.add_all_words(Namespace::Scalars, sql);
        lookups
    }

    /// Like [`Self::of_message`], for a query string that runs as a superuser, and so could alter any relation.
    #[must_use]
    pub fn of_elevated_message(sql: &str, search_path: &str) -> Self {
        let mut lookups = Self::of_message(sql, search_path);
        lookups.add_all_words(Namespace::Types, sql);
        lookups.add_all_words(Namespace::TypedTables, sql);
        lookups
    }

    #[must_use]
    pub fn of_schema(name: &str) -> Self {
        let mut lookups = Self::default();
        lookups.add(Namespace::Schemas, None, name);
        lookups
    }

    fn add_all_words(&mut self, namespace: Namespace, sql: &str) {
        for it in mentions(sql) {
            self.add(namespace, it.qualifier.as_ref(), &it.name);
        }
    }

    /// For the objects that [`Effects::drops`] names. It omits the schema `public`, which the replica has not copied.
    #[must_use]
    pub fn of_drops(drops: &str) -> Self {
        let mut lookups = Self::default();
        for statement in split(drops) {
            let names = mentions(statement);
            if let [_, kind, .., schema, _cascade] = names.as_slice()
                && kind.name == "schema"
                && schema.name != "public"
            {
                lookups.add(Namespace::Schemas, None, &schema.name);
            }
            for it in names.iter().filter(|it| it.qualifier.is_some()) {
                for namespace in [Namespace::Types, Namespace::Routines, Namespace::Others] {
                    lookups.add(namespace, it.qualifier.as_ref(), &it.name);
                }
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

impl Mention {
    /// Returns where PostgreSQL may look this name up, judging by the tokens around it. `targets` is the result of
    /// [`target_namespaces`].
    fn namespaces(&self, targets: &[Namespace]) -> Vec<Namespace> {
        let (before, next) = (
            self.before.each_ref().map(String::as_str),
            self.next.as_str(),
        );
        let conditions = [
            (
                Namespace::Types,
                self.qualifier.is_some() || before == [":", ":"],
            ),
            (
                Namespace::Scalars,
                matches!(before, [_, "AS"]) || next.starts_with(['(', '\'']),
            ),
            // `(value).name` is another way to write `name(value)`.
            (Namespace::Overloads, next == "(" || before == [")", "."]),
        ];
        let is_target = matches!(next, "(" | "," | "FROM" | "IS");
        conditions
            .into_iter()
            .chain(targets.iter().map(|it| (*it, is_target)))
            .filter_map(|(namespace, applies)| applies.then_some(namespace))
            .collect()
    }
}

/// Returns the kinds of objects that the names after `ON` can be. The source records no objects for these statements.
fn target_namespaces(tag: &str, sql: &str) -> &'static [Namespace] {
    if !matches!(tag, "COMMENT" | "REVOKE" | "SECURITY LABEL") {
        return &[];
    }
    let tokens = upper_tokens(sql);
    let clause = tokens
        .iter()
        .map(String::as_str)
        .skip_while(|it| *it != "ON");
    match Vec::from_iter(clause).as_slice() {
        [_, "ALL", "TABLES" | "SEQUENCES", ..] => &[Namespace::SchemaRelations],
        [_, "ALL", ..] => &[Namespace::SchemaRoutines],
        // A table can have the name `schema`.
        [_, "SCHEMA", next, ..] if !matches!(*next, "." | "," | "FROM") => &[Namespace::Schemas],
        _ => &[Namespace::Types, Namespace::Routines],
    }
}

/// Returns the kind of object that any name in a statement could be, if the source does not record the statement's target.
fn unrecorded_target(tag: &str) -> Option<Namespace> {
    match tag.split_once(' ')? {
        ("ALTER" | "DROP", "SCHEMA") => Some(Namespace::Schemas),
        ("ALTER" | "DROP", kind) if OTHER_KINDS.contains(&kind) => Some(Namespace::Others),
        _ => None,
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
    fn calls_and_casts_are_found_unless_they_are_in_a_string() {
        let sql = "ALTER TABLE t ALTER v TYPE text USING s.\"F\" ((v).lower::email, 'upper(v)', CAST(v AS code))";
        let found = references("ALTER TABLE", sql, json!({}));
        for expected in [
            "Overloads s.F",
            "Overloads *.lower",
            "Types *.email",
            "Scalars *.code",
        ] {
            assert!(found.contains(&expected.to_owned()), "{found:?}");
        }
        assert!(!found.concat().contains("upper"), "{found:?}");
    }

    #[test]
    fn a_name_is_found_in_every_spelling() {
        let sql = r#"U&"\006Cower"(v), u&"!0073" UESCAPE '!'."a""b", "column" "f"(1), \ u"#;
        let found = references("ALTER TABLE", sql, json!({}));
        for expected in ["Overloads *.lower", "Types s.a\"b", "Overloads *.f"] {
            assert!(found.contains(&expected.to_owned()), "{found:?}");
        }
    }

    #[test]
    fn a_dropped_column_counts_as_its_table() {
        let effects = json!({"dropped": [["etl", "log", "v"], ["etl"]]});
        let found = references("ALTER TABLE", "", effects);
        assert_eq!(
            found,
            ["Types etl.log", "Routines etl.log", "Overloads *.log"]
        );
    }

    #[test]
    fn a_target_that_the_source_does_not_record_is_found_in_the_text() {
        let found = references("REVOKE", "REVOKE ALL ON log FROM guest", json!({}));
        assert_eq!(found, ["Types *.log", "Routines *.log"]);
        for (target, expected) in [
            (
                "ALL TABLES IN SCHEMA a, b",
                &["SchemaRelations *.a", "SchemaRelations *.b"][..],
            ),
            ("ALL ROUTINES IN SCHEMA a", &["SchemaRoutines *.a"]),
            ("SCHEMA a", &["Schemas *.a"]),
            ("schema", &["Types *.schema", "Routines *.schema"]),
        ] {
            let sql = format!("REVOKE ALL ON {target} FROM guest");
            assert_eq!(references("REVOKE", &sql, json!({})), expected);
        }
        let found = references("DROP EXTENSION", "DROP EXTENSION citext", json!({}));
        assert!(found.contains(&"Others *.citext".to_owned()), "{found:?}");
        let found = references(
            "ALTER EXTENSION",
            "ALTER EXTENSION citext UPDATE",
            json!({}),
        );
        assert_eq!(found, [""; 0]);
    }

    fn overload(name: &str) -> LocalObject {
        LocalObject {
            description: name.to_owned(),
            hiding: Some(Hiding {
                hide: name.to_owned(),
                restore: String::new(),
            }),
        }
    }

    #[test]
    fn an_overload_beyond_the_limit_is_reachable() {
        let found = Vec::from_iter((0..=HIDDEN_MAX).map(|it| overload(&it.to_string())));
        let hidden = to_hide(&found);
        assert_eq!(first_reachable(&found[..HIDDEN_MAX], &hidden), None);
        assert_eq!(first_reachable(&found, &hidden), found.last());
    }

    #[test]
    fn an_overload_that_appears_during_the_statement_is_reachable() {
        let (early, late) = (overload("early"), overload("late"));
        let hidden = Vec::from_iter(early.hiding.clone());
        let found = [early, late];
        assert_eq!(first_reachable(&found[..1], &hidden), None);
        assert_eq!(first_reachable(&found, &hidden), found.last());
    }

    #[test]
    fn keywords_imply_operators() {
        assert_eq!(operators("a <-> '=' /* + */ "), " <-> ");
        assert!(operators("CHECK (v NOT ILIKE 'a')").contains("!~~*"));
        assert!(operators("CHECK (v != 'a')").contains("<>"));
    }
}
