//! Decides which unused extensions, enums, sequences and routines a replica without the whole schema gets.
//!
//! No captured table needs such an object yet, but a replica that lacks it halts at the first migration that uses it. The
//! copy takes only those that the replica is likely to accept.

use std::collections::{BTreeMap, BTreeSet};

use super::ObjectId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnusedKind {
    Enum,
    Sequence,
    Extension,
    Routine,
}

/// An object of the source that no copied table depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusedObject {
    pub id: ObjectId,
    pub kind: UnusedKind,
    pub schema: String,
    pub name: String,
    /// The qualified names of the object, or of the members of an extension.
    pub names: Vec<String>,
    /// The objects that must be copied too, other than its schema.
    pub requires: Vec<ObjectId>,
    /// Whether creating it does more than add definitions, as with an extension that has tables or event triggers.
    pub has_side_effects: bool,
}

/// The facts about a replica that decide whether it accepts an [`UnusedObject`]. They ignore the objects of an unfinished
/// copy, so that a resumed copy makes the same choice.
#[derive(Clone, Debug, Default)]
pub struct ReplicaCatalog {
    /// The schema of each installed extension.
    pub installed_extensions: BTreeMap<String, String>,
    /// The trusted extensions that the server offers, and that require no other extension.
    pub trusted_extensions: BTreeSet<String>,
    /// The schemas that are private and not empty, or in which the replica's role cannot create objects.
    pub closed_schemas: BTreeSet<String>,
    /// The qualified names of types, relations, routines and operators.
    pub taken_names: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum UnusedChoice {
    Copy,
    /// The replica has the extension already.
    Present,
    /// Holds the object's name and the reason.
    Omit(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnusedSelection {
    pub copied: Vec<UnusedObject>,
    /// Describes each object that the replica could reject.
    pub omitted: Vec<String>,
}

impl ReplicaCatalog {
    /// Selects the objects that the replica accepts, and that require only each other and the `needed` objects.
    #[must_use]
    pub fn select(
        &self,
        objects: Vec<UnusedObject>,
        needed: &BTreeSet<ObjectId>,
    ) -> UnusedSelection {
        let mut selection = UnusedSelection::default();
        for object in objects {
            match self.choose(&object) {
                UnusedChoice::Copy => selection.copied.push(object),
                UnusedChoice::Present => {}
                UnusedChoice::Omit(description) => selection.omitted.push(description),
            }
        }
        loop {
            let ids = BTreeSet::from_iter(selection.copied.iter().map(|it| it.id));
            let count = selection.copied.len();
            selection.copied.retain(|it| {
                it.requires
                    .iter()
                    .all(|id| ids.contains(id) || needed.contains(id))
            });
            if selection.copied.len() == count {
                return selection;
            }
        }
    }

    fn choose(&self, object: &UnusedObject) -> UnusedChoice {
        let UnusedObject { schema, name, .. } = object;
        let is_extension = object.kind == UnusedKind::Extension;
        let installed_in = self.installed_extensions.get(name).filter(|_| is_extension);
        let taken = object
            .names
            .iter()
            .find(|it| self.taken_names.contains(*it));
        let obstacle = if installed_in.is_some_and(|it| it != schema) {
            Some("it is in another schema on the replica".to_owned())
        } else if object.has_side_effects || is_extension && !self.trusted_extensions.contains(name)
        {
            Some("an administrator must install it".to_owned())
        } else if self.closed_schemas.contains(schema) {
            Some(format!(
                "schema {schema} is private on the replica, or its role lacks CREATE there"
            ))
        } else {
            taken
                .filter(|_| installed_in.is_none())
                .map(|it| format!("the replica has its own {it}"))
        };
        let label = match object.kind {
            UnusedKind::Enum => format!("type {schema}.{name}"),
            UnusedKind::Sequence => format!("sequence {schema}.{name}"),
            UnusedKind::Extension => format!("extension {name}"),
            UnusedKind::Routine => format!("routine {schema}.{name}"),
        };
        match obstacle {
            // Copying an installed extension changes nothing, but lets the routines that require it be copied.
            None => UnusedChoice::Copy,
            Some(_) if installed_in == Some(schema) => UnusedChoice::Present,
            Some(reason) => UnusedChoice::Omit(format!("{label} ({reason})")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(kind: UnusedKind, schema: &str, name: &str) -> UnusedObject {
        UnusedObject {
            id: (0, 0),
            kind,
            schema: schema.to_owned(),
            name: name.to_owned(),
            names: vec![format!("{schema}.{name}")],
            requires: Vec::new(),
            has_side_effects: false,
        }
    }

    fn catalog() -> ReplicaCatalog {
        let installed = ["citext", "postgis"].map(|it| (it.to_owned(), "public".to_owned()));
        ReplicaCatalog {
            installed_extensions: installed.into(),
            trusted_extensions: ["citext", "hstore", "ltree"].map(String::from).into(),
            closed_schemas: ["private".to_owned()].into(),
            taken_names: ["public.citext", "public.ltree"].map(String::from).into(),
        }
    }

    #[test]
    fn an_object_is_copied_unless_the_replica_could_reject_it() {
        use UnusedKind::{Enum, Extension, Sequence};
        for (kind, schema, name, reason) in [
            (Enum, "public", "mood", None),
            (Sequence, "public", "postgis", None),
            (Extension, "new", "hstore", None),
            (Extension, "public", "citext", None),
            (Enum, "public", "citext", Some("its own public.citext")),
            (Extension, "public", "ltree", Some("its own public.ltree")),
            (Extension, "new", "citext", Some("in another schema")),
            (Extension, "private", "hstore", Some("schema private is")),
            (Extension, "public", "dblink", Some("administrator")),
        ] {
            match (catalog().choose(&object(kind, schema, name)), reason) {
                (UnusedChoice::Copy, None) => {}
                (UnusedChoice::Omit(text), Some(reason)) if text.contains(reason) => {}
                (choice, _) => panic!("{schema}.{name}: {choice:?}"),
            }
        }
    }

    #[test]
    fn a_routine_is_copied_only_with_all_that_it_requires() {
        let routine = |id, requires: &[u32]| UnusedObject {
            id: (0, id),
            requires: requires.iter().map(|it| (0, *it)).collect(),
            ..object(UnusedKind::Routine, "public", "f")
        };
        let (needed, missing) = (8, 9);
        let objects = vec![
            routine(1, &[2]),
            routine(2, &[missing]),
            routine(3, &[4]),
            routine(4, &[3, needed]),
        ];
        let copied = catalog().select(objects, &[(0, needed)].into()).copied;
        assert_eq!(Vec::from_iter(copied.iter().map(|it| it.id.1)), [3, 4]);
    }

    #[test]
    fn an_extension_with_side_effects_is_left_to_the_administrator() {
        let choice = |name| {
            catalog().choose(&UnusedObject {
                has_side_effects: true,
                ..object(UnusedKind::Extension, "public", name)
            })
        };
        assert!(matches!(choice("hstore"), UnusedChoice::Omit(_)));
        assert_eq!(choice("postgis"), UnusedChoice::Present);
    }
}
