//! The system catalog rows that the WAL reader needs, all read in one snapshot.
//!
//! Each row comes with its `writers`: the IDs of the transactions that wrote it, limited to those
//! recent enough to matter.

use std::collections::BTreeMap;

use pgcapture_values::oid;

use crate::lsn::Lsn;

/// Returns whether `xid` is older than `other`, allowing for transaction ID wraparound.
pub(super) const fn precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}

/// Types that are always loaded, because a dropped or retyped column probably had one of them.
const COMMON_TYPES: [u32; 19] = [
    oid::BOOL,
    oid::BYTEA,
    oid::INT8,
    oid::INT2,
    oid::INT4,
    oid::FLOAT4,
    oid::FLOAT8,
    oid::NUMERIC,
    oid::TEXT,
    oid::BPCHAR,
    oid::VARCHAR,
    oid::DATE,
    oid::TIME,
    oid::TIMESTAMP,
    oid::TIMESTAMPTZ,
    oid::INTERVAL,
    oid::UUID,
    oid::JSON,
    oid::JSONB,
];

/// The catalog rows of one database.
#[derive(Clone, Debug, Default)]
pub struct CatalogRows {
    /// The snapshot in which the rows were read.
    pub snapshot: Snapshot,
    /// The recent transactions that wrote the row of `pg_database`. A new default tablespace moves
    /// files without changing their rows of `pg_class`.
    pub database_writers: Vec<u32>,
    pub publication: Publication,
    /// All non-temporary relations that have rows or a row type, by OID.
    pub classes: BTreeMap<u32, Class>,
    /// The attributes of published tables and composite types in column order, including dropped
    /// ones.
    pub attributes: BTreeMap<u32, Vec<Attribute>>,
    /// The attributes' types and their component types.
    pub types: BTreeMap<u32, Type>,
}

/// An MVCC snapshot: the transactions that had ended when the catalog was read.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// No transaction with this ID or a later one had ended.
    pub xmax: u32,
    /// Earlier transactions that were still running.
    pub running: Vec<u32>,
    /// Every commit that the snapshot sees is before this LSN.
    pub horizon: Lsn,
}

impl Snapshot {
    /// Returns whether a committed transaction is visible in the snapshot.
    #[must_use]
    pub fn sees(&self, top_xid: u32) -> bool {
        precedes(top_xid, self.xmax) && !self.running.contains(&top_xid)
    }
}

/// A row of `pg_publication` with its members.
#[derive(Clone, Debug, Default)]
pub struct Publication {
    /// `FOR ALL TABLES`.
    pub is_for_all: bool,
    /// `publish_via_partition_root`.
    pub is_via_root: bool,
    /// Whether stored generated columns are published without being listed.
    pub has_generated: bool,
    /// The published operations as pgoutput message letters, a subset of `IUDT`.
    pub operations: String,
    /// Member tables by OID.
    pub tables: BTreeMap<u32, Member>,
    /// Member schemas by OID.
    pub schemas: BTreeMap<u32, Member>,
    /// Whether it is certain that no member was removed since the slot's position.
    pub has_no_removals: bool,
    /// The recent transactions that wrote this row.
    pub writers: Vec<u32>,
}

/// A table or schema that is a member of a publication.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The attribute numbers in the column list, if there is one.
    pub columns: Option<Vec<u32>>,
    /// Whether the member has a row filter.
    pub is_filtered: bool,
    /// The recent transactions that wrote this row.
    pub writers: Vec<u32>,
}

/// A relation file within a database. WAL records identify relations this way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileNode {
    /// `relfilenode`.
    pub number: u32,
    /// The tablespace OID. Never 0: the database's default tablespace is given explicitly.
    pub tablespace: u32,
}

/// A row of `pg_class`.
#[derive(Clone, Debug, Default)]
pub struct Class {
    pub oid: u32,
    /// `relkind`.
    pub kind: char,
    pub schema_oid: u32,
    pub schema: String,
    pub name: String,
    pub file: FileNode,
    /// Whether the table uses a table access method other than `heap`.
    pub has_other_method: bool,
    /// The parent table, if this is a partition.
    pub parent: Option<u32>,
    /// `relreplident`.
    pub identity: char,
    /// The attribute numbers of the replica identity index.
    pub key: Option<Vec<u32>>,
    /// Whether the partition has a pending detach, or the replica identity index is invalid.
    pub is_unsettled: bool,
    /// The recent transactions that wrote this row, or the rows for its schema, replica identity
    /// index or link to its parent.
    pub writers: Vec<u32>,
}

/// How a value is stored in a tuple.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// The length in bytes, or -1 for a variable-length value.
    pub length: i16,
    /// 1, 2, 4 or 8.
    pub alignment: u8,
}

/// A row of `pg_attribute`.
#[derive(Clone, Debug, Default)]
pub struct Attribute {
    pub name: String,
    /// 0 for a dropped column.
    pub type_oid: u32,
    /// `atttypmod`.
    pub modifier: i32,
    pub storage: Storage,
    /// `attgenerated`, for a generated column.
    pub generated: Option<char>,
    /// The column's value in rows that predate the column, in binary format.
    pub missing: Option<Vec<u8>>,
    /// The recent transactions that wrote this row.
    pub writers: Vec<u32>,
}

/// A row of `pg_type`.
#[derive(Clone, Debug, Default)]
pub struct Type {
    /// The name of the send function if it is PostgreSQL's own for this type, or `domain` for a
    /// domain.
    pub send: String,
    /// The send function of an extension's base type.
    pub extension_send: Option<ExtensionFunction>,
    pub storage: Storage,
    /// The base type of a domain, the element type of an array, or the bound type of a range or
    /// multirange.
    pub inner: Option<u32>,
    /// The `pg_class` OID of a composite type.
    pub class: Option<u32>,
    /// The labels of an enum by OID.
    pub labels: BTreeMap<u32, Label>,
    /// The recent transactions that wrote this row.
    pub writers: Vec<u32>,
}

/// A row of `pg_enum`.
#[derive(Clone, Debug)]
pub struct Label {
    pub text: String,
    /// The recent transactions that wrote this row.
    pub writers: Vec<u32>,
}

/// A C function that belongs to an extension.
#[derive(Clone, Debug)]
pub struct ExtensionFunction {
    pub extension: String,
    pub version: String,
    pub symbol: String,
}

/// How much of the loaded catalog a system catalog write may invalidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Nothing,
    /// Only the relations and types in the commit's invalidation messages.
    Relations,
    Anything,
}

impl Class {
    /// Returns how much of the loaded catalog a write to this relation may invalidate.
    pub(super) fn scope(&self) -> Scope {
        match self.name.as_str() {
            _ if self.oid >= oid::FIRST_NORMAL => Scope::Nothing,
            "pg_class" | "pg_attribute" | "pg_index" | "pg_inherits" | "pg_type" => {
                Scope::Relations
            }
            "pg_namespace" | "pg_enum" => Scope::Anything,
            name if name.starts_with("pg_publication") => Scope::Anything,
            _ => Scope::Nothing,
        }
    }

    /// Returns whether a publication can include this relation.
    pub(super) const fn is_publishable(&self) -> bool {
        matches!(self.kind, 'r' | 'p') && self.oid >= oid::FIRST_NORMAL
    }
}

impl Attribute {
    /// Returns whether a publication without a column list sends this column.
    pub(super) fn is_sent(&self, has_generated: bool) -> bool {
        self.type_oid != 0 && self.generated.is_none_or(|it| it == 's' && has_generated)
    }
}

impl CatalogRows {
    /// Returns whether the publication's current table list includes every table that it has published. This covers the
    /// WAL that the slot retains, since the last change to the `pg_publication` row.
    pub(super) fn has_fixed_members(&self) -> bool {
        let publication = &self.publication;
        let is_plain_table = |oid| self.classes.get(oid).is_some_and(|it| it.kind == 'r');
        publication.has_no_removals
            && !publication.is_for_all
            && publication.schemas.is_empty()
            && publication.tables.keys().all(is_plain_table)
    }

    /// Iterates over a table and its partition ancestors, from the table upwards.
    pub(super) fn lineage<'a>(&'a self, class: &'a Class) -> impl Iterator<Item = &'a Class> {
        std::iter::successors(Some(class), |class| self.classes.get(&class.parent?))
    }

    /// Returns the publication's entries for this table itself and for its schema.
    pub(super) fn members(&self, class: &Class) -> impl Iterator<Item = &Member> + use<'_> {
        let Publication {
            tables, schemas, ..
        } = &self.publication;
        tables
            .get(&class.oid)
            .into_iter()
            .chain(schemas.get(&class.schema_oid))
    }

    /// Returns the table under whose name the rows of `class` are published (`get_rel_sync_entry`).
    pub(super) fn published_as<'a>(&'a self, class: &'a Class) -> Option<&'a Class> {
        let publication = &self.publication;
        let is_member = |it: &&Class| publication.is_for_all || self.members(it).next().is_some();
        let top = self.lineage(class).filter(is_member).last()?;
        (class.is_publishable() && (class.kind != 'p' || publication.is_via_root))
            .then_some(if publication.is_via_root { top } else { class })
    }

    /// Returns the OIDs of the relations whose attributes still have to be loaded.
    #[must_use]
    pub fn missing_attributes(&self) -> Vec<u32> {
        let tables = self.classes.values();
        let tables = tables.filter_map(|class| Some([class.oid, self.published_as(class)?.oid]));
        let composites = self.types.values().filter_map(|it| it.class);
        lacking(tables.flatten().chain(composites), &self.attributes)
    }

    /// Returns the OIDs of the types that still have to be loaded.
    #[must_use]
    pub fn missing_types(&self) -> Vec<u32> {
        let columns = self.attributes.values().flatten().map(|it| it.type_oid);
        let inner = self.types.values().filter_map(|it| it.inner);
        lacking(columns.chain(inner).chain(COMMON_TYPES), &self.types)
    }
}

fn lacking<T>(needed: impl Iterator<Item = u32>, known: &BTreeMap<u32, T>) -> Vec<u32> {
    let mut oids: Vec<_> = needed.filter(|oid| !known.contains_key(oid)).collect();
    oids.sort_unstable();
    oids.dedup();
    oids
}
