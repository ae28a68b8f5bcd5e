//! The WAL reader's catalog: the catalog rows compiled per relation file, so that decoding a row
//! takes one lookup.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BufMut as _;

use super::{
    catalog_rows::{Attribute, CatalogRows, Class, FileNode, Scope, Snapshot},
    event::{End, oid_hash},
    fallback::FallbackReason,
    send::{Column, Senders},
    validity::Validity,
};

#[derive(Debug)]
pub(super) struct Catalog {
    pub(super) snapshot: Snapshot,
    files: Vec<File>,
    /// Indexes into `files`.
    by_node: BTreeMap<FileNode, usize>,
    by_oid: BTreeMap<u32, usize>,
    /// The [`oid_hash`] of every type in use. Types are tracked separately because a type change
    /// invalidates no relation.
    types: BTreeSet<u32>,
    /// The most recent lookup, cached because rows of one table arrive in runs.
    last: Option<(FileNode, usize)>,
}

/// The decoding state of one relation file. A relation without storage also has an entry.
#[derive(Debug)]
pub(super) struct File {
    /// The qualified relation name, for error messages.
    pub(super) name: String,
    pub(super) rows: Rows,
    pub(super) validity: Validity,
    scope: Scope,
}

/// How the rows of a relation file are decoded.
#[derive(Debug)]
pub(super) enum Rows {
    Published(Box<Table>),
    Unpublished,
    /// Only the server can decode the rows.
    Unknown(Box<FallbackReason>),
}

impl Rows {
    pub(super) fn describe_again(&mut self) {
        if let Self::Published(table) = self {
            table.is_described = false;
        }
    }
}

/// A published table.
#[derive(Debug)]
pub(super) struct Table {
    /// The OID of the table under whose name the rows are published.
    pub(super) oid: u32,
    /// The qualified name of the table that stores the rows, for error messages.
    pub(super) name: String,
    /// pgoutput's Relation message.
    pub(super) description: Vec<u8>,
    pub(super) is_described: bool,
    /// The pgoutput message letters of the published operations.
    pub(super) operations: Vec<u8>,
    /// The tag that precedes an old tuple.
    pub(super) old_letter: u8,
    /// Whether this is a partition that is published as its root and has rows that predate a column
    /// with a default.
    pub(super) has_partition_defaults: bool,
    /// All columns, in storage order.
    pub(super) columns: Vec<Column>,
    /// Indexes into `columns` of the columns to send, in output order.
    pub(super) sent: Vec<usize>,
}

impl Catalog {
    pub(super) fn new(facts: &CatalogRows) -> Self {
        let mut senders = Senders::new(facts);
        let has_fixed_members = facts.has_fixed_members();
        let classes = || facts.classes.values();
        Self {
            snapshot: facts.snapshot.clone(),
            files: classes()
                .map(|it| file(facts, it, has_fixed_members, &mut senders))
                .collect(),
            by_node: classes().map(|it| it.file).zip(0..).collect(),
            by_oid: classes().map(|it| it.oid).zip(0..).collect(),
            types: facts.types.keys().copied().map(oid_hash).collect(),
            last: None,
        }
    }

    #[inline]
    pub(super) fn by_node(&mut self, node: FileNode) -> Option<&mut File> {
        if self.last.is_none_or(|(last, _)| last != node) {
            self.last = Some((node, *self.by_node.get(&node)?));
        }
        self.files.get_mut(self.last?.1)
    }

    pub(super) fn by_oid(&mut self, oid: u32) -> Option<&mut File> {
        self.files.get_mut(*self.by_oid.get(&oid)?)
    }

    /// Returns how much of this catalog a write to a system catalog's file may invalidate. An unknown file may belong
    /// to any system catalog that was rewritten.
    pub(super) fn scope_of(&mut self, file: FileNode) -> Scope {
        self.by_node(file).map_or(Scope::Anything, |it| it.scope)
    }

    /// Returns whether a commit may have changed a relation or type in this catalog.
    ///
    /// A new table does not count, because its first row refers to an unknown file and triggers a
    /// reload then. Temporary tables therefore cause no reload.
    pub(super) fn is_outdated_by(&self, commit: &End<'_>, scope: Scope) -> bool {
        let is_known = |oid| oid == 0 || self.by_oid.contains_key(&oid);
        match scope {
            Scope::Nothing => false,
            Scope::Relations => {
                commit.invalidated().any(is_known)
                    || commit
                        .invalidated_keys()
                        .any(|key| self.types.contains(&key))
            }
            Scope::Anything => true,
        }
    }

    /// Makes every table send its Relation message again before its next row.
    pub(super) fn describe_again(&mut self) {
        for file in &mut self.files {
            file.rows.describe_again();
        }
    }
}

fn file(
    facts: &CatalogRows,
    class: &Class,
    has_fixed_members: bool,
    senders: &mut Senders<'_>,
) -> File {
    let (rows, writers) = if !class.is_publishable() {
        (Rows::Unpublished, Some(Vec::new()))
    } else if has_fixed_members && facts.published_as(class).is_none() {
        (Rows::Unpublished, Some(facts.publication.writers.clone()))
    } else {
        publishable(facts, class, senders)
    };
    File {
        name: qualified(class),
        rows,
        validity: Validity::new(facts.snapshot.horizon, writers),
        scope: class.scope(),
    }
}

fn qualified(class: &Class) -> String {
    format!("{}.{}", class.schema, class.name)
}

/// Returns how to decode a table's rows, and the transactions that wrote its current definition.
/// The transactions are `None` if they cannot all be identified.
fn publishable(
    facts: &CatalogRows,
    class: &Class,
    senders: &mut Senders<'_>,
) -> (Rows, Option<Vec<u32>>) {
    let publication = &facts.publication;
    let mut writers = publication.writers.clone();
    let mut unknown = class
        .has_other_method
        .then_some("uses a table access method other than heap");
    for level in facts.lineage(class) {
        writers.extend(&level.writers);
        unknown = unknown.or(level
            .is_unsettled
            .then_some("has a pending detach or an invalid replica identity index"));
        for member in facts.members(level) {
            writers.extend(&member.writers);
            unknown = unknown.or(member.is_filtered.then_some("has a row filter"));
            unknown = unknown.or(publication
                .is_for_all
                .then_some("is excluded from the publication"));
        }
    }
    let target = facts.published_as(class);
    let unsupported = |what| {
        Rows::Unknown(Box::new(FallbackReason::Table {
            table: qualified(class),
            what,
        }))
    };
    let rows = match (target, unknown) {
        (None, _) => Rows::Unpublished,
        (Some(_), Some(what)) => unsupported(what),
        (Some(target), None) => match table(facts, class, target, senders, &mut writers) {
            Some(table) => Rows::Published(Box::new(table)),
            None => unsupported("has different columns from its parent"),
        },
    };
    // If the publication lists a table directly, the removal of other members cannot have affected
    // that table.
    let is_named = class.parent.is_none() && publication.tables.contains_key(&class.oid);
    let may_have_lost_key =
        target.is_some_and(|it| matches!(it.identity, 'd' | 'i') && it.key.is_none());
    let is_provable = (is_named || publication.has_no_removals) && !may_have_lost_key;
    (rows, is_provable.then_some(writers))
}

fn table(
    facts: &CatalogRows,
    class: &Class,
    target: &Class,
    senders: &mut Senders<'_>,
    writers: &mut Vec<u32>,
) -> Option<Table> {
    let publication = &facts.publication;
    let list = publication
        .tables
        .get(&target.oid)
        .and_then(|it| it.columns.as_ref());
    let is_sent = |(number, attribute): &(u32, &Attribute)| match list {
        Some(list) => attribute.type_oid != 0 && list.contains(number),
        None => attribute.is_sent(publication.has_generated),
    };
    let attributes = facts.attributes.get(&target.oid)?;
    writers.extend(attributes.iter().flat_map(|it| &it.writers));
    let described: Vec<_> = (1..).zip(attributes).filter(is_sent).collect();
    let columns = senders.columns(class.oid, writers);
    let index_of =
        |(_, wanted): &(u32, &Attribute)| columns.iter().position(|it| it.name == wanted.name);
    Some(Table {
        oid: target.oid,
        name: qualified(class),
        description: description(target, &described),
        is_described: false,
        operations: publication.operations.clone().into_bytes(),
        old_letter: if target.identity == 'f' { b'O' } else { b'K' },
        has_partition_defaults: class.oid != target.oid && columns.iter().any(Column::has_missing),
        sent: described.iter().map(index_of).collect::<Option<_>>()?,
        columns,
    })
}

fn description(class: &Class, attributes: &[(u32, &Attribute)]) -> Vec<u8> {
    let put_name = |message: &mut Vec<u8>, name: &str| message.extend(name.bytes().chain([0]));
    let mut message = vec![b'R'];
    message.put_u32(class.oid);
    put_name(
        &mut message,
        if class.schema == "pg_catalog" {
            ""
        } else {
            &class.schema
        },
    );
    put_name(&mut message, &class.name);
    message.put_u8(class.identity as u8);
    message.put_u16(attributes.len() as u16);
    for (number, attribute) in attributes {
        let is_key = class.key.as_ref().is_some_and(|key| key.contains(number));
        message.put_u8(u8::from(is_key || class.identity == 'f'));
        put_name(&mut message, &attribute.name);
        message.put_u32(attribute.type_oid);
        message.put_i32(attribute.modifier);
    }
    message
}
