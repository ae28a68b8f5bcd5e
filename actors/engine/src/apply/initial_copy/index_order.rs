//! Restores the indexes of a table in the source's order, whereas `pg_dump` sorts them by name.
//!
//! Where several indexes fit, PostgreSQL uses the oldest: for a foreign key, and as a partition of a
//! partitioned index. In another order, a later `DROP INDEX` would fail or drop other objects.

use std::collections::BTreeMap;

use super::archive::{ObjectId, entry};

/// The archive entry that creates an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexEntry {
    pub table_oid: u32,
    /// The index, or the constraint that it implements.
    pub object: ObjectId,
}

/// Gives the indexes of each table in an archive's table of contents the order of `indexes`.
///
/// They all move to the place of the first one, so they still precede the entries that need them.
#[must_use]
pub fn with_index_order(list: &str, indexes: &[IndexEntry]) -> String {
    let ranked = indexes.iter().enumerate();
    let ranks: BTreeMap<_, _> = ranked
        .map(|(rank, it)| (it.object, (it.table_oid, rank)))
        .collect();
    let mut first_lines = BTreeMap::new();
    let mut sorted = BTreeMap::new();
    for (number, line) in list.lines().enumerate() {
        let (place, rank) = match entry(line).and_then(|(object, _)| ranks.get(&object)) {
            Some(&(table, rank)) => (*first_lines.entry(table).or_insert(number), rank),
            None => (number, 0),
        };
        sorted.insert((place, rank, number), format!("{line}\n"));
    }
    sorted.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_move_ahead_of_their_comments_but_not_of_their_table() {
        let list = "\
1; 2606 30 CONSTRAINT public t t_pkey postgres
2; 0 0 COMMENT public CONSTRAINT t_pkey ON t postgres
3; 1259 11 MATERIALIZED VIEW public postponed postgres
4; 1259 40 INDEX public a postgres
5; 1259 12 INDEX public on_view postgres
6; 1259 20 INDEX public z postgres
7; 2606 20 FK CONSTRAINT public t r postgres
";
        let indexes = [
            (11, (1259, 12)),
            (10, (1259, 20)),
            (10, (2606, 30)),
            (10, (1259, 40)),
        ]
        .map(|(table_oid, object)| IndexEntry { table_oid, object });
        let sorted = with_index_order(list, &indexes);
        let numbers: String = sorted.lines().filter_map(|it| it.get(..1)).collect();
        assert_eq!(numbers, "6142357");
    }
}
