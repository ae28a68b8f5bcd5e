//! Compares the schemas of two databases, which may run different major versions.
//!
//! A [`Schema`] is a set of facts read from the catalog. PostgreSQL may print the same expression
//! differently on another major version, or after a dump and restore. A fact that contains an
//! expression therefore carries probe SQL. The caller uses it to have one server parse and print
//! both expressions before reporting the [`Difference`].

pub mod foreign_keys;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{dump::TableName, excerpt::short_list, tables::coverage::sql_name};

/// Maximum number of differences that [`summary`] lists. The rest are only counted.
const NAMED_MAX: usize = 20;

/// Maximum number of foreign keys that one difference in their order lists.
const KEYS_NAMED_MAX: usize = 100;

/// Aspects whose values appear in messages. Other definitions can be long or contain secrets.
const PRINTABLE_ASPECTS: [&str; 11] = [
    "operators and functions",
    "owner",
    "grants",
    "MAINTAIN grants",
    "tablespace",
    "replica identity",
    "row security",
    "firing mode",
    REFERENCED_INDEX,
    INTERNAL_TRIGGERS,
    KEY_ORDER,
];

const REFERENCED_INDEX: &str = "referenced index";
const INTERNAL_TRIGGERS: &str = "internal triggers";
const KEY_ORDER: &str = "foreign key order";

/// Identifies a fact about a schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The kind of the object, such as `table` or `event trigger`.
    pub kind: String,
    /// The object's qualified name.
    pub identity: String,
    /// A part of the object, such as `column id` or `index orders_pkey`; empty for the object itself.
    pub part: String,
    /// A property such as `owner` or `default`; empty for the main definition.
    pub aspect: String,
}

/// The value of a fact.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The text that is compared between the two databases.
    pub definition: String,
    /// SQL that recreates the definition's expressions as a temporary object.
    pub probe: Option<String>,
    /// The major version in which the fact's representation changed. The fact is not compared
    /// across that version.
    pub boundary: Option<u32>,
}

/// The schema of one database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schema {
    major: u32,
    tablespaces: BTreeSet<String>,
    entries: BTreeMap<Key, Entry>,
    key_triggers: Vec<foreign_keys::Trigger>,
}

impl Schema {
    /// Creates an empty schema for a server with the given major version and quoted tablespace
    /// names.
    #[must_use]
    pub fn new(major: u32, tablespaces: &[String]) -> Self {
        Self {
            major,
            tablespaces: tablespaces.iter().map(|name| unquoted(name)).collect(),
            entries: BTreeMap::new(),
            key_triggers: Vec::new(),
        }
    }

    /// Adds a fact that was printed with `quote_all_identifiers`.
    pub fn add(&mut self, key: Key, entry: Entry) {
        let key = Key {
            kind: key.kind,
            identity: unquoted(&key.identity),
            part: unquoted(&key.part),
            aspect: unquoted(&key.aspect),
        };
        let entry = Entry {
            definition: unquoted(&portable(&entry.definition)),
            probe: entry.probe.as_deref().map(portable),
            boundary: entry.boundary,
        };
        self.entries.insert(key, entry);
    }

    /// Adds the trigger of a foreign key. It fires after the triggers that were added before it.
    pub fn add_key_trigger(&mut self, trigger: foreign_keys::Trigger) {
        self.key_triggers.push(trigger);
    }

    /// Returns all facts in the order of their keys.
    pub fn entries(&self) -> impl Iterator<Item = (&Key, &Entry)> {
        self.entries.iter()
    }

    /// Returns whether the object or part that `key` belongs to exists in this schema but not in
    /// `other`.
    fn alone_has_parent(&self, other: &Self, key: &Key) -> bool {
        ["", key.part.as_str()].into_iter().any(|part| {
            let parent = Key {
                part: part.to_owned(),
                aspect: String::new(),
                ..key.clone()
            };
            parent != *key
                && self.entries.contains_key(&parent)
                && !other.entries.contains_key(&parent)
        })
    }

    /// Returns whether the database `other` can be expected to have this schema's fact `key`.
    fn is_comparable(&self, other: &Self, key: &Key) -> bool {
        self.entries.get(key).is_none_or(|entry| {
            let is_crossed = |major| (self.major >= major) != (other.major >= major);
            let lacks_tablespace =
                key.aspect == "tablespace" && !other.tablespaces.contains(&entry.definition);
            !entry.boundary.is_some_and(is_crossed)
                && !lacks_tablespace
                && !self.alone_has_parent(other, key)
        })
    }
}

/// A fact that differs between the two databases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub key: Key,
    /// The value in the source. `None` if only the replica has the fact.
    pub source: Option<Entry>,
    /// The value in the replica. `None` if only the source has the fact.
    pub replica: Option<Entry>,
}

impl Difference {
    /// Returns whether the difference is only a warning. Both sides declare the same constraints,
    /// and the initial copy cannot always avoid it.
    #[must_use]
    pub fn is_minor(&self) -> bool {
        [REFERENCED_INDEX, INTERNAL_TRIGGERS].contains(&self.key.aspect.as_str())
    }

    /// Returns whether this difference only causes a warning at a switchover. Security labels may differ
    /// in a partial upgrade, because `plan` has already reported that they are not copied.
    #[must_use]
    pub fn is_accepted(&self, is_partial: bool) -> bool {
        self.is_minor() || is_partial && self.key.aspect.starts_with("security label")
    }

    /// Returns whether this difference, found after the initial copy, would stop the cutover. The order
    /// of foreign keys would not, because the cutover corrects it first.
    #[must_use]
    pub fn would_stop_cutover(&self, is_partial: bool) -> bool {
        !self.is_accepted(is_partial) && self.key.aspect != KEY_ORDER
    }

    /// Returns the probes of the source and the replica if both have one, in which case the
    /// difference may only be in formatting.
    #[must_use]
    pub fn probes(&self) -> Option<(&str, &str)> {
        let source = self.source.as_ref()?.probe.as_deref()?;
        Some((source, self.replica.as_ref()?.probe.as_deref()?))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        for name in [&key.aspect, &key.part] {
            if !name.is_empty() {
                write!(f, "{name} of ")?;
            }
        }
        write!(f, "{} {}", key.kind, key.identity)?;
        if PRINTABLE_ASPECTS.contains(&key.aspect.as_str()) {
            let [source, replica] = [&self.source, &self.replica]
                .map(|entry| entry.as_ref().map_or("the default", |it| &it.definition));
            let advice = match key.aspect.as_str() {
                KEY_ORDER => {
                    " (drop and add these keys in the source's order, on the source if the table is a partition)"
                }
                _ => "",
            };
            return write!(
                f,
                ": [{source}] in the source, [{replica}] in the replica{advice}"
            );
        }
        f.write_str(match (&self.source, &self.replica) {
            (Some(_), Some(_)) => " differs",
            (Some(_), None) => " is missing in the replica",
            (None, _) => " exists only in the replica",
        })
    }
}

/// Returns the facts whose text differs, and the tables whose foreign keys act in another order.
///
/// An object that is missing on one side is reported once, without its parts. A different
/// tablespace is not reported if the other server lacks that tablespace.
#[must_use]
pub fn differences(source: &Schema, replica: &Schema) -> Vec<Difference> {
    let keys: BTreeSet<&Key> = source
        .entries
        .keys()
        .chain(replica.entries.keys())
        .collect();
    let differing = keys.into_iter().filter_map(|key| {
        let (ours, theirs) = (source.entries.get(key), replica.entries.get(key));
        let differs = ours.map(|it| &it.definition) != theirs.map(|it| &it.definition)
            && source.is_comparable(replica, key)
            && replica.is_comparable(source, key);
        differs.then(|| Difference {
            key: key.clone(),
            source: ours.cloned(),
            replica: theirs.cloned(),
        })
    });
    let reordered = foreign_keys::reordered(&source.key_triggers, &replica.key_triggers);
    differing.chain(reordered.iter().map(key_order)).collect()
}

fn key_list(keys: &[&str]) -> String {
    unquoted(&short_list(keys, KEYS_NAMED_MAX, ", "))
}

fn key_order(reordered: &foreign_keys::Reordered<'_>) -> Difference {
    let entry = |keys: &[&str]| Entry {
        definition: key_list(keys),
        ..Entry::default()
    };
    Difference {
        key: Key {
            kind: "table".to_owned(),
            identity: unquoted(reordered.table),
            part: String::new(),
            aspect: KEY_ORDER.to_owned(),
        },
        source: Some(entry(&reordered.source)),
        replica: Some(entry(&reordered.replica)),
    }
}

/// Returns the [`Key::identity`] of a table.
#[must_use]
pub fn table_identity(table: &TableName) -> String {
    unquoted(&sql_name(table))
}

/// Formats the differences as one line.
#[must_use]
pub fn summary(differences: &[Difference]) -> String {
    short_list(differences, NAMED_MAX, "; ")
}

/// Splits SQL into quoted identifiers, string literals and the text between them. A doubled quote
/// yields two pieces.
fn pieces(mut sql: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let end = match sql.chars().next()? {
            quote @ ('"' | '\'') => sql.get(1..)?.find(quote).map(|at| at + 2),
            _ => sql.find(['"', '\'']),
        };
        let (piece, rest) = sql.split_at_checked(end.unwrap_or(sql.len()))?;
        sql = rest;
        Some(piece)
    })
}

/// Removes the quotes from lowercase identifiers, so that texts from different major versions can be compared. Each
/// version quotes its own keywords.
#[must_use]
pub fn unquoted(sql: &str) -> String {
    let is_plain = |name: &&str| {
        name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
            && name
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    let mut result = String::with_capacity(sql.len());
    let (mut pieces, mut follows_name) = (pieces(sql).peekable(), false);
    while let Some(piece) = pieces.next() {
        let is_whole = !follows_name && !pieces.peek().is_some_and(|it| it.starts_with('"'));
        let name = piece.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        follows_name = name.is_some();
        result.push_str(name.filter(is_plain).filter(|_| is_whole).unwrap_or(piece));
    }
    result
}

/// Removes the `NO INDENT` default of `XMLSERIALIZE`. PostgreSQL 16 and later print it, but older
/// versions cannot parse it.
fn portable(sql: &str) -> String {
    let pieces = pieces(sql).map(|piece| match piece.starts_with(['"', '\'']) {
        true => piece.to_owned(),
        false => piece.replace(" NO INDENT)", ")"),
    });
    pieces.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a schema from `(part, aspect, definition)` facts about table `t`.
    fn table(major: u32, tablespaces: &[&str], facts: &[(&str, &str, &str)]) -> Schema {
        let tablespaces: Vec<_> = tablespaces.iter().map(|it| (*it).to_owned()).collect();
        let mut schema = Schema::new(major, &tablespaces);
        for (part, aspect, definition) in facts {
            let key = Key {
                kind: "table".to_owned(),
                identity: "\"t\"".to_owned(),
                part: (*part).to_owned(),
                aspect: (*aspect).to_owned(),
            };
            let entry = Entry {
                definition: (*definition).to_owned(),
                probe: None,
                boundary: aspect.starts_with("MAINTAIN").then_some(17),
            };
            schema.add(key, entry);
        }
        schema
    }

    #[test]
    fn a_missing_object_is_named_once_and_only_harmless_values_are_shown() {
        let facts = [
            ("", "", "r"),
            ("", "comment", "'secret'"),
            ("", "owner", "\"heir\""),
            ("index \"i\"", "", "btree"),
            ("index \"i\"", "predicate", "a"),
        ];
        let source = table(15, &[], &facts);
        let found = |replica: &Schema| summary(&differences(&source, replica));
        assert_eq!(found(&source), "");
        assert_eq!(
            found(&table(15, &[], &[])),
            "table t is missing in the replica"
        );
        let facts = [
            ("", "", "r"),
            ("", "comment", "''"),
            ("", "owner", "leaver"),
        ];
        assert_eq!(
            found(&table(15, &[], &facts)),
            "comment of table t differs; owner of table t: [heir] in the source, [leaver] in the replica; \
             index i of table t is missing in the replica"
        );
    }

    #[test]
    fn a_fact_is_compared_only_if_both_servers_support_it() {
        let facts = [("", "MAINTAIN grants", "x"), ("", "tablespace", "\"fast\"")];
        let source = table(18, &["\"fast\""], &facts);
        let count = |major, spaces| differences(&source, &table(major, spaces, &[])).len();
        assert_eq!(count(16, &[]), 0);
        assert_eq!(count(17, &[]), 1);
        assert_eq!(count(17, &["\"fast\""]), 2);
    }

    #[test]
    fn literals_and_odd_names_keep_their_quotes() {
        assert_eq!(
            unquoted(r#""a"."B" "c""d" 'it''s "e"'::"json" "1" "é'" "f"#),
            r#"a."B" "c""d" 'it''s "e"'::json "1" "é'" "f"#
        );
        assert_eq!(
            portable("f(' NO INDENT)' AS text NO INDENT)"),
            "f(' NO INDENT)' AS text)"
        );
    }
}
