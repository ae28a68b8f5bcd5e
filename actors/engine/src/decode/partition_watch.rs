//! Detects the DDL described in [`crate::decode::cache_guard`] by comparing two catalog snapshots.
//!
//! This works without DDL capture, but only after the fact. Rows written between the two snapshots
//! may be missing or carry the wrong table name.

use std::collections::{BTreeMap, BTreeSet};

/// The kind of catalog object that an entry tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The name and the replica identity of a partitioned table.
    Root,
    /// The name of a schema. Tracked only before PostgreSQL 18.
    Schema,
    /// The ancestors of a partition. Tracked only on PostgreSQL 14.
    Partition,
}

/// A catalog object whose changes pgoutput does not notice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The object name, quoted for SQL.
    pub name: String,
    /// The properties that pgoutput caches.
    pub state: String,
    /// Changes whenever `state` changes, even if the change is later reverted.
    pub version: String,
    /// Whether the publication depends on the object.
    pub is_published: bool,
    /// Whether the object may have changed after the slot's position.
    pub is_recent: bool,
    /// Whether the partition was a standalone table before it was attached.
    pub was_attached: bool,
    /// The transaction ID and the command ID of `ATTACH PARTITION`, if that transaction also created the partition.
    pub attached_by_creator: Option<(u32, u32)>,
}

/// Entries by kind and OID.
pub type Entries = BTreeMap<(Kind, u32), Entry>;

/// A change that may have affected rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A partitioned table or a schema was renamed, or the table's replica identity changed.
    Altered,
    /// A partition's ancestors changed.
    Attached,
    /// A partition was detached or dropped.
    Detached,
}

/// The result of a comparison.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether a running pgoutput session may have a stale cache.
    pub needs_restart: bool,
    /// The change, OID and entry of each affected object.
    pub objects: Vec<(Change, u32, Entry)>,
    /// The partitioned tables that may have moved into a published schema.
    pub moved: Vec<MovedTable>,
}

/// A partitioned table that has moved into a published schema.
///
/// The move does not wait for a transaction that has written directly to a partition. When pgoutput decodes that
/// transaction, it caches that the partition is not published, and sends nothing that would show it. The session must
/// therefore be restarted after the last such transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MovedTable {
    pub oid: u32,
    pub name: String,
    /// Whether the event triggers have invalidated pgoutput's cache at the move, also for open transactions.
    pub is_invalidated: bool,
    had_writers: bool,
    /// The transactions that were open at every poll since the move. `None` before the first poll.
    writers: Option<BTreeSet<u32>>,
}

impl MovedTable {
    /// Records the transactions that are now writing to the table.
    pub fn observe_writers(&mut self, mut open: BTreeSet<u32>) {
        open.retain(|xid| self.writers.as_ref().is_none_or(|it| it.contains(xid)));
        self.had_writers |= !open.is_empty();
        self.writers = Some(open);
    }

    /// Returns whether an earlier poll found that all those transactions had ended.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.writers.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Returns whether the stream may lack rows that were written before the restart. `is_move_reported` says whether
    /// the move itself has caused a warning. That covers the writers that ended before the first poll.
    #[must_use]
    pub const fn may_lack_rows(&self, is_move_reported: bool) -> bool {
        !self.is_invalidated && (self.had_writers || !is_move_reported)
    }
}

/// Compares the catalog with the previous snapshot, if there is one.
#[must_use]
pub fn compare(before: Option<&Entries>, now: &Entries) -> Changes {
    let mut changes = Changes::default();
    for (key @ (kind, oid), entry) in now {
        let known = before.and_then(|before| before.get(key));
        if !entry.is_published && !known.is_some_and(|it| it.is_published) {
            continue;
        }
        let is_changed = match (before, known) {
            (None, _) => entry.is_recent,
            (Some(_), None) => entry.was_attached,
            (Some(_), Some(known)) => known.state != entry.state,
        };
        changes.needs_restart |= is_changed || known.is_some_and(|it| it.version != entry.version);
        if is_changed {
            let change = match kind {
                Kind::Root | Kind::Schema => Change::Altered,
                Kind::Partition => Change::Attached,
            };
            changes.objects.push((change, *oid, entry.clone()));
            if *kind == Kind::Root && !known.is_some_and(|it| it.is_published) {
                changes.moved.push(MovedTable {
                    oid: *oid,
                    name: entry.name.clone(),
                    is_invalidated: false,
                    had_writers: false,
                    writers: None,
                });
            }
        }
    }
    for (key @ (kind, oid), entry) in before.into_iter().flatten() {
        if *kind == Kind::Partition && entry.is_published && !now.contains_key(key) {
            changes.needs_restart = true;
            changes
                .objects
                .push((Change::Detached, *oid, entry.clone()));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(kind: Kind, state: &str, edit: impl Fn(&mut Entry)) -> Entries {
        let mut entry = Entry {
            state: state.to_owned(),
            is_published: true,
            ..Entry::default()
        };
        edit(&mut entry);
        Entries::from([((kind, 7), entry)])
    }

    fn found(before: Option<&Entries>, now: &Entries) -> (bool, Option<Change>) {
        let changes = compare(before, now);
        (
            changes.needs_restart,
            changes.objects.first().map(|it| it.0),
        )
    }

    #[test]
    fn attaching_or_detaching_a_partition_is_detected_but_creating_one_is_not() {
        let (none, created) = (Entries::new(), entries(Kind::Partition, "1", |_| ()));
        let attached = entries(Kind::Partition, "1", |it| it.was_attached = true);
        assert_eq!(found(Some(&none), &created), (false, None));
        assert_eq!(
            found(Some(&none), &attached),
            (true, Some(Change::Attached))
        );
        assert_eq!(found(Some(&attached), &attached), (false, None));
        assert_eq!(found(Some(&created), &none), (true, Some(Change::Detached)));
    }

    #[test]
    fn a_moved_table_is_settled_when_its_first_writers_have_ended() {
        let outside = entries(Kind::Root, "a", |it| it.is_published = false);
        let (inside, renamed) = (
            entries(Kind::Root, "b", |_| ()),
            entries(Kind::Root, "c", |_| ()),
        );
        assert_eq!(compare(Some(&inside), &renamed).moved, []);
        let mut table = compare(Some(&outside), &inside).moved.remove(0);
        for open in [[1, 2], [2, 3], [3, 4]] {
            assert!(!table.is_settled());
            table.observe_writers(open.into());
        }
        assert!(table.is_settled() && table.may_lack_rows(true));
        table.is_invalidated = true;
        assert!(!table.may_lack_rows(false));
    }

    #[test]
    fn a_move_whose_writers_were_not_seen_is_reported_once() {
        let outside = entries(Kind::Root, "a", |it| it.is_published = false);
        let inside = entries(Kind::Root, "b", |_| ());
        let mut table = compare(Some(&outside), &inside).moved.remove(0);
        table.observe_writers(BTreeSet::new());
        assert!(table.may_lack_rows(false) && !table.may_lack_rows(true));
    }

    #[test]
    fn a_rename_is_detected_if_the_table_is_or_was_published() {
        let old = entries(Kind::Root, "a", |_| ());
        let unpublished = |state| entries(Kind::Root, state, |it| it.is_published = false);
        assert_eq!(
            found(Some(&old), &unpublished("b")),
            (true, Some(Change::Altered))
        );
        assert_eq!(
            found(Some(&unpublished("a")), &unpublished("b")),
            (false, None)
        );
        let renamed_back = entries(Kind::Root, "a", |it| it.version.push('2'));
        assert_eq!(found(Some(&old), &renamed_back), (true, None));
        assert_eq!(found(None, &old), (false, None));
        let recent = entries(Kind::Root, "a", |it| it.is_recent = true);
        assert_eq!(found(None, &recent), (true, Some(Change::Altered)));
    }
}
