//! Cache of pgoutput Relation messages, with the constant parts of each relation's changes
//! pre-encoded.
//!
//! Column names and types come only from this cache, never from the current catalog. The server
//! describes a relation before its first row and again after each DDL, even within a transaction.
//! The latest description replaces the previous one.
//!
//! Entries are never evicted, because the server sends each description only once per connection.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

use prost::encoding::{WireType, encode_key, encode_varint};

use crate::decode::pgoutput::{RelationColumn, RelationMessage, ReplicaIdentity};

/// Maximum relations per connection, about 250 MB at 1 KB each. A database with more tables needs
/// several sources. If dropped tables fill the cache of a long-lived connection, a reconnect clears
/// it.
pub const RELATIONS_MAX: usize = 262_144;

/// The namespace that pgoutput sends as an empty string.
const CATALOG_SCHEMA: &str = "pg_catalog";

/// The latest description of a relation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// The ID by which row messages refer to the relation.
    pub id: u32,
    pub schema: String,
    pub table: String,
    /// Determines which columns an old row contains.
    pub identity: ReplicaIdentity,
    pub columns: Vec<Column>,
    /// The encoded `op`, `schema` and `table` fields of an UPDATE. INSERT uses the same bytes
    /// without `op`.
    update_head: Box<[u8]>,
    /// The encoded `op`, `schema` and `table` fields of a DELETE.
    delete_head: Box<[u8]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub type_oid: u32,
    /// Whether the column is part of the replica identity. With `REPLICA IDENTITY FULL`, the key
    /// comes from [`Relations::set_key`] instead.
    pub is_key: bool,
    /// The encoded `name`, `oid` and `key` of the column's protobuf field.
    pub(crate) prefix: Box<[u8]>,
    /// `prefix` in a fixed-size template, with room for a tag and a length before it and for the
    /// value's tag and length after it. `None` if the name is too long.
    pub(crate) template: Option<[u8; TEMPLATE_BYTES]>,
}

/// Size of a field template. Names of up to 18 bytes fit, and a copy takes one or two instructions.
pub(crate) const TEMPLATE_BYTES: usize = 32;

/// The kind of a row change. The discriminants are those of `Change.Operation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    Insert = 0,
    Update = 1,
    Delete = 2,
}

/// Length of the encoded `Change.op` at the start of a change head. INSERT omits it, because it is
/// the protobuf default.
const OPERATION_BYTES: usize = 2;

impl Relation {
    /// Builds a relation from its Relation message.
    #[must_use]
    pub fn new(message: &RelationMessage<'_>) -> Self {
        let schema = match message.schema {
            "" => CATALOG_SCHEMA,
            schema => schema,
        };
        Self {
            id: message.id,
            schema: schema.to_owned(),
            table: message.table.to_owned(),
            identity: message.identity,
            columns: message
                .columns()
                .map(|column| Column::new(column, message.identity))
                .collect(),
            update_head: change_head(Operation::Update, schema, message.table),
            delete_head: change_head(Operation::Delete, schema, message.table),
        }
    }

    /// Returns the encoded prefix of every change with this operation.
    #[inline]
    pub(crate) fn change_head(&self, operation: Operation) -> &[u8] {
        match operation {
            Operation::Insert => self.update_head.get(OPERATION_BYTES..).unwrap_or_default(),
            Operation::Update => &self.update_head,
            Operation::Delete => &self.delete_head,
        }
    }
}

impl Column {
    fn new(column: RelationColumn<'_>, identity: ReplicaIdentity) -> Self {
        // With `REPLICA IDENTITY FULL`, the server flags every column as a key.
        let is_key = column.is_key && identity != ReplicaIdentity::Full;
        Self::prepared(column.name.to_owned(), column.type_oid, is_key)
    }

    fn prepared(name: String, type_oid: u32, is_key: bool) -> Self {
        let prefix = field_prefix(&name, type_oid, is_key);
        Self {
            name,
            type_oid,
            is_key,
            template: field_template(&prefix),
            prefix,
        }
    }
}

/// Returns the relation ID if `message` is a Relation message with `REPLICA IDENTITY FULL`. Such a
/// message flags all columns and so does not identify the key.
#[must_use]
#[inline]
pub fn full_identity_relation(message: &[u8]) -> Option<u32> {
    let (id, rest) = message.strip_prefix(b"R")?.split_first_chunk()?;
    // The replica identity follows the namespace and the name.
    let identity = rest.splitn(3, |byte| *byte == 0).nth(2)?.first()?;
    (*identity == b'f').then_some(u32::from_be_bytes(*id))
}

/// Builds a field template with two free bytes before and after the prefix.
fn field_template(prefix: &[u8]) -> Option<[u8; TEMPLATE_BYTES]> {
    let mut piece = [0; TEMPLATE_BYTES];
    let (target, after) = piece.get_mut(2..)?.split_at_mut_checked(prefix.len())?;
    if after.len() < 2 {
        return None;
    }
    target.copy_from_slice(prefix);
    Some(piece)
}

/// Encodes the row-independent parts of a field: `name`, `oid` and `key`. This puts `key` before
/// the value, out of field number order, which protobuf permits.
pub(crate) fn field_prefix(name: &str, type_oid: u32, is_key: bool) -> Box<[u8]> {
    let mut prefix = Vec::with_capacity(name.len() + 8);
    put_string(1, name, &mut prefix);
    if type_oid != 0 {
        encode_key(2, WireType::Varint, &mut prefix);
        encode_varint(u64::from(type_oid), &mut prefix);
    }
    if is_key {
        encode_key(5, WireType::Varint, &mut prefix);
        encode_varint(1, &mut prefix);
    }
    prefix.into_boxed_slice()
}

/// Encodes `op`, `schema` and `table` of a change.
pub(crate) fn change_head(operation: Operation, schema: &str, table: &str) -> Box<[u8]> {
    let mut head = Vec::with_capacity(schema.len() + table.len() + 8);
    encode_key(1, WireType::Varint, &mut head);
    encode_varint(operation as u64, &mut head);
    put_string(2, schema, &mut head);
    put_string(3, table, &mut head);
    head.into_boxed_slice()
}

/// Omits an empty string, as proto3 does.
fn put_string(tag: u32, text: &str, bytes: &mut Vec<u8>) {
    if text.is_empty() {
        return;
    }
    encode_key(tag, WireType::LengthDelimited, bytes);
    encode_varint(text.len() as u64, bytes);
    bytes.extend_from_slice(text.as_bytes());
}

/// All relations of one connection.
#[derive(Debug, Default)]
pub struct Relations {
    indexes: HashMap<u32, usize, BuildHasherDefault<IdHasher>>,
    relations: Vec<Relation>,
    /// Index of the most recently requested relation, cached because rows of one table arrive in
    /// runs.
    last_index: usize,
}

/// One connection described more than [`RELATIONS_MAX`] relations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server described more than {RELATIONS_MAX} relations on one connection")]
pub struct TooManyRelations;

impl Relations {
    /// Stores a description, replacing any earlier one with the same ID.
    ///
    /// # Errors
    ///
    /// Returns [`TooManyRelations`] if the cache is full. A new connection starts with an empty
    /// cache.
    pub fn insert(&mut self, relation: Relation) -> Result<(), TooManyRelations> {
        let index = *self
            .indexes
            .entry(relation.id)
            .or_insert(self.relations.len());
        match self.relations.get_mut(index) {
            Some(known) => *known = relation,
            None if index < RELATIONS_MAX => self.relations.push(relation),
            None => {
                self.indexes.remove(&relation.id);
                return Err(TooManyRelations);
            }
        }
        Ok(())
    }

    /// Marks the key columns in a relation's latest description. Does nothing if a key column is
    /// missing, because a partial key could match two different rows.
    pub fn set_key(&mut self, id: u32, key: &[String]) {
        let index = self.indexes.get(&id);
        let Some(relation) = index.and_then(|index| self.relations.get_mut(*index)) else {
            return;
        };
        let columns = &mut relation.columns;
        if !key
            .iter()
            .all(|name| columns.iter().any(|it| it.name == *name))
        {
            return;
        }
        for column in columns.iter_mut().filter(|it| key.contains(&it.name)) {
            *column = Column::prepared(column.name.clone(), column.type_oid, true);
        }
    }

    /// Returns the latest description of a relation.
    #[inline]
    pub fn get(&mut self, id: u32) -> Option<&Relation> {
        let is_same = self
            .relations
            .get(self.last_index)
            .is_some_and(|relation| relation.id == id);
        if !is_same {
            self.last_index = *self.indexes.get(&id)?;
        }
        self.relations.get(self.last_index)
    }

    #[must_use]
    pub const fn len(&self) -> usize {
        self.relations.len()
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.relations.is_empty()
    }

    /// Clears the cache for a new connection.
    pub fn clear(&mut self) {
        self.indexes.clear();
        self.relations.clear();
    }
}

/// Fibonacci hashing for OIDs: one multiplication by 2^64 divided by the golden ratio. OIDs come
/// from the server's own counter, so an attacker cannot choose colliding values.
#[derive(Debug, Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, id: u32) {
        self.0 = (self.0 ^ u64::from(id)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    fn finish(&self) -> u64 {
        self.0.rotate_left(32)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::pgcapture::{Change, Field};
    use prost::Message as _;

    use super::*;
    use crate::decode::pgoutput::Message;

    fn described(bytes: &[u8]) -> Relation {
        let Message::Relation(message) = Message::parse(bytes).unwrap() else {
            panic!("{bytes:?} is not a Relation message");
        };
        Relation::new(&message)
    }

    fn orders(id: u8) -> Relation {
        let bytes = [
            &b"R\0\0\0"[..],
            &[id],
            b"shop\0orders\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff",
        ]
        .concat();
        described(&bytes)
    }

    #[test]
    fn prepared_bytes_decode_to_the_names() {
        let relation = orders(7);
        for operation in [Operation::Insert, Operation::Update, Operation::Delete] {
            let change = Change::decode(relation.change_head(operation)).unwrap();
            assert_eq!(change.op, operation as i32);
            assert_eq!((&*change.schema, &*change.table), ("shop", "orders"));
        }
        let field = Field::decode(&*relation.columns[0].prefix).unwrap();
        assert_eq!((&*field.name, field.oid, field.key), ("id", 23, true));
    }

    #[test]
    fn the_key_of_a_replica_identity_full_table_is_distinguished() {
        let message = b"R\0\0\0\x01s\0t\0f\0\x02\x01a\0\0\0\0\x17\xff\xff\xff\xff\x01b\0\0\0\0\x17\xff\xff\xff\xff";
        assert_eq!(full_identity_relation(message), Some(1));
        assert_eq!(full_identity_relation(b"R\0\0\0\x01s\0t\0d\0\0"), None);
        assert_eq!(full_identity_relation(b"R\0\0"), None);
        let mut relations = Relations::default();
        relations.insert(described(message)).unwrap();
        let mut keys = |names: &[&str]| {
            let names: Vec<_> = names.iter().map(ToString::to_string).collect();
            relations.set_key(1, &names);
            let columns = &relations.get(1).unwrap().columns;
            let fields = columns.iter().map(|it| Field::decode(&*it.prefix).unwrap());
            fields.map(|field| field.key).collect::<Vec<_>>()
        };
        assert_eq!(keys(&[]), [false, false]);
        assert_eq!(
            keys(&["b", "renamed"]),
            [false, false],
            "a partial key counts as no key"
        );
        assert_eq!(keys(&["b"]), [false, true]);
    }

    #[test]
    fn an_empty_namespace_means_pg_catalog() {
        assert_eq!(described(b"R\0\0\0\x01\0t\0f\0\0").schema, "pg_catalog");
    }

    #[test]
    fn the_latest_description_wins() {
        let mut relations = Relations::default();
        relations.insert(orders(7)).unwrap();
        relations.insert(orders(8)).unwrap();
        let mut renamed = orders(7);
        renamed.table = "orders_old".to_owned();
        relations.insert(renamed).unwrap();
        assert_eq!(relations.len(), 2);
        assert_eq!(relations.get(7).unwrap().table, "orders_old");
        assert_eq!(relations.get(8).unwrap().table, "orders");
        assert_eq!(relations.get(9), None);
        relations.clear();
        assert_eq!(relations.get(7), None);
    }

    #[test]
    fn more_relations_than_the_limit_are_refused_and_none_is_lost() {
        let mut relations = Relations::default();
        let mut relation = orders(0);
        for id in 0..u32::try_from(RELATIONS_MAX).unwrap() {
            relation.id = id;
            relations.insert(relation.clone()).unwrap();
        }
        relation.id = u32::MAX;
        assert_eq!(relations.insert(relation.clone()), Err(TooManyRelations));
        assert_eq!(relations.get(u32::MAX), None);
        relation.id = 5;
        relations.insert(relation).unwrap();
        assert_eq!(relations.get(0).unwrap().id, 0);
    }
}
