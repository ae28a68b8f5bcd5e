//! Past definitions: how to decode rows that are older than their table's current definition.
//!
//! SQL shows only the current catalog, but pgoutput sees the catalog of any position that the slot
//! retains. The reader therefore *probes* the first such row of a relation file: it has pgoutput
//! decode that row, and takes the names, types and key from the Relation message.
//!
//! # Invariants
//!
//! - A past definition applies only between the two schema changes that surround its probe.
//! - The probed row's definition applies to other rows only if the publication has had no row filter
//!   and no column list, and publishes every kind of row.

use std::{collections::BTreeMap, ops::Range};

use super::{
    catalog::{Rows, Table},
    catalog_rows::{Attribute, CatalogRows, FileNode},
    send::{Column, Senders},
    validity::{TransactionEnds, Validity},
};
use crate::{
    decode::pgoutput::{Message, RelationColumn, RelationMessage, ReplicaIdentity},
    lsn::Lsn,
};

/// Maximum number of past definitions. At this limit, all of them are discarded.
const DEFINITIONS_MAX: usize = 10_000;

/// A request for pgoutput's messages about one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The LSN range of the commit record of the row's transaction.
    pub commit: Range<Lsn>,
    /// The LSN range that identifies the row. No other published row of the transaction starts in this range.
    pub row: Range<Lsn>,
    pub(super) file: FileNode,
}

#[derive(Debug)]
struct Definition {
    rows: Rows,
    /// Applies to the records that end after `from` and not after `until`.
    from: Lsn,
    until: Option<Lsn>,
    /// The table has another name now. The slot reader decodes its rows in a transaction that commits after `until`,
    /// and warns of their outdated name.
    is_renamed: bool,
}

#[derive(Debug)]
pub(super) struct Past {
    /// The current catalog rows. `None` if probes prove nothing for this publication, for example because it has a row
    /// filter or a column list.
    facts: Option<CatalogRows>,
    /// Whether only a change to the publication can make a table published.
    has_fixed_members: bool,
    /// The range of WAL in which the catalog has the file of every published table.
    files_known: Validity,
    definitions: BTreeMap<FileNode, Definition>,
    /// The commit of the last schema change that may have affected a past definition.
    changed_at: Lsn,
    /// The commit of the last schema change of any kind.
    pub(super) last_change: Lsn,
    /// The commit of the transaction being sent.
    commit: Lsn,
    /// Whether that transaction is the one that commits at `changed_at`. No past definition applies to its rows.
    is_suspended: bool,
    /// A file and an LSN. In the transaction being sent, the file's rows up to that LSN are skipped, because pgoutput
    /// does not send them.
    unsent: Option<(FileNode, Lsn)>,
}

impl Past {
    pub(super) fn new(facts: &CatalogRows, last_change: Lsn) -> Self {
        let publication = &facts.publication;
        let mut members = publication.tables.values();
        let is_plain = publication.has_no_removals
            && publication.operations.starts_with("IUD")
            && members.all(|it| !it.is_filtered && it.columns.is_none());
        let has_fixed_members = facts.has_fixed_members();
        let tables = publication.tables.keys();
        let tables = tables.filter_map(|oid| facts.classes.get(oid));
        let writers = tables
            .flat_map(|it| &it.writers)
            .chain(&publication.writers)
            .chain(&facts.database_writers);
        Self {
            facts: is_plain.then(|| facts.clone()),
            has_fixed_members,
            files_known: Validity::new(
                Lsn(u64::MAX),
                has_fixed_members.then(|| writers.copied().collect()),
            ),
            definitions: BTreeMap::new(),
            changed_at: last_change,
            last_change,
            commit: Lsn::ZERO,
            is_suspended: false,
            unsent: None,
        }
    }

    /// Records a schema change. `is_known` means that it concerns an object in the current catalog.
    pub(super) fn schema_changed(&mut self, commit: Lsn, is_known: bool) {
        self.last_change = commit;
        // A table that no longer exists may have joined a published schema or partitioned table.
        if is_known || !self.has_fixed_members {
            self.changed_at = commit;
            for definition in self.definitions.values_mut() {
                definition.until.get_or_insert(commit);
            }
        }
    }

    /// Starts sending the transaction that commits at `commit`. Past definitions are suspended if it changed the
    /// schema, because a transaction sees its own schema changes before it commits.
    pub(super) fn begin(&mut self, commit: Lsn) {
        self.commit = commit;
        self.is_suspended = commit == self.changed_at;
        self.unsent = None;
    }

    /// Returns whether the transaction being sent may have filled the file by rewriting its table.
    /// Partitions are excluded, because pgoutput can wrongly omit their rows after DDL.
    pub(super) fn may_be_rewrite(&self, file: FileNode) -> bool {
        let mut classes = self.facts.iter().flat_map(|it| it.classes.values());
        self.is_suspended && classes.any(|it| it.file == file && it.parent.is_none())
    }

    pub(super) const fn skip_rows(&mut self, file: FileNode, until: Lsn) {
        self.unsent = Some((file, until));
    }

    pub(super) fn is_unsent(&self, file: FileNode, lsn: Lsn) -> bool {
        self.unsent
            .is_some_and(|(skipped, until)| skipped == file && lsn <= until)
    }

    /// Returns whether the catalog knows the file of every table that was published at `lsn`. If so, rows in an unknown
    /// file are not published.
    pub(super) fn excludes_unknown_files(&mut self, lsn: Lsn, ended: &TransactionEnds) -> bool {
        self.files_known.holds(lsn, ended)
    }

    /// Returns how to decode the record that ends at `lsn`.
    pub(super) fn rows(&mut self, file: FileNode, lsn: Lsn) -> Option<&mut Rows> {
        let found = self.definitions.get_mut(&file)?;
        let end = if found.is_renamed { self.commit } else { lsn };
        let applies = found.from < lsn && found.until.is_none_or(|until| end <= until);
        (applies && !self.is_suspended).then_some(&mut found.rows)
    }

    /// Returns whether a probe can prove a definition in the transaction that starts at `first`.
    pub(super) fn can_probe(&self, first: Lsn, ended: &TransactionEnds) -> bool {
        let is_valid = |facts: &CatalogRows| ended.all_by(&facts.publication.writers, first);
        first > self.changed_at && self.facts.as_ref().is_some_and(is_valid)
    }

    /// Derives a table definition from a probe's Relation and row messages, and stores it. Returns `None` if the
    /// messages do not determine the definition.
    pub(super) fn learn(
        &mut self,
        probe: &Probe,
        messages: &[Vec<u8>],
        ended: &TransactionEnds,
    ) -> Option<&Rows> {
        let facts = self.facts.as_ref()?;
        let is_settled = |writers: &[u32]| ended.all_by(writers, probe.row.end);
        let is_relation = |message: &&Vec<u8>| message.first() == Some(&b'R');
        let rows = match messages.split_at(messages.iter().take_while(is_relation).count()) {
            ([], []) => Rows::Unpublished,
            // A partition that is published as its root is described after the root.
            ([target @ stored] | [target, stored], [row, ..])
                if row.get(1..5) == target.get(1..5) =>
            {
                Rows::Published(Box::new(table(facts, target, stored, &is_settled)?))
            }
            _ => return None,
        };
        if self.definitions.len() >= DEFINITIONS_MAX {
            self.definitions.clear();
        }
        let target = messages.first().and_then(|it| relation(it));
        let is_renamed = target.is_some_and(|past| {
            let class = facts.classes.get(&past.id);
            class.is_some_and(|now| (past.schema, past.table) != (&now.schema, &now.name))
        });
        let definition = Definition {
            rows,
            from: self.changed_at,
            until: None,
            is_renamed,
        };
        self.definitions.insert(probe.file, definition);
        self.definitions.get(&probe.file).map(|it| &it.rows)
    }

    pub(super) fn describe_again(&mut self) {
        for definition in self.definitions.values_mut() {
            definition.rows.describe_again();
        }
    }
}

fn relation(message: &[u8]) -> Option<RelationMessage<'_>> {
    let Ok(Message::Relation(relation)) = Message::parse(message) else {
        return None;
    };
    Some(relation)
}

/// `is_settled` returns whether a catalog row with these writers already applied to the probed row.
fn table(
    facts: &CatalogRows,
    description: &[u8],
    stored: &[u8],
    is_settled: &dyn Fn(&[u32]) -> bool,
) -> Option<Table> {
    let (target, stored) = (relation(description)?, relation(stored)?);
    let class = facts.classes.get(&stored.id);
    let class = class.filter(|it| it.kind == 'r' && !it.has_other_method)?;
    let described: Vec<_> = stored.columns().collect();
    let mut attributes = facts.attributes.get(&class.oid)?.clone();
    let has_generated = facts.publication.has_generated;
    let indexes = align(&attributes, &described, has_generated, is_settled)?;
    let mut senders = Senders::with_labels(facts, is_settled);
    let (mut columns, mut type_writers) = (Vec::new(), Vec::new());
    for (index, attribute) in attributes.iter_mut().enumerate() {
        let Some(past) = indexes
            .binary_search(&index)
            .ok()
            .and_then(|it| described.get(it))
        else {
            columns.push(Column::unsent(attribute.storage));
            continue;
        };
        past.name.clone_into(&mut attribute.name);
        attribute.type_oid = past.type_oid;
        attribute.storage = facts.types.get(&past.type_oid)?.storage;
        let mut column = senders.column(attribute, &mut type_writers);
        if !is_settled(&attribute.writers) {
            column.forget_missing();
        }
        columns.push(column);
    }
    let index_of =
        |wanted: RelationColumn<'_>| columns.iter().position(|it| it.name == wanted.name);
    let is_full = target.identity == ReplicaIdentity::Full;
    is_settled(&type_writers).then_some(Table {
        oid: target.id,
        name: format!("{}.{}", stored.schema, stored.table),
        description: description.to_vec(),
        is_described: false,
        operations: facts.publication.operations.clone().into_bytes(),
        old_letter: if is_full { b'O' } else { b'K' },
        has_partition_defaults: stored.id != target.id && columns.iter().any(Column::has_missing),
        sent: target.columns().map(index_of).collect::<Option<_>>()?,
        columns,
    })
}

/// Returns the index in `attributes` of each described column, if only one assignment is possible.
///
/// A Relation message omits dropped and generated columns. The described columns are therefore a subsequence of the
/// *candidates*, which are the attributes that may have been sent. The described columns are known to be the leading
/// candidates in two cases: there are no further candidates, or the last column matches an unchanged candidate at the
/// same index.
fn align(
    attributes: &[Attribute],
    described: &[RelationColumn<'_>],
    has_generated: bool,
    is_settled: &dyn Fn(&[u32]) -> bool,
) -> Option<Vec<usize>> {
    let is_candidate =
        |(_, it): &(usize, &Attribute)| !is_settled(&it.writers) || it.is_sent(has_generated);
    let candidates: Vec<_> = attributes.iter().enumerate().filter(is_candidate).collect();
    let (first, others) = candidates.split_at_checked(described.len())?;
    let matches = |((_, now), past): (&(usize, &Attribute), &RelationColumn<'_>)| {
        !is_settled(&now.writers) || (now.name == past.name && now.type_oid == past.type_oid)
    };
    let is_certain = others.is_empty() || first.last().is_some_and(|it| is_settled(&it.1.writers));
    (is_certain && first.iter().zip(described).all(matches))
        .then(|| first.iter().map(|(index, _)| *index).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In `now`, `-` is a dropped column, and `?` marks an attribute that changed after the row.
    fn aligned(now: &str, past: &str) -> Option<Vec<usize>> {
        let attribute = |text: &str| Attribute {
            name: text.trim_end_matches('?').to_owned(),
            type_oid: u32::from(!text.starts_with('-')),
            writers: text.matches('?').map(|_| 7).collect(),
            ..Attribute::default()
        };
        let column = |name| RelationColumn {
            is_key: false,
            name,
            type_oid: 1,
            type_modifier: -1,
        };
        let now: Vec<_> = now.split(' ').map(attribute).collect();
        let past: Vec<_> = past.split(' ').map(column).collect();
        align(&now, &past, false, &<[u32]>::is_empty)
    }

    #[test]
    fn columns_are_assigned_to_attributes_only_if_that_is_certain() {
        assert_eq!(aligned("a - b c?", "a b"), Some(vec![0, 2]));
        assert_eq!(aligned("a -? c", "a b c"), Some(vec![0, 1, 2]));
        assert_eq!(aligned("b? a?", "a b"), Some(vec![0, 1]));
        assert_eq!(aligned("-? b c?", "a b"), Some(vec![0, 1]));
        assert_eq!(aligned("a -? b?", "a b"), None);
        assert_eq!(aligned("-? a b", "a b"), None);
        assert_eq!(aligned("a", "a b"), None);
    }
}
