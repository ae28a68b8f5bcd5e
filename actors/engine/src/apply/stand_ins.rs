//! Decides what the *stand-ins* on a replica without the source's roles own, and which privileges they have.
//!
//! A stand-in is a role that cannot log in and substitutes for one role of the source. It owns that role's objects and runs
//! that role's DDL. PostgreSQL runs the code in an object as the object's owner, so a common owner would give each role's
//! code the tables of all others.
//!
//! The event triggers record the rights that a statement may have needed, so that replaying it does not depend on the
//! source's later state. The privileges that code needs at other times are compared with the source's current catalog.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    ddl::Context,
    effects::{Effects, Object, OwnedObject, Privilege},
    owner_clauses::{named_owners, replace_owners},
    schema::unquoted,
};
use crate::{dump::TableName, tables::coverage::quote_ident};

/// Owns an object until its owner on the source is known. It also writes a table whose code several roles control.
pub const REPLAY_ROLE: &str = "pgcapture_replay";

/// The group of all stand-ins. It may use the replicated schemas, and owns nothing.
pub const GROUP: &str = "pgcapture_stand_ins";

/// The comment that marks the stand-in of a superuser.
pub const SUPERUSER_COMMENT: &str = "pgcapture: the stand-in of a superuser";

/// A regular expression for the names of stand-ins.
pub const NAME_PATTERN: &str = "^pgcapture_(as|for)_";

/// Like [`NAME_PATTERN`], and also matches [`REPLAY_ROLE`].
pub const ROLE_PATTERN: &str = "^pgcapture_(as_|for_|replay$)";

/// The longest role name that fits into its stand-in's name.
const PLAIN_NAME_BYTES_MAX: usize = 50;

/// Returns the name of the stand-in for a role of the source.
#[must_use]
pub fn stand_in(role: &str) -> String {
    // Hash a name that is too long or not ASCII. The byte length of the latter depends on the database's encoding.
    if role.is_ascii() && role.len() <= PLAIN_NAME_BYTES_MAX {
        return format!("pgcapture_as_{role}");
    }
    let hash = hex::encode(Sha256::digest(role));
    format!("pgcapture_for_{hash:.32}")
}

/// Returns whether `role` is [`GROUP`] or matches [`ROLE_PATTERN`].
pub(super) fn is_own_role(role: &str) -> bool {
    [GROUP, REPLAY_ROLE].contains(&role)
        || role.starts_with("pgcapture_as_")
        || role.starts_with("pgcapture_for_")
}

/// Replaces the new owners in `author`'s statements with their stand-ins.
#[must_use]
pub fn with_stand_ins(sql: &str, author: &str) -> String {
    replace_owners(sql, author, |role| quote_ident(&stand_in(role)))
}

impl Context {
    /// Replaces the role with its stand-in.
    #[must_use]
    pub fn for_stand_in(self) -> Self {
        Self {
            role: self.role.as_deref().map(stand_in),
            ..self.without_role()
        }
    }
}

/// What the replica needs before an author's stand-in can run a statement. All roles are named as stand-ins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// The author and the statement's new owners. They are created if they are missing.
    pub roles: Vec<String>,
    /// The roles that the author is a member of while the statement runs, if they exist.
    pub memberships: Vec<String>,
    /// The same as [`Rights::models`](super::effects::Rights::models).
    pub models: Vec<String>,
    /// The schemas that all stand-ins may use from now on.
    pub used_schemas: Vec<String>,
    /// The schemas to create if they are missing, with their owners.
    pub new_schemas: BTreeMap<String, String>,
    /// The privileges to grant. The stand-ins keep them until a comparison with the source revokes them.
    pub privileges: Vec<Privilege>,
}

impl Setup {
    /// `new_schemas` are the schemas into which `sql` puts objects.
    #[must_use]
    pub fn of(author: &str, sql: &str, effects: Option<&Effects>, new_schemas: &[&str]) -> Self {
        let mut roles = named_owners(sql);
        roles.push(author.to_owned());
        let rights = effects.map(|it| it.rights.clone()).unwrap_or_default();
        let owner = |schema| rights.schemas.get(schema).map_or(author, String::as_str);
        let new_schemas = new_schemas
            .iter()
            .map(|it| ((*it).to_owned(), stand_in(owner(*it))));
        let privileges = rights
            .privileges
            .iter()
            .filter(|it| roles.contains(&it.role));
        Self {
            privileges: privileges.map(Privilege::of_stand_in).collect(),
            roles: roles.iter().map(|it| stand_in(it)).collect(),
            memberships: rights.roles.iter().map(|it| stand_in(it)).collect(),
            new_schemas: new_schemas.collect(),
            used_schemas: rights.schemas.into_keys().collect(),
            models: rights.models,
        }
    }

    /// Gives the new owners the author's schema privileges. Only a superuser can transfer an object to a
    /// role that lacks `CREATE` on its schema.
    pub fn admit_new_owners(&mut self) {
        let of_author = self.privileges.iter().filter(|it| it.kind == "SCHEMA");
        let of_owners = of_author.flat_map(|it| {
            self.roles.iter().map(|role| Privilege {
                role: role.clone(),
                ..it.clone()
            })
        });
        let of_owners = Vec::from_iter(of_owners);
        self.privileges.extend(of_owners);
    }
}

impl Privilege {
    /// Returns the same privilege for the stand-in of its role.
    #[must_use]
    pub fn of_stand_in(&self) -> Self {
        Self {
            role: stand_in(&self.role),
            ..self.clone()
        }
    }
}

/// Returns a notice of `REASSIGN OWNED` with stand-ins in place of the source's roles.
#[must_use]
pub fn reassignment(notice: &Effects) -> Effects {
    let owners = notice.owners.iter().map(|it| OwnedObject {
        owner: stand_in(&it.owner),
        grantees: None,
        ..it.clone()
    });
    Effects {
        former_owners: notice.former_owners.iter().map(|it| stand_in(it)).collect(),
        owners: owners.collect(),
        ..Effects::default()
    }
}

/// Returns the objects in `misplaced` that must be transferred to the stand-in of their owner on the source.
///
/// `misplaced` are the objects of [`REPLAY_ROLE`], and of stand-ins whose role the source no longer has. That role may
/// have been renamed, or the replica may still have to replay its statements. Its objects therefore move only to
/// `claimants`: the roles of an author whose statement was denied.
#[must_use]
pub fn owner_changes(
    misplaced: &[OwnedObject],
    on_source: &[OwnedObject],
    claimants: &[String],
) -> Vec<OwnedObject> {
    let owners = on_source.iter().map(|it| (it.key(), &it.owner));
    let owners: HashMap<_, _> = owners.collect();
    let changes = misplaced.iter().filter_map(|object| {
        let owner = owners.get(&object.key())?;
        (object.owner == REPLAY_ROLE || claimants.contains(owner)).then(|| OwnedObject {
            owner: stand_in(owner),
            ..object.clone()
        })
    });
    changes.collect()
}

/// Returns the objects of `after` that `before` lacks, and sets their owner to `owner`.
#[must_use]
pub fn new_objects(
    before: &[OwnedObject],
    mut after: Vec<OwnedObject>,
    owner: &str,
) -> Vec<OwnedObject> {
    let known = BTreeSet::from_iter(before.iter().map(|it| (&it.keyword, it.oid)));
    after.retain(|it| !known.contains(&(&it.keyword, it.oid)));
    for object in &mut after {
        owner.clone_into(&mut object.owner);
    }
    after
}

/// A replicated object, a schema or the database, as the replica has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Securable {
    /// The object type as written in `GRANT`, as in [`Privilege`].
    pub kind: String,
    pub identity: String,
    /// The object's name as written in SQL.
    pub sql_name: String,
    pub owner: String,
    /// The privileges that a stand-in can get on the object.
    pub privileges: Vec<String>,
    /// The privileges currently held by stand-ins other than the owner, as `(role, privilege)`.
    pub grants: Vec<(String, String)>,
}

/// The source's roles and the replica's stand-ins during one comparison of privileges.
#[derive(Debug)]
pub struct Roles {
    /// The source's roles by the names of their stand-ins.
    on_source: HashMap<String, String>,
    /// The stand-ins that can run code, because they own an object or are about to run a statement.
    active: BTreeSet<String>,
}

impl Roles {
    pub fn new(
        on_source: impl IntoIterator<Item = String>,
        active: impl IntoIterator<Item = String>,
    ) -> Self {
        let on_source = on_source.into_iter().map(|it| (stand_in(&it), it));
        Self {
            on_source: on_source.collect(),
            active: active.into_iter().collect(),
        }
    }

    /// Returns the source's roles whose privileges the replica needs.
    #[must_use]
    pub fn holders(&self) -> Vec<&str> {
        let roles = self.active.iter().filter_map(|it| self.on_source.get(it));
        roles.map(String::as_str).collect()
    }

    /// Returns whether the stand-in `grantee` loses a privilege that the source does not list. `source_owner` owns the source's
    /// object of the same name.
    ///
    /// The replica may lag behind a change of an object's name or owner, or behind the removal of a role.
    #[must_use]
    pub fn may_revoke(
        &self,
        object: &Securable,
        grantee: &str,
        source_owner: Option<&str>,
    ) -> bool {
        let lists_owner = matches!(object.kind.as_str(), "SCHEMA" | "DATABASE");
        let compared = self.on_source.get(grantee).zip(source_owner);
        !self.active.contains(grantee)
            || compared.is_some_and(|(role, owner)| role != owner || lists_owner)
    }

    /// Returns whether the replica no longer needs a stand-in.
    #[must_use]
    pub fn is_retired(&self, name: &str) -> bool {
        !self.active.contains(name) && !self.on_source.contains_key(name)
    }
}

/// Returns the statements that give stand-ins the `wanted` privileges. They also revoke each other grant for which
/// `may_revoke` returns true, given its object and its role.
pub fn privilege_changes(
    objects: &[Securable],
    wanted: &[Privilege],
    may_revoke: impl Fn(&Securable, &str) -> bool,
) -> Vec<String> {
    let mut by_object: HashMap<_, BTreeSet<_>> = HashMap::new();
    for it in wanted {
        let grants = by_object
            .entry((&it.kind, unquoted(&it.identity)))
            .or_default();
        grants.insert((&it.role, &it.privilege));
    }
    let mut statements = Vec::new();
    for object in objects {
        let mut wanted = by_object
            .remove(&(&object.kind, unquoted(&object.identity)))
            .unwrap_or_default();
        wanted.retain(|(role, it)| **role != object.owner && object.privileges.contains(it));
        let held = BTreeSet::from_iter(object.grants.iter().map(|(role, it)| (role, it)));
        let surplus = held
            .difference(&wanted)
            .filter(|(role, _)| may_revoke(object, role));
        let changes = surplus.map(|it| (("REVOKE", "FROM", it.0), it.1));
        let changes = changes.chain(
            wanted
                .difference(&held)
                .map(|it| (("GRANT", "TO", it.0), it.1)),
        );
        let mut by_role: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for (action, privilege) in changes {
            by_role.entry(action).or_default().push(privilege);
        }
        let Securable { kind, sql_name, .. } = object;
        statements.extend(
            by_role
                .into_iter()
                .map(|((verb, direction, role), privileges)| {
                    let (privileges, role) = (privileges.join(", "), quote_ident(role));
                    format!("{verb} {privileges} ON {kind} {sql_name} {direction} {role}")
                }),
        );
    }
    statements
}

/// Returns the statement's tables that are certainly replicated if the replica has them. New tables and
/// views are excluded, because one of the replica's own tables could have the same name.
#[must_use]
pub fn altered_tables(tag: &str, effects: &Effects) -> Vec<TableName> {
    let is_new = matches!(tag, "CREATE TABLE" | "CREATE SCHEMA");
    let objects = effects
        .objects
        .iter()
        .filter(|it| !is_new && !it.is_uncapturable);
    objects.filter_map(Object::relation).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::effects::Rights;

    fn privilege(role: &str, privilege: &str) -> Privilege {
        Privilege {
            role: role.to_owned(),
            kind: "TABLE".to_owned(),
            name: "t".to_owned(),
            identity: "s.t".to_owned(),
            privilege: privilege.to_owned(),
        }
    }

    #[test]
    fn different_roles_have_different_stand_ins_that_postgres_does_not_truncate() {
        let long = "a".repeat(62);
        let roles = [
            "app",
            "App",
            "é",
            &long[..50],
            &long[..51],
            &format!("{long}b"),
            &format!("{long}c"),
        ];
        let names = BTreeSet::from(roles.map(stand_in));
        assert_eq!(names.len(), roles.len());
        assert!(names.iter().all(|it| it.is_ascii() && it.len() <= 63));
        // Replicas store these names.
        assert_eq!(stand_in("app"), "pgcapture_as_app");
        assert_eq!(
            stand_in("é"),
            "pgcapture_for_4a99557e4033c3539de2eb65472017ca"
        );
    }

    #[test]
    fn only_the_author_and_the_new_owners_get_recorded_privileges() {
        let rights = Rights {
            roles: vec!["heir".to_owned(), "team".to_owned()],
            schemas: [("s".to_owned(), "dba".to_owned())].into(),
            privileges: ["app", "heir", "team"]
                .map(|role| privilege(role, "SELECT"))
                .into(),
            ..Rights::default()
        };
        let effects = Effects {
            rights,
            ..Effects::default()
        };
        let setup = Setup::of(
            "app",
            "ALTER TABLE t OWNER TO heir",
            Some(&effects),
            &["s", "other"],
        );
        assert_eq!(setup.roles, ["heir", "app"].map(stand_in));
        assert_eq!(
            setup.privileges,
            ["app", "heir"].map(|role| privilege(&stand_in(role), "SELECT"))
        );
        let owners = Vec::from_iter(setup.new_schemas.into_values());
        assert_eq!(owners, ["app", "dba"].map(stand_in));
    }

    #[test]
    fn the_objects_of_a_vanished_role_move_only_to_a_claimant() {
        let owned = |identity: &str, owner: &str| OwnedObject {
            identity: identity.to_owned(),
            owner: owner.to_owned(),
            ..OwnedObject::default()
        };
        let misplaced = [
            owned("a", REPLAY_ROLE),
            owned("b", "old"),
            owned("dropped", REPLAY_ROLE),
        ];
        let on_source = [owned("a", "app"), owned("b", "new")];
        let moved = [owned("a", &stand_in("app")), owned("b", &stand_in("new"))];
        assert_eq!(owner_changes(&misplaced, &on_source, &[]), moved[..1]);
        assert_eq!(
            owner_changes(&misplaced, &on_source, &["new".to_owned()]),
            moved
        );
    }

    #[test]
    fn a_grant_is_revoked_only_if_the_source_may_revoke_to_lack_it() {
        let table = [Securable {
            kind: "TABLE".to_owned(),
            identity: "s.t".to_owned(),
            sql_name: "s.t".to_owned(),
            owner: "owner".to_owned(),
            privileges: ["SELECT", "INSERT", "DELETE"].map(str::to_owned).into(),
            grants: [("a", "SELECT"), ("b", "SELECT")]
                .map(|it| (it.0.to_owned(), it.1.to_owned()))
                .into(),
        }];
        let wanted = [
            ("a", "SELECT"),
            ("a", "INSERT"),
            ("a", "DELETE"),
            ("a", "TRUNCATE"),
            ("owner", "SELECT"),
        ];
        let wanted = wanted.map(|it| privilege(it.0, it.1));
        let grant = r#"GRANT DELETE, INSERT ON TABLE s.t TO "a""#;
        assert_eq!(privilege_changes(&table, &wanted, |_, _| false), [grant]);
        let revoke = r#"REVOKE SELECT ON TABLE s.t FROM "b""#;
        assert_eq!(
            privilege_changes(&table, &wanted, |_, _| true),
            [grant, revoke]
        );
    }

    /// The role `app` exists on the source and `gone` does not. The stand-ins of both own objects.
    fn roles() -> Roles {
        let on_source = ["app", "idle"].map(str::to_owned);
        Roles::new(on_source, ["app", "gone"].map(stand_in))
    }

    #[test]
    fn a_lagging_replica_keeps_the_grants_that_the_source_cannot_confirm() {
        let object = |kind: &str| Securable {
            kind: kind.to_owned(),
            ..Securable::default()
        };
        let may_revoke = |kind, role, owner: Option<&str>| {
            roles().may_revoke(&object(kind), &stand_in(role), owner)
        };
        assert!(may_revoke("TABLE", "app", Some("other")));
        // The object was renamed, the role has become its owner, or the role was dropped.
        assert!(!may_revoke("TABLE", "app", None));
        assert!(!may_revoke("TABLE", "app", Some("app")));
        assert!(!may_revoke("TABLE", "gone", Some("other")));
        // The source lists an owner's privileges on its schema.
        assert!(may_revoke("SCHEMA", "app", Some("app")));
        assert!(may_revoke("TABLE", "idle", None));
    }

    #[test]
    fn a_stand_in_is_retired_when_it_has_neither_a_role_nor_an_object() {
        let retired = ["app", "gone", "idle", "old"].map(|it| roles().is_retired(&stand_in(it)));
        assert_eq!(retired, [false, false, false, true]);
        assert_eq!(roles().holders(), ["app"]);
    }
}
