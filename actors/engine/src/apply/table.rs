//! The applier's description of a replica table, and the rewriting of type OIDs inside binary
//! values.

use std::{collections::HashMap, hash::BuildHasher, iter::successors};

use pgcapture_values::{array::RawArray, oid};

use super::guard::Guard;

/// The first OID of a type that is not built in. OIDs from here on differ between databases. Those of the types in
/// `information_schema` differ only between major versions.
pub const FIRST_USER_OID: u32 = 10_000;

/// Maximum nesting depth of types. A deeper value is sent unchanged, and the server rejects it.
const DEPTH_MAX: u32 = 16;

/// A table on the logical replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub schema: String,
    pub name: String,
    pub columns: Vec<Column>,
    /// Columns that locate a row when the change log marks no key: the primary key, or else a
    /// unique key without nullable columns. May be empty.
    pub key: Vec<String>,
    /// Whether the rows are stored in partitions.
    pub is_partitioned: bool,
    /// Whether rows with different keys can conflict, because the table has more than one unique
    /// index or an exclusion constraint.
    pub is_strict: bool,
    /// Whether any trigger fires on the applier's writes.
    pub has_triggers: bool,
    /// Whether the table has `REPLICA IDENTITY FULL`, in which case the source table has it too.
    pub has_full_identity: bool,
    /// Set if the table is written as its owner. The column types are then the types used to bind
    /// values.
    pub guard: Option<Guard>,
    /// The table needs a guard before any INSERT that omits one of these columns.
    pub unsafe_defaults: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub type_oid: u32,
    /// OID of the array type with this element type, or 0 if there is none.
    pub array_oid: u32,
    /// The type's name as written in SQL.
    pub type_name: String,
    /// Whether the type accepts only text format.
    pub is_text_only: bool,
    /// Whether a stored value's bytes can differ from those of the same value in the stream. See [`has_varying_bytes`].
    pub has_varying_bytes: bool,
    /// The OID rewriting that values need before they are sent.
    pub form: Form,
    /// Whether this is a generated column, which the server computes.
    pub is_generated: bool,
    /// Whether the column is `GENERATED ALWAYS AS IDENTITY`, which UPDATE cannot set.
    pub is_always_identity: bool,
    /// The equality operator, if it is not in `pg_catalog`, as for `citext`, or needs a cast, as for a
    /// domain over an enum.
    pub equality: Option<Equality>,
}

impl Column {
    /// Returns whether UPDATE can assign a value to the column.
    pub(super) const fn is_settable(&self) -> bool {
        !self.is_generated && !self.is_always_identity
    }
}

/// The equality operator of a type's default B-tree operator class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Equality {
    /// The operator as written in SQL, such as `OPERATOR(public.=)`.
    pub operator: String,
    /// The operand type as written in SQL.
    pub type_name: String,
}

impl Table {
    #[must_use]
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}

/// Describes the type OIDs embedded in a binary value. They differ between databases and must be
/// rewritten.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// The value has no OIDs to rewrite.
    #[default]
    Plain,
    /// An array, which embeds its element type's OID.
    Array(u32, Box<Form>),
    /// A composite, which embeds the type OID of each member.
    Composite(Vec<(u32, Form)>),
}

/// The OIDs of the types that an array, composite or domain is built from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TypeStructure {
    /// An array of this type.
    Elements(u32),
    /// Members of these types.
    Members(Vec<u32>),
    /// A domain over this type.
    Base(u32),
}

/// Returns whether a stored value can have other bytes than the same value from the stream.
///
/// The bytes of a `tsquery` depend on whether it was written in text or binary format. PostgreSQL sends `xml` without
/// the usual declaration. An array keeps its null bitmap when its last NULL is overwritten. Domains over these types
/// count too.
#[must_use]
pub fn has_varying_bytes<S: BuildHasher>(
    type_oid: u32,
    is_array: bool,
    types: &HashMap<u32, TypeStructure, S>,
) -> bool {
    let parts = successors(Some(type_oid), |oid| match types.get(oid)? {
        TypeStructure::Base(part) | TypeStructure::Elements(part) => Some(*part),
        TypeStructure::Members(_) => None,
    });
    is_array
        || parts
            .take(DEPTH_MAX as usize)
            .any(|oid| matches!(oid, oid::TSQUERY | oid::XML))
}

impl Form {
    /// Returns the form of a type. `types` must contain every type that is built from other types.
    #[must_use]
    pub fn of(type_oid: u32, types: &HashMap<u32, TypeStructure>) -> Self {
        Self::within(type_oid, types, DEPTH_MAX)
    }

    fn within(type_oid: u32, types: &HashMap<u32, TypeStructure>, depth: u32) -> Self {
        let Some(depth) = depth.checked_sub(1) else {
            return Self::Plain;
        };
        match types.get(&type_oid) {
            None => Self::Plain,
            Some(TypeStructure::Base(base)) => Self::within(*base, types, depth),
            Some(TypeStructure::Elements(element)) => {
                let form = Self::within(*element, types, depth);
                if form.is_plain() && *element < FIRST_USER_OID {
                    return Self::Plain;
                }
                Self::Array(*element, Box::new(form))
            }
            Some(TypeStructure::Members(members)) => {
                let member = |oid: &u32| (*oid, Self::within(*oid, types, depth));
                Self::Composite(members.iter().map(member).collect())
            }
        }
    }

    /// Returns whether values are sent unchanged.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        matches!(self, Self::Plain)
    }

    /// Returns whether values are composites or arrays of composites.
    #[must_use]
    pub fn has_composite(&self) -> bool {
        match self {
            Self::Plain => false,
            Self::Array(_, element) => element.has_composite(),
            Self::Composite(_) => true,
        }
    }

    /// Appends `value` with its embedded type OIDs replaced by the replica's. A value with an
    /// unexpected layout is appended unchanged, so that the server reports the error.
    pub fn put(&self, value: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        if self.rewrite(value, out).is_none() {
            out.truncate(start);
            out.extend_from_slice(value);
        }
    }

    fn rewrite(&self, value: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::Plain => out.extend_from_slice(value),
            Self::Array(element, form) => {
                let array = RawArray::split(value)?;
                array.put_header(*element, out);
                let mut rest = array.data;
                while !rest.is_empty() {
                    form.rewrite_part(&mut rest, out)?;
                }
            }
            Self::Composite(members) => {
                let (count, mut rest) = value.split_first_chunk::<4>()?;
                if usize::try_from(u32::from_be_bytes(*count)).ok()? != members.len() {
                    return None;
                }
                out.extend_from_slice(count);
                for (oid, form) in members {
                    rest = rest.split_at_checked(4)?.1;
                    out.extend_from_slice(&oid.to_be_bytes());
                    form.rewrite_part(&mut rest, out)?;
                }
            }
        }
        Some(())
    }

    /// Consumes and rewrites one length-prefixed value. Length -1 is NULL.
    fn rewrite_part(&self, rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let Ok(bytes) = usize::try_from(i32::from_be_bytes(*length)) else {
            out.extend_from_slice(length);
            *rest = after;
            return Some(());
        };
        let (value, after) = after.split_at_checked(bytes)?;
        *rest = after;
        // Replacing OIDs does not change the length.
        out.extend_from_slice(length);
        self.rewrite(value, out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(value: Option<&[u8]>) -> Vec<u8> {
        let length = value.map_or(-1, |value| i32::try_from(value.len()).unwrap());
        [&length.to_be_bytes(), value.unwrap_or_default()].concat()
    }

    #[test]
    fn type_oids_are_rewritten_to_those_of_the_replica() {
        let types = HashMap::from([
            (20_001, TypeStructure::Elements(20_000)),
            (20_000, TypeStructure::Members(vec![23, 20_002])),
            (20_003, TypeStructure::Base(1007)),
            (1007, TypeStructure::Elements(23)),
        ]);
        assert_eq!(
            Form::of(20_003, &types),
            Form::Plain,
            "built-in types are the same"
        );
        let form = Form::of(20_001, &types);
        let array_of = |element: u32, mood: u32| {
            let row = [
                &2_u32.to_be_bytes()[..],
                &23_u32.to_be_bytes(),
                &part(Some(&[0, 0, 0, 9])),
            ];
            let row = [
                row.concat(),
                mood.to_be_bytes().to_vec(),
                part(Some(b"sad")),
            ]
            .concat();
            let head = [1, 1, element, 2, 1].map(u32::to_be_bytes).concat();
            [head, part(Some(&row)), part(None)].concat()
        };
        let mut out = vec![1];
        form.put(&array_of(30_000, 30_002), &mut out);
        assert_eq!(out[1..], array_of(20_000, 20_002));
        out.clear();
        form.put(b"damaged", &mut out);
        assert_eq!(out, b"damaged");
    }
}
