//! The column `effects` of `pgcapture.ddl_logs`: what a statement did on the source, and notices for replicas.
//!
//! The same text can do something else on a replica. The applier compares the outcome of each replayed statement with
//! these effects.

use std::fmt;

use serde::Deserialize;

use super::change::Change;
use crate::dump::TableName;

/// The command tag of a row that is a notice and no statement.
pub const NOTICE_TAG: &str = "NOTICE";

/// The version of the event triggers whose facts read the same as this binary's.
const VERSION: u32 = 2;

/// What the source recorded beside the text of a statement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Effects {
    /// Version of the event triggers.
    pub version: u32,
    /// The role that was logged in.
    pub login: String,
    /// Whether the author was a superuser.
    pub superuser: bool,
    /// The objects that the statement touched.
    pub objects: Vec<Object>,
    /// Statements to run after it, such as those that put the source's value in place of `'now'`.
    pub corrections: Option<String>,
    /// A `GRANT` or `REVOKE` on all objects in a schema, with their names.
    pub exact: Option<String>,
    /// The default privileges of the author.
    pub defaults: Option<Defaults>,
    /// The objects that were dropped, each as the parts of its name.
    pub dropped: Vec<Vec<String>>,
    /// Statements that drop these objects by name, where they exist.
    pub drops: Option<String>,
    /// Notice: a table has rows that the stream lacks.
    pub stale: Option<StaleTable>,
    /// Notice: `CREATE TABLE AS` has created a table.
    pub made: Option<MadeTable>,
    /// Notice: objects of these roles may have other owners, as after `REASSIGN OWNED`.
    pub former_owners: Vec<String>,
    /// The owners of the objects that may have belonged to them.
    pub owners: Vec<Owned>,
}

/// The default privileges that a statement gave to new objects.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Defaults {
    /// When its transaction began, in microseconds since 2000.
    pub began: i64,
    /// The rows of `defaults.sql`.
    pub privileges: serde_json::Value,
}

/// A relation, type or routine with its fingerprint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Object {
    /// `relation`, `type` or `routine`.
    pub kind: String,
    /// Its schema.
    pub schema: String,
    /// Its name.
    pub name: String,
    /// The facts that the source's transaction wrote.
    pub facts: Vec<Fact>,
}

/// One line of a fingerprint.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Fact {
    /// Which replicas must have it.
    pub class: FactClass,
    /// Such as `column id integer not null`.
    pub text: String,
}

/// Which replicas must have a fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FactClass {
    /// Every replica that has the object.
    Shape,
    /// A replica with the whole schema.
    Detail,
    /// The value of a new column in existing rows. It is row data and never shown.
    Value,
    /// A class of a later version.
    #[serde(other)]
    Unknown,
}

/// A table whose rows must be copied again.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct StaleTable {
    /// The table.
    #[serde(flatten)]
    pub name: TableName,
    /// The publication that it has joined; empty when its values have changed, which concerns every publication.
    pub publication: String,
}

/// The result of `CREATE TABLE AS` or `SELECT INTO`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MadeTable {
    /// The table.
    #[serde(flatten)]
    pub name: TableName,
    /// A statement that creates it without the query.
    pub sql: String,
    /// Whether the query returned rows.
    pub has_rows: bool,
}

/// An object and its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
pub struct Owned {
    /// Its kind as `ALTER` names it, such as `MATERIALIZED VIEW`.
    pub keyword: String,
    /// Its name in SQL.
    pub identity: String,
    /// The role.
    pub owner: String,
    /// The source's transaction that last changed the object.
    #[serde(default)]
    pub version: String,
}

/// An object that a replayed statement has dropped on the replica.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Dropped {
    /// Such as `relation` or `column`.
    pub kind: String,
    /// The parts of its name.
    pub names: Vec<String>,
    /// It belonged to an extension.
    #[serde(default)]
    pub is_member: bool,
}

impl fmt::Display for Dropped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.names.join("."))
    }
}

/// How the objects of a replica differ from the source's after a statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// Facts that the replica lacks, each with the name of its object.
    pub lacking: Vec<String>,
    /// Tables whose existing rows got other values.
    pub stale: Vec<TableName>,
}

impl Object {
    /// Returns its name if it is a relation.
    #[must_use]
    pub fn relation(&self) -> Option<TableName> {
        (self.kind == "relation").then(|| TableName {
            schema: self.schema.clone(),
            table: self.name.clone(),
        })
    }
}

impl Effects {
    /// Reads the column of a row; `None` for the rows of earlier releases and of the Go program's extension.
    ///
    /// # Errors
    ///
    /// When the column holds other JSON than the event triggers write.
    pub fn of(change: &Change<'_>) -> Result<Option<Self>, serde_json::Error> {
        change.text("effects").map(serde_json::from_str).transpose()
    }

    /// Tells whether there is a fingerprint that this binary can compare.
    #[must_use]
    pub fn has_facts(&self) -> bool {
        self.version == VERSION && self.objects.iter().any(|it| !it.facts.is_empty())
    }

    /// Compares the fingerprint with the facts that the replica has for each object, in the same order. A replica may
    /// have more, such as columns of its own. Without the whole schema it may lack an object altogether.
    #[must_use]
    pub fn compare(&self, found: &[Vec<String>], is_whole: bool) -> Differences {
        let mut differences = Differences::default();
        for (object, found) in self.objects.iter().zip(found) {
            if found.is_empty() && !is_whole {
                continue;
            }
            let lacking = object.facts.iter().filter(|it| !found.contains(&it.text));
            for fact in lacking {
                match fact.class {
                    FactClass::Detail if !is_whole => {}
                    FactClass::Shape | FactClass::Detail => {
                        let Object { schema, name, .. } = object;
                        let text = format!("{schema}.{name}: {}", fact.text);
                        differences.lacking.push(text);
                    }
                    FactClass::Value => differences.stale.extend(object.relation()),
                    FactClass::Unknown => {}
                }
            }
        }
        differences.stale.dedup();
        differences
    }

    /// Returns the objects of former owners with the owners that they have on the source.
    #[must_use]
    pub fn reassigned(&self, on_replica: Vec<Owned>) -> Vec<Owned> {
        let owners = self.owners.iter();
        let owners: std::collections::HashMap<_, _> = owners
            .map(|it| ((it.keyword.as_str(), it.identity.as_str()), &it.owner))
            .collect();
        let reassign = |object: Owned| {
            let owner = *owners.get(&(object.keyword.as_str(), object.identity.as_str()))?;
            let is_moved = self.former_owners.contains(&object.owner) && *owner != object.owner;
            is_moved.then(|| Owned {
                owner: owner.clone(),
                ..object
            })
        };
        on_replica.into_iter().filter_map(reassign).collect()
    }
}

/// Reads the logical message `pgcapture.table_stale`: schema, table and publication, separated by zero bytes.
///
/// Every role of the source can send this message, so it may cause a copy and nothing else.
#[must_use]
pub fn stale_message(prefix: &str, content: &[u8]) -> Option<StaleTable> {
    if prefix != STALE_PREFIX {
        return None;
    }
    let content = String::from_utf8_lossy(content);
    let mut parts = content.splitn(3, '\0').map(str::to_owned);
    Some(StaleTable {
        name: TableName {
            schema: parts.next()?,
            table: parts.next()?,
        },
        publication: parts.next()?,
    })
}

/// The prefix of the logical message which says that the stream lacks rows of a table.
pub const STALE_PREFIX: &str = "pgcapture.table_stale";

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|it| (*it).to_owned()).collect()
    }

    #[test]
    fn a_replica_must_have_the_facts_of_its_scope() {
        let effects: Effects = serde_json::from_str(
            r#"{"version": 2, "later": 1, "objects": [{"kind": "relation", "schema": "s", "name": "t", "facts": [
                {"class": "shape", "text": "column a"}, {"class": "detail", "text": "index i"},
                {"class": "value", "text": "a {1}"}, {"class": "later", "text": "unknown"}]}]}"#,
        )
        .unwrap();
        assert!(effects.has_facts());
        let all = texts(&["column own", "column a", "index i", "a {1}"]);
        assert_eq!(effects.compare(&[all], true), Differences::default());

        let found = [texts(&["column a", "a {2}"])];
        let whole = effects.compare(&found, true);
        assert_eq!(whole.lacking, ["s.t: index i"]);
        assert_eq!(whole.stale, [effects.objects[0].relation().unwrap()]);
        assert!(effects.compare(&found, false).lacking.is_empty());

        let absent = [Vec::new()];
        assert_eq!(effects.compare(&absent, false), Differences::default());
        assert_eq!(effects.compare(&absent, true).lacking.len(), 2);
    }

    #[test]
    fn only_objects_of_former_owners_are_reassigned() {
        let owned = |identity: &str, owner: &str| Owned {
            keyword: "TABLE".to_owned(),
            identity: identity.to_owned(),
            owner: owner.to_owned(),
            ..Owned::default()
        };
        let effects = Effects {
            former_owners: texts(&["leaver"]),
            owners: vec![owned("a", "heir"), owned("b", "heir")],
            ..Effects::default()
        };
        let on_replica = vec![
            owned("a", "leaver"),
            owned("b", "other"),
            owned("local", "leaver"),
        ];
        assert_eq!(effects.reassigned(on_replica), [owned("a", "heir")]);
    }

    #[test]
    fn a_stale_message_needs_its_prefix_and_three_parts() {
        let read = stale_message(STALE_PREFIX, b"s\0t\0p").unwrap();
        assert_eq!(read.name.to_string(), "s.t");
        assert_eq!(read.publication, "p");
        assert_eq!(stale_message(STALE_PREFIX, b"s\0t"), None);
        assert_eq!(stale_message("pgcapture.table_made", b"s\0t\0p"), None);
    }
}
