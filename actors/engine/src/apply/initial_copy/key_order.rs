//! Restores indexes and foreign keys in the source's order, whereas `pg_dump` sorts them by name.
//!
//! Where several indexes fit, PostgreSQL uses the oldest: for a foreign key, and as a partition of a
//! partitioned index. In another order, a later `DROP INDEX` would fail or drop other objects. Foreign
//! keys act in the order of their creation, which can decide whether a `DELETE` cascades or fails.

use std::collections::BTreeMap;

use super::{
    archive::{ObjectId, entry},
    script::{AddedConstraint, rewritten},
};
use crate::{
    dump::TableName,
    tables::coverage::{quote_ident, sql_name},
};

/// The archive entry of an index or a constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrderedEntry {
    /// The order matters only within a group: the indexes of one table, or all foreign keys.
    pub group: u32,
    pub object: ObjectId,
}

/// A foreign key that uses a primary key, although an older index may fit too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryKeyReference {
    /// The table that has the foreign key.
    pub table: TableName,
    pub name: String,
    /// The columns of the primary key.
    pub key_columns: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyOrder {
    /// In the order in which they must be restored.
    pub entries: Vec<OrderedEntry>,
    pub references: Vec<PrimaryKeyReference>,
}

impl KeyOrder {
    /// Sorts the entries of each group in an archive's table of contents. A group's entries all move to
    /// the position of its first entry, so they still precede the entries that depend on them.
    #[must_use]
    pub fn sorted(&self, list: &str) -> String {
        let ranked = self.entries.iter().enumerate();
        let ranks: BTreeMap<_, _> = ranked
            .map(|(rank, it)| (it.object, (it.group, rank)))
            .collect();
        let mut first_lines = BTreeMap::new();
        let mut sorted = BTreeMap::new();
        for (number, line) in list.lines().enumerate() {
            let (place, rank) = match entry(line).and_then(|(object, _)| ranks.get(&object)) {
                Some(&(group, rank)) => (*first_lines.entry(group).or_insert(number), rank),
                None => (number, 0),
            };
            sorted.insert((place, rank, number), format!("{line}\n"));
        }
        sorted.into_values().collect()
    }

    /// Removes the referenced columns of each of `references` from a script. Without them, a foreign key
    /// uses the primary key.
    #[must_use]
    pub fn with_references(&self, script: &str) -> String {
        let references = self.references.iter();
        let references: BTreeMap<_, _> = references
            .map(|it| ([sql_name(&it.table), quote_ident(&it.name)], it))
            .collect();
        rewritten(script, |statement| {
            let added = AddedConstraint::parse(statement)?;
            let reference = references.get(&[added.table, added.name].map(str::to_owned))?;
            let columns = Vec::from_iter(reference.key_columns.iter().map(|it| quote_ident(it)));
            // Only the list of referenced columns directly follows a quoted name, without a space.
            let list = format!("\"({})", columns.join(", "));
            let start = statement.strip_suffix(added.definition)?;
            Some([start, &added.definition.replacen(&list, "\"", 1)].concat())
        })
    }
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
        let entries = [
            (11, (1259, 12)),
            (10, (1259, 20)),
            (10, (2606, 30)),
            (10, (1259, 40)),
        ]
        .map(|(group, object)| OrderedEntry { group, object });
        let order = KeyOrder {
            entries: entries.into(),
            references: Vec::new(),
        };
        let sorted = order.sorted(list);
        let numbers: String = sorted.lines().filter_map(|it| it.get(..1)).collect();
        assert_eq!(numbers, "6142357");
    }

    #[test]
    fn only_the_referenced_columns_of_the_named_key_are_removed() {
        let add = |table: &str, columns: &str| {
            format!(
                "ALTER TABLE ONLY \"public\".\"{table}\"\n    ADD CONSTRAINT \"r\" FOREIGN KEY (\"id\") \
                 REFERENCES \"public\".\"two\nlines\"{columns} ON DELETE SET NULL (\"id\");\n"
            )
        };
        let order = KeyOrder {
            entries: Vec::new(),
            references: vec![PrimaryKeyReference {
                table: TableName::public("b"),
                name: "r".to_owned(),
                key_columns: vec!["id".to_owned()],
            }],
        };
        let [a, b, c] = ["a", "b", "c"].map(|table| add(table, "(\"id\")"));
        let comment = format!("COMMENT ON INDEX i IS '{b}';\n");
        let script = order.with_references(&format!("{comment}{a}{b}{c}"));
        assert_eq!(script, [comment, a, add("b", ""), c].concat());
    }
}
