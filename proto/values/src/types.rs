//! The user-defined types and object names of a source database.

use std::collections::HashMap;

use pgcapture_proto::admin::v1::TypeLayout;

use crate::oid;

/// Type layouts and object names. Built-in types need no layout.
#[derive(Debug, Default)]
pub struct Types {
    layouts: HashMap<u32, TypeLayout>,
    /// The lowest key of `layouts`. Built-in types have lower OIDs, so they need no hash lookup.
    lowest_oid: u32,
    names: HashMap<(u32, u32), String>,
}

impl Types {
    pub fn add_layouts(&mut self, layouts: impl IntoIterator<Item = TypeLayout>) {
        let layouts = layouts.into_iter().map(|layout| (layout.oid, layout));
        self.layouts.extend(layouts);
        self.lowest_oid = self.layouts.keys().copied().min().unwrap_or(0);
    }

    /// Records the name of the object `oid`, as a value of the OID alias type `type_oid`.
    pub fn add_name(&mut self, type_oid: u32, oid: u32, name: String) {
        self.names.insert((type_oid, oid), name);
    }

    /// Returns whether `oid` is a type such as `regclass`, whose values are shown as object names.
    #[must_use]
    pub const fn is_oid_alias(oid: u32) -> bool {
        matches!(
            oid,
            oid::REGPROC
                | oid::REGPROCEDURE
                | oid::REGOPER
                | oid::REGOPERATOR
                | oid::REGCLASS
                | oid::REGTYPE
                | oid::REGCONFIG
                | oid::REGDICTIONARY
                | oid::REGNAMESPACE
                | oid::REGROLE
                | oid::REGCOLLATION
        )
    }

    /// Returns the base type of a domain, or `oid` itself for any other type.
    #[must_use]
    #[inline]
    pub fn base(&self, oid: u32) -> u32 {
        let mut base = oid;
        // Domains can be nested. The bound prevents an endless loop on a corrupt response.
        for _ in 0..32 {
            match self.layout(base) {
                Some(layout) if layout.kind == "d" => base = layout.made_of,
                _ => break,
            }
        }
        base
    }

    /// Returns the layout of a user-defined type.
    #[must_use]
    #[inline]
    pub fn layout(&self, oid: u32) -> Option<&TypeLayout> {
        if oid < self.lowest_oid {
            return None;
        }
        self.layouts.get(&oid)
    }

    /// Returns the name of an object.
    #[must_use]
    pub fn name(&self, type_oid: u32, oid: u32) -> Option<&str> {
        self.names.get(&(type_oid, oid)).map(String::as_str)
    }
}

/// Returns the subtype OID of a built-in range or multirange type.
pub(crate) const fn range_subtype(range: u32) -> Option<u32> {
    Some(match range {
        oid::INT4RANGE | oid::INT4MULTIRANGE => oid::INT4,
        oid::NUMRANGE | oid::NUMMULTIRANGE => oid::NUMERIC,
        oid::TSRANGE | oid::TSMULTIRANGE => oid::TIMESTAMP,
        oid::TSTZRANGE | oid::TSTZMULTIRANGE => oid::TIMESTAMPTZ,
        oid::DATERANGE | oid::DATEMULTIRANGE => oid::DATE,
        oid::INT8RANGE | oid::INT8MULTIRANGE => oid::INT8,
        _ => return None,
    })
}
