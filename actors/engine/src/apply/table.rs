//! What an applier must know of a table that it writes to.

use std::collections::HashMap;

use super::guard::Guard;

/// From here on OIDs are those of users' objects, which every database counts for itself.
pub const FIRST_USER_OID: u32 = 16_384;

/// Types hold each other to this depth at most; a deeper one goes as it is, and the server refuses it.
const DEPTH_MAX: u32 = 16;

/// A table of the database that is applied to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// Schema.
    pub schema: String,
    /// Name.
    pub name: String,
    /// Its columns.
    pub columns: Vec<Column>,
    /// Columns by which a row is found where the log does not name them: the primary key, else another unique
    /// one without NULLs. May be empty.
    pub key: Vec<String>,
    /// It has partitions, which hold the rows.
    pub is_partitioned: bool,
    /// It has more than one unique index, or an exclusion constraint: rows with different keys can be in each
    /// other's way.
    pub is_strict: bool,
    /// Triggers fire for what an applier does.
    pub has_triggers: bool,
    /// It has `REPLICA IDENTITY FULL`, as the source has then.
    pub has_full_identity: bool,
    /// Set if the table is written as its owner. The types of its columns are then those as which values are bound.
    pub guard: Option<Guard>,
    /// The table needs a guard before a row is inserted that lacks one of these columns.
    pub unsafe_defaults: Vec<String>,
}

/// A column of such a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Column {
    /// Name.
    pub name: String,
    /// Type.
    pub type_oid: u32,
    /// Type of an array of it; 0 when there is none.
    pub array_oid: u32,
    /// The type's name in SQL.
    pub type_name: String,
    /// The type is only taken as text.
    pub is_text_only: bool,
    /// What values need before they are sent.
    pub form: Form,
    /// The server computes it.
    pub is_generated: bool,
    /// `GENERATED ALWAYS AS IDENTITY`: an UPDATE may not set it.
    pub is_always_identity: bool,
    /// How values are compared when the operator is not in `pg_catalog`, as for `citext`.
    pub equality: Option<Equality>,
}

/// The equality operator of a type's default B-tree operator class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Equality {
    /// The operator in SQL, such as `OPERATOR(public.=)`.
    pub operator: String,
    /// The type of its operands in SQL.
    pub type_name: String,
}

impl Table {
    /// Returns a column by its name.
    #[must_use]
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}

/// Whether numbers of types stand in a value, which every database counts for itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// None does.
    #[default]
    Plain,
    /// An array names the type of its elements.
    Array(u32, Box<Form>),
    /// A composite names the types of its members.
    Composite(Vec<(u32, Form)>),
}

/// What a type of the database is made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MadeOf {
    /// An array of this type.
    Elements(u32),
    /// Members of these types.
    Members(Vec<u32>),
    /// A domain over this type.
    Base(u32),
}

impl Form {
    /// Returns the form of a type; `types` has all that are made of others.
    #[must_use]
    pub fn of(type_oid: u32, types: &HashMap<u32, MadeOf>) -> Self {
        Self::within(type_oid, types, DEPTH_MAX)
    }

    fn within(type_oid: u32, types: &HashMap<u32, MadeOf>, depth: u32) -> Self {
        let Some(depth) = depth.checked_sub(1) else {
            return Self::Plain;
        };
        match types.get(&type_oid) {
            None => Self::Plain,
            Some(MadeOf::Base(base)) => Self::within(*base, types, depth),
            Some(MadeOf::Elements(element)) => {
                let form = Self::within(*element, types, depth);
                if form.is_plain() && *element < FIRST_USER_OID {
                    return Self::Plain;
                }
                Self::Array(*element, Box::new(form))
            }
            Some(MadeOf::Members(members)) => {
                let member = |oid: &u32| (*oid, Self::within(*oid, types, depth));
                Self::Composite(members.iter().map(member).collect())
            }
        }
    }

    /// Tells whether values go as they are.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        matches!(self, Self::Plain)
    }

    /// Tells whether values are composites, or arrays of them.
    #[must_use]
    pub fn has_composite(&self) -> bool {
        match self {
            Self::Plain => false,
            Self::Array(_, element) => element.has_composite(),
            Self::Composite(_) => true,
        }
    }

    /// Appends a value with the numbers of this database's types. One that is not laid out as expected goes as it
    /// is: the server says what is wrong with it.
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
                // Dimensions, whether there are NULLs, the element's type, and each dimension's size and bound.
                let (head, rest) = value.split_at_checked(8)?;
                let (_, rest) = rest.split_at_checked(4)?;
                let dimensions = u32::from_be_bytes(*head.first_chunk()?);
                let sizes = usize::try_from(dimensions).ok()?.checked_mul(8)?;
                let (sizes, mut rest) = rest.split_at_checked(sizes)?;
                out.extend_from_slice(head);
                out.extend_from_slice(&element.to_be_bytes());
                out.extend_from_slice(sizes);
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

    /// Takes a value with its length before it; -1 is NULL.
    fn rewrite_part(&self, rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let Ok(bytes) = usize::try_from(i32::from_be_bytes(*length)) else {
            out.extend_from_slice(length);
            *rest = after;
            return Some(());
        };
        let (value, after) = after.split_at_checked(bytes)?;
        *rest = after;
        // Numbers have the same length everywhere.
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
    fn numbers_of_types_become_those_of_the_database() {
        let types = HashMap::from([
            (20_001, MadeOf::Elements(20_000)),
            (20_000, MadeOf::Members(vec![23, 20_002])),
            (20_003, MadeOf::Base(1007)),
            (1007, MadeOf::Elements(23)),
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
