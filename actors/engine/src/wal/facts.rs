//! What the log reader is told of a database: rows of its catalog, all read in one snapshot.
//!
//! Each comes with its `writers`: the transactions that wrote it, as far as they are recent enough to matter.

use std::collections::BTreeMap;

use crate::lsn::Lsn;

/// Tells whether a transaction id is older than another; they count in a circle.
pub(super) const fn precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}

/// Objects from this OID on were made after `initdb`.
const FIRST_NORMAL_OID: u32 = 16_384;

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// When they were read.
    pub snapshot: Snapshot,
    /// What is published.
    pub publication: Publication,
    /// Everything that has rows or a row type and is not temporary, by OID.
    pub classes: BTreeMap<u32, Class>,
    /// The attributes of published tables and of composite types in order, dropped ones too.
    pub attributes: BTreeMap<u32, Vec<Attribute>>,
    /// Their types, and what those are made of.
    pub types: BTreeMap<u32, Type>,
}

/// Which transactions had ended when the facts were read.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The first one that had not, and none after it.
    pub xmax: u32,
    /// Earlier ones that had not.
    pub running: Vec<u32>,
    /// Every commit that it sees lies before.
    pub horizon: Lsn,
}

impl Snapshot {
    /// Tells whether a transaction that has committed is visible.
    #[must_use]
    pub fn sees(&self, top_xid: u32) -> bool {
        precedes(top_xid, self.xmax) && !self.running.contains(&top_xid)
    }
}

/// A row of `pg_publication`, with what belongs to it.
#[derive(Clone, Debug, Default)]
pub struct Publication {
    /// `FOR ALL TABLES`.
    pub is_for_all: bool,
    /// `publish_via_partition_root`.
    pub is_via_root: bool,
    /// Whether stored generated columns are published without being listed.
    pub has_generated: bool,
    /// The letters of pgoutput for the published operations, of `IUDT`.
    pub operations: String,
    /// Its tables by OID.
    pub tables: BTreeMap<u32, Member>,
    /// Its schemas by OID.
    pub schemas: BTreeMap<u32, Member>,
    /// Whether it is certain that nothing was taken out of it since the slot's position.
    pub has_lost_none: bool,
    /// See the module.
    pub writers: Vec<u32>,
}

/// A table or schema of a publication.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The numbers of its column list.
    pub columns: Option<Vec<u32>>,
    /// Whether it has a row filter.
    pub is_filtered: bool,
    /// See the module.
    pub writers: Vec<u32>,
}

/// A file of a database, by which the log names a relation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileNode {
    /// `relfilenode`.
    pub number: u32,
    /// Never 0: the database's default is named.
    pub tablespace: u32,
}

/// A row of `pg_class`.
#[derive(Clone, Debug, Default)]
pub struct Class {
    /// Its OID.
    pub oid: u32,
    /// `relkind`.
    pub kind: char,
    /// OID of its schema.
    pub schema_oid: u32,
    /// Name of its schema.
    pub schema: String,
    /// Its name.
    pub name: String,
    /// Where its rows are.
    pub file: FileNode,
    /// Whether its rows are stored by a table access method other than `heap`.
    pub has_other_method: bool,
    /// The table that it is a partition of.
    pub parent: Option<u32>,
    /// `relreplident`.
    pub identity: char,
    /// The column numbers of the index that is its replica identity.
    pub key: Option<Vec<u32>>,
    /// Whether it is half detached, or that index is not valid.
    pub is_unsettled: bool,
    /// See the module; those of its schema, that index and its place in the parent too.
    pub writers: Vec<u32>,
}

/// How a value lies in a tuple.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// Its bytes; -1 when it says that itself.
    pub length: i16,
    /// 1, 2, 4 or 8.
    pub alignment: u8,
}

/// A row of `pg_attribute`.
#[derive(Clone, Debug, Default)]
pub struct Attribute {
    /// Its name.
    pub name: String,
    /// 0 for one that was dropped.
    pub type_oid: u32,
    /// `atttypmod`.
    pub modifier: i32,
    /// How it is stored.
    pub storage: Storage,
    /// `attgenerated`, where it is generated.
    pub generated: Option<char>,
    /// The binary form of its value in rows that are older than it.
    pub missing: Option<Vec<u8>>,
    /// See the module.
    pub writers: Vec<u32>,
}

/// A row of `pg_type`.
#[derive(Clone, Debug, Default)]
pub struct Type {
    /// Its send function where that is PostgreSQL's own for it; `domain` for a domain.
    pub send: String,
    /// How it is stored.
    pub storage: Storage,
    /// The base of a domain, the element of an array, the bound of a range or multirange.
    pub inner: Option<u32>,
    /// The class of a composite.
    pub class: Option<u32>,
    /// The labels of an enum by OID.
    pub labels: BTreeMap<u32, String>,
    /// See the module; those of its labels too.
    pub writers: Vec<u32>,
}

/// What a change of a catalog may mean for the facts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Nothing,
    /// Something for the relations and types that its commit invalidates.
    Relations,
    Anything,
}

impl Class {
    /// Says what it means when a row of this is written.
    pub(super) fn scope(&self) -> Scope {
        match self.name.as_str() {
            _ if self.oid >= FIRST_NORMAL_OID => Scope::Nothing,
            "pg_class" | "pg_attribute" | "pg_index" | "pg_inherits" | "pg_type" => {
                Scope::Relations
            }
            "pg_namespace" | "pg_enum" => Scope::Anything,
            name if name.starts_with("pg_publication") => Scope::Anything,
            _ => Scope::Nothing,
        }
    }

    /// Tells whether a publication can have its rows.
    pub(super) const fn is_publishable(&self) -> bool {
        matches!(self.kind, 'r' | 'p') && self.oid >= FIRST_NORMAL_OID
    }
}

impl Facts {
    /// Returns a table and those that it is a partition of, upwards.
    pub(super) fn lineage<'a>(&'a self, class: &'a Class) -> impl Iterator<Item = &'a Class> {
        std::iter::successors(Some(class), |class| self.classes.get(&class.parent?))
    }

    /// Returns what the publication says of this very table and of its schema.
    pub(super) fn members(&self, class: &Class) -> impl Iterator<Item = &Member> + use<'_> {
        let Publication {
            tables, schemas, ..
        } = &self.publication;
        tables
            .get(&class.oid)
            .into_iter()
            .chain(schemas.get(&class.schema_oid))
    }

    /// Returns the table under whose name the rows of one are published (`get_rel_sync_entry`).
    pub(super) fn published_as<'a>(&'a self, class: &'a Class) -> Option<&'a Class> {
        let publication = &self.publication;
        let is_member = |it: &&Class| publication.is_for_all || self.members(it).next().is_some();
        let top = self.lineage(class).filter(is_member).last()?;
        (class.is_publishable() && (class.kind != 'p' || publication.is_via_root))
            .then_some(if publication.is_via_root { top } else { class })
    }

    /// Returns the classes whose attributes are needed and not there yet.
    #[must_use]
    pub fn lacking_attributes(&self) -> Vec<u32> {
        let tables = self.classes.values();
        let tables = tables.filter_map(|class| Some([class.oid, self.published_as(class)?.oid]));
        let composites = self.types.values().filter_map(|it| it.class);
        lacking(tables.flatten().chain(composites), &self.attributes)
    }

    /// Returns the types that are needed and not there yet.
    #[must_use]
    pub fn lacking_types(&self) -> Vec<u32> {
        let columns = self.attributes.values().flatten().map(|it| it.type_oid);
        let inner = self.types.values().filter_map(|it| it.inner);
        lacking(columns.chain(inner), &self.types)
    }
}

fn lacking<T>(needed: impl Iterator<Item = u32>, known: &BTreeMap<u32, T>) -> Vec<u32> {
    let mut oids: Vec<_> = needed.filter(|oid| !known.contains_key(oid)).collect();
    oids.sort_unstable();
    oids.dedup();
    oids
}
