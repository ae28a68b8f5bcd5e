//! Chooses the dump sources on which a dump is planned, and distributes its tables among them.
//!
//! Physical standbys are preferred, then logical replicas, then the source itself. A logical
//! replica has its own page layout, so a table is pinned to the replica on which it was planned. A
//! large table is planned on several replicas, each of which reads one key range (a share).
//!
//! A row whose key changes may move from an unread range to a finished range. Therefore the sweep
//! of every share covers *all* keys, and no share is read before the position at which the last
//! share was planned. Any row that is missing from a share's pages has then changed since the share
//! was planned, and its sweep finds the row.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use pgcapture_engine::{
    cluster::{DUMP_TABLES_MAX, PageSelection, Pin, PlannedTable, ReplicaKind, TableLayout},
    dump::{KeyRange, ReplicaHealth, TableName},
};
use tokio::time::timeout;

use super::{DumpError, ReadTarget, ResolvedTable, ResolvedTables, hub::Hub, targets};

/// Timeout for a logical replica's health probe, so that an unresponsive replica does not delay a
/// plan that others can serve.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// The logical replicas that have all requested tables, starting with the one used for planning.
/// Empty if the plan uses the source's own page layout.
#[derive(Debug, Default)]
pub(super) struct Spread(Vec<ReplicaTables>);

#[derive(Debug)]
struct ReplicaTables {
    replica: String,
    /// Keyed by label, then by name.
    tables: BTreeMap<TableName, BTreeMap<TableName, ResolvedTable>>,
}

/// Resolves table names.
///
/// Page numbers given by the user (`by_hand`) must always mean the same pages. They refer to the
/// source's pages if a dump source has that layout, and otherwise to the pages of the first logical
/// replica.
pub(super) async fn resolve_tables(
    hub: &Hub,
    all: Vec<ReadTarget>,
    names: &[String],
    by_hand: bool,
) -> Result<(ResolvedTables, Spread), DumpError> {
    let has_standby = all.iter().any(|it| it.replica.kind == ReplicaKind::Standby);
    let (mut logical, physical): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|it| it.replica.is_logical());
    if has_standby || (by_hand && !physical.is_empty()) {
        logical.clear();
    } else if by_hand {
        logical.truncate(1);
    }
    let mut healthy = Vec::new();
    let probes: Vec<_> = logical.iter().map(|it| is_healthy(hub, it)).collect();
    for (target, is_usable) in logical.iter().zip(join_all(probes).await) {
        healthy.extend(is_usable.then_some(target));
    }
    if healthy.is_empty() && physical.is_empty() {
        // Use the unhealthy replicas. The dump either waits for them or reports the problem.
        healthy.extend(&logical);
    }
    let resolve = |target| targets::resolve_tables(hub, std::slice::from_ref(target), names);
    let probes: Vec<_> = healthy.iter().copied().map(resolve).collect();
    let (mut holders, mut first, mut rejection) = (Vec::new(), None, None);
    for (target, found) in healthy.iter().zip(join_all(probes).await) {
        match found {
            Ok(found) if found.problems.is_empty() => {
                holders.push(ReplicaTables::new(&target.replica.name, &found));
                first.get_or_insert(found);
            }
            found => rejection = rejection.or(Some(found)),
        }
    }
    let found = match (first, rejection) {
        (Some(found), _) => found,
        (None, Some(rejection)) if physical.is_empty() => rejection?,
        (None, _) => targets::resolve_tables(hub, &physical, names).await?,
    };
    Ok((found, Spread(holders)))
}

async fn is_healthy(hub: &Hub, target: &ReadTarget) -> bool {
    let Ok(Ok(facts)) = timeout(HEALTH_TIMEOUT, hub.reader.health(target)).await else {
        return false;
    };
    matches!(
        facts.health(target.replica.lag_max, None),
        ReplicaHealth::Ready { .. }
    )
}

impl ReplicaTables {
    fn new(replica: &str, found: &ResolvedTables) -> Self {
        let mut tables: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for table in &found.tables {
            let heaps = tables.entry(table.heap.label.clone()).or_default();
            heaps.insert(table.heap.name.clone(), table.clone());
        }
        let replica = replica.to_owned();
        Self { replica, tables }
    }

    fn find(&self, table: &PlannedTable) -> Option<(&str, &ResolvedTable)> {
        let found = self.tables.get(&table.heap.label)?.get(&table.heap.name)?;
        Some((&self.replica, found))
    }
}

impl Spread {
    /// Returns the logical replica that was used for planning.
    pub(super) fn first(&self) -> Option<&str> {
        self.0.first().map(|holder| holder.replica.as_str())
    }

    /// Pins tables to replicas. A large table is split into shares, and other tables are assigned
    /// round-robin.
    pub(super) fn pin(&self, tables: Vec<PlannedTable>) -> Vec<PlannedTable> {
        let mut room = DUMP_TABLES_MAX.saturating_sub(tables.len());
        let mut pinned = Vec::new();
        for (turn, table) in tables.into_iter().enumerate() {
            let mut alike: Vec<_> = self.0.iter().filter_map(|it| it.find(&table)).collect();
            let Some((_, first)) = alike.first().copied() else {
                pinned.push(table);
                continue;
            };
            alike.retain(|(_, found)| found.sharing == first.sharing);
            let count = alike.len();
            alike.rotate_left(turn % count);
            let ranges = KeyRange::cut(
                &first.sharing.key,
                table.layout.pages_end,
                count.min(room + 1),
            );
            let shares = ranges.len().max(1);
            room -= shares - 1;
            alike.truncate(shares);
            let planned_at = alike.iter().map(|(_, it)| it.layout.planned_at).max();
            let mut ranges = ranges.into_iter();
            pinned.extend(alike.into_iter().map(|(replica, found)| PlannedTable {
                heap: found.heap.clone(),
                wanted: PageSelection::Pinned(Box::new(Pin {
                    replica: replica.to_owned(),
                    ranges: table.wanted.ranges().map(<[_]>::to_vec),
                    keys: ranges.next(),
                })),
                layout: TableLayout {
                    bytes: found.layout.bytes / shares as u64,
                    row_estimate: found.layout.row_estimate / shares as u64,
                    planned_at: planned_at.unwrap_or_default(),
                    ..found.layout
                },
                // Sweep even without TOAST: a repair or a new copy of the table moves rows without
                // producing any change.
                needs_sweep: true,
            }));
        }
        pinned
    }
}
