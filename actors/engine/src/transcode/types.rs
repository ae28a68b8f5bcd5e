//! Where texts lie in the binary form of each type.

use std::collections::HashMap;

/// Layout of a type's binary form, as far as texts in the database's encoding are in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// No text.
    Opaque,
    /// All of it: text, names, json, xml, labels of enums.
    Text,
    /// A byte that tells the version, then text: jsonb, jsonpath, ltree.
    VersionedText,
    /// A domain: as its base type.
    Domain(u32),
    /// An array; it names the type of its elements.
    Array,
    /// A composite; it names the types of its members.
    Composite,
    /// A range, with the type of its bounds.
    Range(u32),
    /// Several ranges, with the type of a bound.
    Multirange(u32),
    /// Keys and values.
    Hstore,
    /// Words and their places.
    Tsvector,
    /// Words and operators.
    Tsquery,
}

impl Shape {
    /// Finds the layout of a type by its kind (`pg_type.typtype`), the name of its send function, and
    /// the type that it is made of (base type of a domain, subtype of a range).
    #[must_use]
    pub fn of(kind: &str, send: &str, made_of: u32) -> Self {
        match (kind, send) {
            ("d", _) => Self::Domain(made_of),
            ("r", _) => Self::Range(made_of),
            ("m", _) => Self::Multirange(made_of),
            ("c", _) => Self::Composite,
            ("e", _) => Self::Text,
            (
                _,
                "textsend" | "varcharsend" | "bpcharsend" | "namesend" | "unknownsend"
                | "json_send" | "xml_send" | "cstring_send" | "citextsend",
            ) => Self::Text,
            (_, "jsonb_send" | "jsonpath_send" | "ltree_send" | "lquery_send" | "ltxtq_send") => {
                Self::VersionedText
            }
            (_, "array_send") => Self::Array,
            (_, "hstore_send") => Self::Hstore,
            (_, "tsvectorsend") => Self::Tsvector,
            (_, "tsquerysend") => Self::Tsquery,
            _ => Self::Opaque,
        }
    }
}

/// The layouts of a database's types.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shapes {
    known: HashMap<u32, Shape>,
    /// Types that are to be named by another OID.
    pub(super) renumbered: HashMap<u32, u32>,
}

impl Shapes {
    /// Tells whether a type is known.
    #[must_use]
    pub fn has(&self, oid: u32) -> bool {
        self.known.contains_key(&oid)
    }

    pub(super) fn insert(&mut self, oid: u32, shape: Shape) {
        self.known.insert(oid, shape);
    }

    pub(super) fn of(&self, oid: u32) -> Shape {
        self.known.get(&oid).copied().unwrap_or(Shape::Opaque)
    }
}

impl FromIterator<(u32, Shape)> for Shapes {
    fn from_iter<T: IntoIterator<Item = (u32, Shape)>>(types: T) -> Self {
        Self {
            known: types.into_iter().collect(),
            renumbered: HashMap::new(),
        }
    }
}
