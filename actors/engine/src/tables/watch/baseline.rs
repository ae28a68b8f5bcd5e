//! The facts about a publication that one poll compares with the next. The cluster state stores them as JSON, so that
//! the comparison also spans a restart, a pause or a failover.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::successors,
};

use serde::{Deserialize, Serialize};

use super::snapshot::PublicationSnapshot;
use crate::{
    dump::TableName,
    tables::coverage::{Missing, Table, TableKind},
};

/// A publication at one poll.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    /// The publication's OID.
    pub(super) publication: u32,
    pub(super) omitted_operations: BTreeSet<String>,
    pub(super) via_root: bool,
    pub(super) generated: bool,
    /// Unpublished tables that are older than pgcapture's own publication, and were not left out on purpose. Each is
    /// added once it is selected and has a key.
    pub(super) candidates: Oids,
    /// `None` if they were not stored.
    pub(super) tables: Option<Tables>,
}

/// The tables of the database by OID, and their relation to the publication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tables {
    pub(super) captured: Oids,
    /// Selected tables that are not published.
    pub(super) missing: Oids,
    /// Tables that the node is about to publish. It reports them itself.
    pub(super) adding: Oids,
    /// The other tables that are not published.
    pub(super) unselected: Oids,
    /// The OIDs of the publication's entries, as opposed to those of their tables.
    pub(super) entries: Oids,
    /// The highest published ancestor of each partition that has one.
    pub(super) ancestors: OidMap,
    /// Partitioned tables that are not in the publication. If one joins it, the report covers its partitions.
    pub(super) unpublished_parents: Oids,
    /// Partitions that are in the publication themselves, and also through an ancestor.
    pub(super) covered_partitions: Oids,
    /// See [`PublicationSnapshot::filtered`].
    pub(super) filtered: OidMap,
}

impl Baseline {
    /// `add` lists the tables that the node is about to publish, and `excluded` those that it deliberately does not.
    pub(super) fn new(
        found: &PublicationSnapshot<'_>,
        missing: &[Missing],
        add: &[TableName],
        excluded: &BTreeSet<u32>,
    ) -> Self {
        let publication = found.publication;
        let captured = BTreeSet::from_iter(found.coverage.captured.iter().map(|it| &it.table));
        let missing = BTreeSet::from_iter(missing.iter().map(|it| &it.table));
        let (add, tree) = (BTreeSet::from_iter(add), Tree::new(found.tables));
        let mut tables = Tables {
            ancestors: OidMap(published_ancestors(found)),
            filtered: OidMap(found.filtered.clone()),
            ..Tables::default()
        };
        let mut candidates = Oids::default();
        for table @ Table { oid, name, .. } in found.tables {
            let is_listed = publication.holds(table);
            let is_covered = tree.ancestry(*oid).skip(1).any(|it| publication.holds(it));
            let is_unpublished = !is_listed && !is_covered && !add.contains(name);
            let is_older = found.is_ours && *oid < publication.oid;
            let sets = [
                (
                    &mut candidates,
                    is_older && !is_listed && !is_covered && !excluded.contains(oid),
                ),
                (&mut tables.captured, captured.contains(name)),
                (
                    &mut tables.missing,
                    is_unpublished && missing.contains(name),
                ),
                (&mut tables.adding, add.contains(name)),
                (
                    &mut tables.unselected,
                    is_unpublished && !missing.contains(name),
                ),
                (
                    &mut tables.unpublished_parents,
                    !is_listed && table.kind == TableKind::Partitioned,
                ),
                (&mut tables.covered_partitions, is_listed && is_covered),
            ];
            for (set, is_member) in sets {
                set.0.extend(is_member.then_some(*oid));
            }
            tables
                .entries
                .0
                .extend(found.entries.get(oid).filter(|_| is_listed));
        }
        Self {
            publication: publication.oid,
            omitted_operations: publication
                .omitted_operations()
                .into_iter()
                .map(str::to_owned)
                .collect(),
            via_root: publication.via_root,
            generated: publication.generated,
            candidates,
            tables: Some(tables),
        }
    }

    /// Returns a baseline of constant size, which detects only changes of the publication's options.
    #[must_use]
    pub fn options_only(&self) -> Self {
        Self {
            omitted_operations: self.omitted_operations.clone(),
            candidates: Oids::default(),
            tables: None,
            ..*self
        }
    }

    /// Returns a baseline that does not change when tables are created.
    pub(super) fn without_tables(&self) -> Self {
        Self {
            candidates: self.candidates.clone(),
            ..self.options_only()
        }
    }

    /// Returns whether a partition would get another name in the stream if its ancestor left the publication.
    pub(super) fn has_covered_partitions(&self) -> bool {
        let tables = self.tables.as_ref();
        self.via_root && tables.is_some_and(|it| !it.covered_partitions.0.is_empty())
    }
}

/// The tables of a database by OID.
pub(super) struct Tree<'a>(BTreeMap<u32, &'a Table>);

impl<'a> Tree<'a> {
    pub(super) fn new(tables: &'a [Table]) -> Self {
        Self(tables.iter().map(|it| (it.oid, it)).collect())
    }

    /// Returns a table and then its ancestors, or nothing if the table does not exist.
    pub(super) fn ancestry(&self, oid: u32) -> impl Iterator<Item = &'a Table> {
        successors(self.0.get(&oid).copied(), |it| {
            self.0.get(&it.parent?).copied()
        })
    }
}

/// Returns the highest published ancestor of each partition that has one.
pub(super) fn published_ancestors(found: &PublicationSnapshot<'_>) -> BTreeMap<u32, u32> {
    let tree = Tree::new(found.tables);
    let is_leaf = |it: &&Table| it.kind == TableKind::Ordinary && it.is_logged;
    let with_ancestor = |leaf: &Table| {
        let ancestors = tree.ancestry(leaf.oid).skip(1);
        let highest = ancestors.filter(|it| found.publication.holds(it)).last()?;
        Some((leaf.oid, highest.oid))
    };
    found
        .tables
        .iter()
        .filter(is_leaf)
        .filter_map(with_ancestor)
        .collect()
}

/// A set of OIDs, stored as [`Deltas`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Deltas", into = "Deltas")]
pub(super) struct Oids(pub(super) BTreeSet<u32>);

/// A map between OIDs, stored as the [`Deltas`] of its keys and of its values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(Deltas, Deltas)", into = "(Deltas, Deltas)")]
pub(super) struct OidMap(pub(super) BTreeMap<u32, u32>);

/// The difference of each OID from the previous one, which usually has far fewer digits than the OID.
#[derive(Serialize, Deserialize)]
struct Deltas(Vec<i32>);

impl Deltas {
    fn encode(oids: impl Iterator<Item = u32>) -> Self {
        let delta = |last: &mut u32, oid: u32| {
            Some(oid.wrapping_sub(std::mem::replace(last, oid)).cast_signed())
        };
        Self(oids.scan(0, delta).collect())
    }

    fn decode(self) -> impl Iterator<Item = u32> {
        self.0.into_iter().scan(0, |last: &mut u32, delta| {
            *last = last.wrapping_add_signed(delta);
            Some(*last)
        })
    }
}

impl From<Oids> for Deltas {
    fn from(oids: Oids) -> Self {
        Self::encode(oids.0.into_iter())
    }
}

impl From<Deltas> for Oids {
    fn from(deltas: Deltas) -> Self {
        Self(deltas.decode().collect())
    }
}

impl From<OidMap> for (Deltas, Deltas) {
    fn from(OidMap(map): OidMap) -> Self {
        (
            Deltas::encode(map.keys().copied()),
            Deltas::encode(map.into_values()),
        )
    }
}

impl From<(Deltas, Deltas)> for OidMap {
    fn from((keys, values): (Deltas, Deltas)) -> Self {
        Self(keys.decode().zip(values.decode()).collect())
    }
}
