//! Parses the `effects` column of `pgcapture.ddl_logs`: a statement's effects on the source, and
//! notices for logical replicas.
//!
//! The same SQL can have a different result on a replica. The applier therefore compares the
//! outcome of each replayed statement with the recorded effects.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use serde::{Deserialize, Serialize};

use super::change::Change;
use super::schema::unquoted;
use crate::{
    decode::charset::quote_escapes,
    dump::TableName,
    tables::coverage::{OWN_SCHEMA, quote_ident},
};

/// The command tag of a row that holds a notice instead of a statement.
pub const NOTICE_TAG: &str = "NOTICE";

/// The event trigger version whose facts have the same format as this binary's.
const VERSION: u32 = 2;

/// The metadata that the source recorded with a statement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Effects {
    /// Version of the event triggers.
    pub version: u32,
    /// The session's login role.
    pub login: String,
    /// The name of the source's database. Empty if it was not recorded.
    pub database: String,
    /// Whether the role that ran the statement was a superuser.
    pub superuser: bool,
    /// The rights of that role. Empty if they were not recorded.
    pub rights: Rights,
    /// The source's superusers, if the statement or notice may name a new owner and they were recorded.
    pub superusers: Option<Vec<String>>,
    /// Start time of the statement's transaction, in microseconds since 2000-01-01.
    pub began: Option<i64>,
    /// The time at which the statement was recorded, in the same form.
    pub ended: Option<i64>,
    /// The objects that the statement touched.
    pub objects: Vec<Object>,
    /// The unqualified names in the statement that exist in several schemas of the search path, or not in its first, as a JSON array.
    pub shadowing: Option<String>,
    /// The search path without the schemas that were missing or that the role could not use.
    pub effective_path: Option<String>,
    /// The objects that the statement's definitions depend on, as rows of `pg_identify_object_as_address`. A replica may lack
    /// those that are marked `is_optional`.
    pub uses: Option<serde_json::Value>,
    /// Whether `uses` includes the optional objects.
    pub lists_all_uses: bool,
    /// Whether the statement created a table that no source's table patterns select.
    pub is_unselected: bool,
    /// Statements to run first, for example to free a constraint name that only the replica uses.
    pub preparations: Option<String>,
    /// Statements to run afterwards, for example to replace `'now'` with the value that it had on
    /// the source.
    pub corrections: Option<String>,
    /// For a `GRANT` or `REVOKE` on all objects in a schema: an equivalent statement that names
    /// each object. For a concurrent detach: a statement that accepts a detached partition. For
    /// `CREATE INDEX`: the statement with the name that the source has generated.
    pub exact: Option<String>,
    /// The default privileges of the role that ran the statement.
    pub defaults: Option<Defaults>,
    /// The objects that were dropped, each as the parts of its name.
    pub dropped: Vec<Vec<String>>,
    /// Whether `dropped` includes policies and triggers.
    pub lists_table_parts: bool,
    /// Statements that drop the objects in `dropped` by name, if they exist.
    pub drops: Option<String>,
    /// Notice: a table has rows that are missing from the change log.
    pub stale: Option<StaleTable>,
    /// Notice: `CREATE TABLE AS` has created a table.
    pub made: Option<CreatedTable>,
    /// Notice: objects of these roles may have changed owner, as after `REASSIGN OWNED`.
    pub former_owners: Vec<String>,
    /// The current owners of the objects that may have belonged to `former_owners`.
    pub owners: Vec<OwnedObject>,
    /// Roles that may have temporarily owned the objects in `owners`, and so lost their grants on them.
    pub former_grantees: Vec<String>,
    /// Set if this row holds no statement, but reports DDL that one publication's stream has missed.
    pub missed: Option<MissedDdl>,
}

/// DDL that could not reach the stream of one publication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct MissedDdl {
    pub publication: String,
    /// `unlisted` if the publication lacked `pgcapture.ddl_logs`, or `replayed` if the source is a logical replica.
    cause: String,
}

impl MissedDdl {
    /// Describes the conflict for the operator of a replica.
    #[must_use]
    pub fn describe(&self, tag: &str) -> String {
        match self.cause.as_str() {
            "replayed" => format!(
                "{tag}: the source is itself a replica, and does not record the DDL that it replays; see \
                 \"A replica as a source\" in docs/replica-limits.md"
            ),
            _ => format!(
                "DDL may be missing, because publication {} has lacked pgcapture.ddl_logs; make those changes on the \
                 replica, skip this report, and verify the replica",
                self.publication
            ),
        }
    }
}

/// The rights of a statement's author that the statement may have needed. The lists can be incomplete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rights {
    /// The roles that the author is a member of.
    pub roles: Vec<String>,
    /// Differs between two statements if the source's roles or memberships have changed.
    pub roles_version: Option<i64>,
    /// The tables with row security that the statement names in `LIKE`, as written in SQL. The author may select from them.
    pub models: Vec<String>,
    /// The schemas of the objects that the statement involves, with their owners.
    pub schemas: BTreeMap<String, String>,
    /// The privileges on those objects. If the statement may name a new owner, they include those of `roles`.
    pub privileges: Vec<Privilege>,
}

/// A privilege that a role has on an object, directly or through other roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privilege {
    pub role: String,
    /// The object type as written in `GRANT`, such as `ROUTINE`.
    pub kind: String,
    /// The object's unqualified name. This and `identity` are empty for the database.
    pub name: String,
    /// The object's name as written in SQL.
    pub identity: String,
    /// For example, `SELECT`.
    pub privilege: String,
}

/// The default privileges that a statement gave to new objects.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Defaults {
    /// The rows returned by `defaults.sql`.
    pub privileges: serde_json::Value,
}

/// A relation, type, routine or extension with its fingerprint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Object {
    /// `relation`, `type`, `routine` or `extension`.
    pub kind: String,
    pub schema: String,
    pub name: String,
    /// Set for a relation that cannot be captured, such as a view or a composite type.
    pub is_uncapturable: bool,
    /// The fingerprint, as recorded by the source transaction.
    pub facts: Vec<Fact>,
}

/// One item of an object's fingerprint, which is the list of facts compared between source and
/// replica.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Fact {
    pub class: FactClass,
    /// For example, `column id integer not null`.
    pub text: String,
}

/// Determines which replicas must match a fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FactClass {
    /// Every replica that has the object.
    Shape,
    /// Only replicas that have the source's whole schema.
    Detail,
    /// The value of a new column in existing rows. This is row data, so it is never shown to users.
    Value,
    /// A class introduced by a newer version.
    #[serde(other)]
    Unknown,
}

/// A table whose rows must be copied again.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct StaleTable {
    #[serde(flatten)]
    pub name: TableName,
    /// The publication that the table was added to. Empty if the table's values changed, which
    /// affects every publication.
    pub publication: String,
}

/// A table created by `CREATE TABLE AS` or `SELECT INTO`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct CreatedTable {
    #[serde(flatten)]
    pub name: TableName,
    /// A statement that creates the table without running the query.
    pub sql: String,
    /// Whether the query returned rows.
    pub has_rows: bool,
}

/// An object and its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
pub struct OwnedObject {
    /// The object type as written in `ALTER`, such as `MATERIALIZED VIEW`.
    pub keyword: String,
    /// The object's name as written in SQL.
    pub identity: String,
    /// Its schema as written in SQL, if it has one. Notices omit it.
    pub schema: Option<String>,
    pub owner: String,
    /// Notices omit it.
    #[serde(skip)]
    pub oid: u32,
    /// Identifies the source transaction that last changed the object.
    #[serde(default)]
    pub version: String,
    /// The other roles that have privileges on the object, if they are known.
    pub grantees: Option<Vec<String>>,
}

impl OwnedObject {
    /// Identifies the object on every major version.
    pub(super) fn key(&self) -> (&str, String) {
        (&self.keyword, unquoted(&self.identity))
    }

    /// Returns the statement that gives the object to `owner`.
    #[must_use]
    pub fn transfer_sql(&self) -> String {
        let owner = quote_ident(&self.owner);
        format!("ALTER {} {} OWNER TO {owner}", self.keyword, self.identity)
    }
}

/// An object that a replayed statement has dropped on the replica.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DroppedObject {
    /// For example, `relation` or `column`.
    pub kind: String,
    /// The parts of the object's qualified name.
    pub names: Vec<String>,
    /// Whether the object belonged to an extension.
    #[serde(default)]
    pub is_member: bool,
}

impl DroppedObject {
    /// Returns whether the object is a policy or a trigger.
    #[must_use]
    pub fn is_table_part(&self) -> bool {
        matches!(self.kind.as_str(), "policy" | "trigger")
    }

    /// Returns whether [`Effects::dropped`] can list objects of this kind.
    #[must_use]
    pub fn is_recorded_kind(&self) -> bool {
        self.kind != "rule"
    }

    /// Returns whether the object is in pgcapture's schema.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        self.names.first().is_some_and(|it| it == OWN_SCHEMA)
    }
}

impl fmt::Display for DroppedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.names.join("."))
    }
}

/// How the objects of a replica differ from the source's after a statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// Facts that the replica lacks, each with the name of its object.
    pub missing: Vec<String>,
    /// Tables whose existing rows received different values than on the source.
    pub stale: Vec<TableName>,
}

impl Object {
    /// Returns the object's name if it is a relation.
    #[must_use]
    pub fn relation(&self) -> Option<TableName> {
        (self.kind == "relation").then(|| TableName {
            schema: self.schema.clone(),
            table: self.name.clone(),
        })
    }
}

impl Effects {
    /// Parses the `effects` column of a row. Returns `None` for rows written by earlier releases or
    /// by the Go program's extension.
    ///
    /// # Errors
    ///
    /// Fails if the JSON does not have the format that the event triggers write.
    pub fn of(change: &Change<'_>) -> Result<Option<Self>, serde_json::Error> {
        let parse = |json: &str| serde_json::from_str(&quote_escapes(json));
        change.text("effects").as_deref().map(parse).transpose()
    }

    /// Removes the objects that this statement has created from `dropped`, which lists what the source has dropped.
    ///
    /// An application's `sql_drop` trigger can recreate a dropped object. The trigger's `CREATE` is recorded before the
    /// `DROP` that fired it, so replaying the `DROP` must not remove the recreated object.
    pub fn forget_created(&self, tag: &str, dropped: &mut Vec<Vec<String>>) {
        if tag.starts_with("CREATE ") {
            for Object { schema, name, .. } in &self.objects {
                dropped.retain(|names| !names.iter().eq([schema, name]));
            }
        }
    }

    /// Returns whether there is a fingerprint that this binary can compare.
    #[must_use]
    pub fn has_facts(&self) -> bool {
        self.version == VERSION && self.objects.iter().any(|it| !it.facts.is_empty())
    }

    /// Compares the source's fingerprints with `found`, the replica's facts for each object in the
    /// order of `objects`.
    ///
    /// The replica may have extra facts, such as its own columns. Unless it has the whole schema
    /// (`is_whole`), it may also lack an object entirely.
    #[must_use]
    pub fn compare(&self, found: &[Vec<String>], is_whole: bool) -> Differences {
        let mut differences = Differences::default();
        for (object, found) in self.objects.iter().zip(found) {
            if found.is_empty() && !is_whole {
                continue;
            }
            // Compare without quotes, because PostgreSQL versions differ in which keywords they quote.
            let found = Vec::from_iter(found.iter().map(|it| unquoted(it)));
            let missing = object
                .facts
                .iter()
                .filter(|it| !found.contains(&unquoted(&it.text)));
            for fact in missing {
                match fact.class {
                    FactClass::Detail
                        if !is_whole && !has_other_times(&unquoted(&fact.text), &found) => {}
                    FactClass::Shape | FactClass::Detail => {
                        let Object { schema, name, .. } = object;
                        let text = format!("{schema}.{name}: {}", fact.text);
                        differences.missing.push(text);
                    }
                    FactClass::Value => differences.stale.extend(object.relation()),
                    FactClass::Unknown => {}
                }
            }
        }
        differences.stale.dedup();
        differences
    }

    /// Returns the changes of ownership to apply, in order, to the objects in `on_replica` that belong to a
    /// former owner.
    ///
    /// An object passes through each former grantee that has no privilege on it on the source. Unlike a
    /// `REVOKE`, that also transfers the role's column privileges and the grants that the role has made.
    #[must_use]
    pub fn reassigned(&self, on_replica: &[OwnedObject]) -> Vec<OwnedObject> {
        let owners: HashMap<_, _> = self.owners.iter().map(|it| (it.key(), it)).collect();
        let mut changes = Vec::new();
        for object in on_replica
            .iter()
            .filter(|it| self.former_owners.contains(&it.owner))
        {
            let Some(on_source) = owners.get(&object.key()) else {
                continue;
            };
            let was_owner = |role: &&String| {
                **role != on_source.owner
                    && self.former_grantees.contains(role)
                    && on_source
                        .grantees
                        .as_ref()
                        .is_some_and(|it| !it.contains(role))
            };
            let mut path = Vec::from_iter(object.grantees.iter().flatten().filter(was_owner));
            if !path.is_empty() || on_source.owner != object.owner {
                path.push(&on_source.owner);
            }
            changes.extend(path.into_iter().map(|owner| OwnedObject {
                owner: owner.clone(),
                ..object.clone()
            }));
        }
        changes
    }
}

/// Parses the logical message `pgcapture.table_stale`: schema, table and publication, separated by
/// NUL bytes.
///
/// Any role on the source can emit this message, so it must never trigger anything but a table
/// copy.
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

/// Prefix of the logical message that reports a table with rows missing from the change log.
pub const STALE_PREFIX: &str = "pgcapture.table_stale";

/// Returns whether the replica has the definition that `fact` describes, but with other constant dates
/// or times. Owners are ignored, because they differ on a replica without the whole schema.
fn has_other_times(fact: &str, found: &[String]) -> bool {
    fn split(fact: &str) -> Option<(&str, &str)> {
        let (subject, times) = fact.rsplit_once(" with '")?;
        Some((subject.split(" owned by ").next()?, times))
    }
    split(fact).is_some_and(|(subject, times)| {
        let found = Vec::from_iter(found.iter().filter_map(|it| split(it)));
        found.iter().any(|it| it.0 == subject) && !found.contains(&(subject, times))
    })
}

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
        let keywords = texts(&[r#"column "a""#, r#"index "i""#, r#""a" {1}"#]);
        assert_eq!(effects.compare(&[keywords], true), Differences::default());

        let found = [texts(&["column a", "a {2}"])];
        let whole = effects.compare(&found, true);
        assert_eq!(whole.missing, ["s.t: index i"]);
        assert_eq!(whole.stale, [effects.objects[0].relation().unwrap()]);
        assert!(effects.compare(&found, false).missing.is_empty());

        let absent = [Vec::new()];
        assert_eq!(effects.compare(&absent, false), Differences::default());
        assert_eq!(effects.compare(&absent, true).missing.len(), 2);
    }

    #[test]
    fn only_objects_of_former_owners_are_reassigned() {
        let owned = |identity: &str, owner: &str| OwnedObject {
            keyword: "TABLE".to_owned(),
            identity: identity.to_owned(),
            owner: owner.to_owned(),
            ..OwnedObject::default()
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
        assert_eq!(effects.reassigned(&on_replica), [owned("a", "heir")]);
    }

    #[test]
    fn an_object_passes_through_the_former_grantees_that_the_source_lacks() {
        let owned = |owner: &str, grantees: Option<&[&str]>| OwnedObject {
            owner: owner.to_owned(),
            grantees: grantees.map(texts),
            ..OwnedObject::default()
        };
        let path = |owner, grantees| {
            let effects = Effects {
                former_owners: texts(&["a"]),
                former_grantees: texts(&["b", "unrelated"]),
                owners: vec![owned(owner, grantees)],
                ..Effects::default()
            };
            let changes = effects.reassigned(&[owned("a", Some(&["b", "local"]))]);
            String::from_iter(changes.into_iter().map(|it| it.owner))
        };
        assert_eq!(path("a", Some(&[])), "ba");
        assert_eq!(path("b", Some(&[])), "b");
        assert_eq!(path("c", Some(&[])), "bc");
        assert_eq!(path("c", Some(&["b"])), "c");
        assert_eq!(path("a", None), "");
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
