//! Generates random database histories, both as pgoutput messages and as the expected change log
//! entries.
//!
//! Both views are built from the same values by code that shares nothing with the decoder.

use pgcapture_engine::checkpoint::Checkpoint;
use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::pgcapture::{
    Begin, Change, Commit, Field, LogicalMessage, Message, Relation, Truncate, change::Operation,
    field, message::Type,
};
use proptest::{collection::vec, prelude::*, sample::Index};

use crate::server::{self, Column, Value};

/// A table definition at one point in time.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    schema: String,
    name: String,
    is_full: bool,
    columns: Vec<Column>,
}

/// One step inside a transaction.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// INSERT, with enough values for the widest table.
    Insert(Index, Vec<Value>),
    /// UPDATE. The flag says whether the old key or row is sent.
    Update(Index, bool, Vec<Value>, Vec<Value>),
    Delete(Index, Vec<Value>),
    Truncate(Index, u8),
    /// `pg_logical_emit_message`.
    Message(String, Vec<u8>),
    /// ALTER TABLE: the table has this definition from now on.
    Alter(Index, Table),
}

/// One or more transactions over a few tables.
#[derive(Clone, Debug)]
pub(crate) struct History {
    tables: Vec<Table>,
    transactions: Vec<Vec<Step>>,
}

const COLUMNS_MAX: usize = 6;

fn value(allow_unchanged: bool) -> impl Strategy<Value = Value> {
    let bytes = || prop_oneof![9 => vec(any::<u8>(), 0..40), 1 => vec(any::<u8>(), 100..400)];
    prop_oneof![
        2 => Just(Value::Null),
        u32::from(allow_unchanged) => Just(Value::Unchanged),
        2 => "\\PC{0,60}".prop_map(|text| Value::Text(text.into_bytes())),
        4 => bytes().prop_map(Value::Binary),
    ]
}

fn new_row() -> impl Strategy<Value = Vec<Value>> {
    vec(value(true), COLUMNS_MAX)
}

fn old_row() -> impl Strategy<Value = Vec<Value>> {
    vec(value(false), COLUMNS_MAX)
}

fn table() -> impl Strategy<Value = Table> {
    let column =
        (any::<bool>(), "[a-zäß_]{1,140}", any::<u32>()).prop_map(|(is_key, name, type_oid)| {
            Column {
                is_key,
                name,
                type_oid,
            }
        });
    let columns = vec(column, 0..=COLUMNS_MAX);
    ("[a-z]{0,9}", "[a-z]{1,9}", any::<bool>(), columns).prop_map(
        |(schema, name, is_full, columns)| Table {
            schema,
            name,
            is_full,
            columns,
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let index = any::<Index>;
    prop_oneof![
        4 => (index(), new_row()).prop_map(|(table, new)| Step::Insert(table, new)),
        4 => (index(), any::<bool>(), old_row(), new_row())
            .prop_map(|(table, has_old, old, new)| Step::Update(table, has_old, old, new)),
        2 => (index(), old_row()).prop_map(|(table, old)| Step::Delete(table, old)),
        1 => (index(), 0_u8..4).prop_map(|(table, flags)| Step::Truncate(table, flags)),
        1 => ("[a-z]{0,5}", vec(any::<u8>(), 0..300))
            .prop_map(|(prefix, content)| Step::Message(prefix, content)),
        1 => (index(), table()).prop_map(|(index, table)| Step::Alter(index, table)),
    ]
}

pub(crate) fn history() -> impl Strategy<Value = History> {
    let transactions = vec(vec(step(), 0..12), 1..6);
    (vec(table(), 1..4), transactions).prop_map(|(tables, transactions)| History {
        tables,
        transactions,
    })
}

/// Both views of a history.
#[derive(Debug, Default)]
pub(crate) struct Views {
    /// The messages that the server sends.
    pub(crate) messages: Vec<Vec<u8>>,
    /// The entries that the change log should hold.
    pub(crate) entries: Vec<(Checkpoint, Message)>,
}

impl History {
    /// Generates both views.
    pub(crate) fn play(&self) -> Views {
        let mut views = Views::default();
        let mut tables = self.tables.clone();
        let mut described = vec![false; tables.len()];
        for (number, steps) in (1_u64..).zip(&self.transactions) {
            let (lsn, time) = (number << 30, -5);
            views.messages.push(server::begin(lsn, time, 9));
            let mut changes = Vec::new();
            for step in steps {
                if let Step::Alter(index, table) = step {
                    let index = index.index(tables.len());
                    tables[index] = table.clone();
                    described[index] = false;
                    continue;
                }
                for index in step.tables(tables.len()) {
                    if !std::mem::replace(&mut described[index], true) {
                        views.messages.push(tables[index].describe(index));
                    }
                }
                let (message, change) = step.both(&tables, lsn);
                views.messages.push(message);
                changes.push(change);
            }
            let end = lsn + 40;
            views.messages.push(server::commit(lsn, end, time));
            views.entries.extend(transaction(lsn, end, time, changes));
        }
        views
    }
}

/// Returns the entries of one transaction. An empty transaction has none.
fn transaction(lsn: u64, end: u64, time: i64, changes: Vec<Type>) -> Vec<(Checkpoint, Message)> {
    if changes.is_empty() {
        return Vec::new();
    }
    let commit_time = time.cast_unsigned();
    let begin = Type::Begin(Begin {
        final_lsn: lsn,
        commit_time,
        remote_xid: 9,
    });
    let commit = Type::Commit(Commit {
        commit_lsn: lsn,
        end_lsn: end,
        commit_time,
    });
    let all = [vec![begin], changes, vec![commit]].concat();
    let entry = |(seq, each)| {
        let message = Message { r#type: Some(each) };
        (Checkpoint::new(Lsn(lsn), seq), message)
    };
    (0..).zip(all).map(entry).collect()
}

impl Step {
    fn tables(&self, count: usize) -> Vec<usize> {
        match self {
            Self::Insert(index, _)
            | Self::Update(index, ..)
            | Self::Delete(index, _)
            | Self::Alter(index, _) => vec![index.index(count)],
            Self::Truncate(index, _) => (0..=index.index(count)).collect(),
            Self::Message(..) => Vec::new(),
        }
    }

    fn both(&self, tables: &[Table], lsn: u64) -> (Vec<u8>, Type) {
        let indexes = self.tables(tables.len());
        let table = indexes.first().map(|index| (id(*index), &tables[*index]));
        match (self, table) {
            (Self::Insert(_, new), Some((id, table))) => {
                let new = table.cut(new);
                let change = table.change(Operation::Insert, None, new);
                (server::insert(id, new), change)
            }
            (Self::Update(_, has_old, old, new), Some((id, table))) => {
                let (old, new) = (table.cut(old), table.cut(new));
                let old = has_old.then_some(old);
                let change = table.change(Operation::Update, old, new);
                let sent = old.map(|old| (table.old_kind(), old));
                (server::update(id, sent, new), change)
            }
            (Self::Delete(_, old), Some((id, table))) => {
                let old = table.cut(old);
                let change = table.change(Operation::Delete, Some(old), &[]);
                (server::delete(id, table.old_kind(), old), change)
            }
            (Self::Truncate(_, flags), _) => {
                let relations = indexes.iter().map(|index| tables[*index].relation());
                let truncate = Truncate {
                    relations: relations.collect(),
                    cascade: flags & 1 == 1,
                    restart_identity: flags & 2 == 2,
                };
                let ids: Vec<_> = indexes.into_iter().map(id).collect();
                (server::truncate(&ids, *flags), Type::Truncate(truncate))
            }
            (Self::Message(prefix, content), _) => {
                let message = LogicalMessage {
                    transactional: true,
                    lsn: lsn - 1,
                    prefix: prefix.clone(),
                    content: content.clone().into(),
                };
                let sent = server::logical(true, lsn - 1, prefix, content);
                (sent, Type::Logical(message))
            }
            (step, _) => panic!("{step:?} sends nothing"),
        }
    }
}

fn id(index: usize) -> u32 {
    16_384 + u32::try_from(index).unwrap()
}

impl Table {
    fn describe(&self, index: usize) -> Vec<u8> {
        let identity = if self.is_full { b'f' } else { b'd' };
        server::relation(id(index), &self.schema, &self.name, identity, &self.columns)
    }

    fn old_kind(&self) -> u8 {
        if self.is_full { b'O' } else { b'K' }
    }

    fn cut<'a>(&self, row: &'a [Value]) -> &'a [Value] {
        &row[..self.columns.len()]
    }

    fn relation(&self) -> Relation {
        let schema = if self.schema.is_empty() {
            "pg_catalog"
        } else {
            &self.schema
        };
        Relation {
            schema: schema.to_owned(),
            table: self.name.clone(),
        }
    }

    fn change(&self, operation: Operation, old: Option<&[Value]>, new: &[Value]) -> Type {
        let (mut new_fields, mut unchanged) = (Vec::new(), Vec::new());
        for (index, value) in new.iter().enumerate() {
            let from_old = old.filter(|_| self.is_full).map(|old| &old[index]);
            let value = match value {
                Value::Unchanged => from_old.filter(|old| **old != Value::Null),
                Value::Null | Value::Text(_) | Value::Binary(_) => Some(value),
            };
            match value {
                Some(value) => new_fields.push(self.field(index, value)),
                None => unchanged.push(self.columns[index].name.clone()),
            }
        }
        let old = old.unwrap_or_default().iter().enumerate();
        let old_fields = old.filter(|(_, value)| **value != Value::Null);
        let Relation { schema, table } = self.relation();
        Type::Change(Change {
            op: operation as i32,
            schema,
            table,
            new: new_fields,
            old: old_fields
                .map(|(index, value)| self.field(index, value))
                .collect(),
            unchanged,
        })
    }

    fn field(&self, index: usize, value: &Value) -> Field {
        let value = match value {
            Value::Null | Value::Unchanged => None,
            Value::Text(text) => Some(field::Value::Text(String::from_utf8(text.clone()).unwrap())),
            Value::Binary(bytes) => Some(field::Value::Binary(bytes.clone().into())),
        };
        Field {
            name: self.columns[index].name.clone(),
            oid: self.columns[index].type_oid,
            value,
            key: self.columns[index].is_key && !self.is_full,
        }
    }
}
