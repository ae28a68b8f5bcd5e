//! Describes where the binary format of each type contains text.

use std::collections::HashMap;

/// Maximum number of dropped types that are remembered. Every temporary table has a type, so they could otherwise
/// accumulate without bound.
const DROPPED_MAX: usize = 100_000;

/// The layout of a type's binary format, in enough detail to find text in the database's encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Contains no text.
    Opaque,
    /// The whole value is text: `text`, `name`, `json`, `xml` and enum labels.
    Text,
    /// A version byte followed by text: `jsonb`, `jsonpath` and `ltree`.
    VersionedText,
    /// A domain over this base type.
    Domain(u32),
    /// An array. The value contains its element type's OID.
    Array,
    /// A composite. The value contains its members' type OIDs.
    Composite,
    /// A range whose bounds have this type.
    Range(u32),
    /// A multirange whose bounds have this type.
    Multirange(u32),
    /// Keys and values.
    Hstore,
    /// Lexemes and their positions.
    Tsvector,
    /// Lexemes and operators.
    Tsquery,
}

impl Shape {
    /// Determines a type's layout from its `pg_type.typtype` and the name of its send function.
    /// `made_of` is the base type of a domain or the subtype of a range.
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
    /// Replacements for the type OIDs inside values.
    pub(super) renumbered: HashMap<u32, u32>,
}

impl Shapes {
    #[must_use]
    pub fn has(&self, oid: u32) -> bool {
        self.known.contains_key(&oid)
    }

    pub(super) fn add_dropped(&mut self, earlier: Self) {
        if earlier.known.len() <= self.known.len() + DROPPED_MAX {
            let current = std::mem::replace(&mut self.known, earlier.known);
            self.known.extend(current);
        }
    }

    pub(super) fn insert(&mut self, oid: u32, shape: Shape) {
        self.known.insert(oid, shape);
    }

    pub(super) fn get(&self, oid: u32) -> Option<Shape> {
        self.known.get(&oid).copied()
    }

    pub(super) fn of(&self, oid: u32) -> Shape {
        self.get(oid).unwrap_or(Shape::Opaque)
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
