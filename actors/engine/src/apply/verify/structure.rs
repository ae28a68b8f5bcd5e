//! Decides which schema differences make a replica unequal to its source.
//!
//! A replica may have additional objects and a different column order. A replica of selected tables
//! may also partition and tune them differently. Such differences are reported as allowed.

use std::collections::BTreeSet;

use super::report::Difference;
use crate::{apply::schema, dump::TableName};

/// Maximum differences that a report lists. The rest are only counted.
const LISTED_MAX: usize = 1_000;

/// One difference between the schemas.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SchemaDifference {
    /// An allowed difference does not make the replica unequal. This field comes first so that
    /// allowed differences sort last.
    pub is_allowed: bool,
    /// Which side has the object or property.
    pub kind: Difference,
    /// A description that names the object.
    pub text: String,
}

impl SchemaDifference {
    /// Classifies differences. `tables` are the compared tables, or `None` when the whole schema was compared.
    #[must_use]
    pub fn classify(found: &[schema::Difference], tables: Option<&[TableName]>) -> BTreeSet<Self> {
        let identities = identities(tables);
        let classified = found.iter().map(|difference| Self {
            is_allowed: is_allowed(difference, identities.as_ref()),
            kind: kind_of(difference),
            text: difference.to_string(),
        });
        classified.collect()
    }

    /// Removes the allowed differences from `found`. `tables` is as for [`Self::classify`].
    pub fn remove_allowed(found: &mut Vec<schema::Difference>, tables: Option<&[TableName]>) {
        let identities = identities(tables);
        found.retain(|difference| !is_allowed(difference, identities.as_ref()));
    }

    /// Lists the materialized views that have rows only on the source. They are allowed differences,
    /// because `REFRESH` is not replicated.
    #[must_use]
    pub fn unpopulated(
        populated_on_source: &[String],
        unpopulated_on_replica: &[String],
    ) -> Vec<Self> {
        let populated = Vec::from_iter(populated_on_source.iter().map(|it| schema::unquoted(it)));
        let views = unpopulated_on_replica
            .iter()
            .filter(|it| populated.contains(&schema::unquoted(it)));
        let differences = views.map(|view| Self {
            is_allowed: true,
            kind: Difference::Changed,
            text: format!(
                "materialized view {view} is not populated in the replica; refresh it there"
            ),
        });
        differences.collect()
    }
}

fn identities(tables: Option<&[TableName]>) -> Option<BTreeSet<String>> {
    tables.map(|tables| tables.iter().map(schema::table_identity).collect())
}

const fn kind_of(difference: &schema::Difference) -> Difference {
    match (&difference.source, &difference.replica) {
        (None, _) if difference.key.aspect.is_empty() => Difference::Extra,
        (_, None) if difference.key.aspect.is_empty() => Difference::Missing,
        _ => Difference::Changed,
    }
}

/// `compared` has the identities of the compared tables, unless the whole schema was compared.
fn is_allowed(difference: &schema::Difference, compared: Option<&BTreeSet<String>>) -> bool {
    let (key, kind) = (&difference.key, kind_of(difference));
    let is_layout = compared.is_some_and(|compared| {
        let is_of_table = key.part.is_empty() && kind == Difference::Changed;
        !compared.contains(&key.identity) || is_of_table || key.aspect == "options"
    });
    kind == Difference::Extra || key.aspect == "column order" || is_layout || difference.is_minor()
}

/// The result of the schema comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchemaReport {
    /// The number of differences that are not allowed.
    pub count: u64,
    /// At most 1,000 differences, the allowed ones last.
    pub differences: Vec<SchemaDifference>,
    /// Why the schemas could not be compared.
    pub problem: Option<String>,
}

impl SchemaReport {
    /// Counts and lists differences.
    #[must_use]
    pub fn new(differences: BTreeSet<SchemaDifference>) -> Self {
        Self {
            count: differences.iter().filter(|it| !it.is_allowed).count() as u64,
            differences: differences.into_iter().take(LISTED_MAX).collect(),
            problem: None,
        }
    }

    /// Returns whether the schemas were compared and differ only in allowed ways.
    #[must_use]
    pub const fn is_equal(&self) -> bool {
        self.count == 0 && self.problem.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::schema::{Entry, Key};

    /// Table, part, aspect, and whether source and replica have the fact.
    type Fact = (&'static str, &'static str, &'static str, bool, bool);

    fn is_allowed((table, part, aspect, source, replica): Fact, is_whole: bool) -> bool {
        let difference = schema::Difference {
            key: Key {
                kind: "table".to_owned(),
                identity: format!("public.{table}"),
                part: part.to_owned(),
                aspect: aspect.to_owned(),
            },
            source: source.then(Entry::default),
            replica: replica.then(Entry::default),
        };
        let tables = [TableName {
            schema: "public".to_owned(),
            table: "t".to_owned(),
        }];
        let found = SchemaDifference::classify(&[difference], (!is_whole).then_some(&tables[..]));
        SchemaReport::new(found).is_equal()
    }

    #[test]
    fn a_replica_may_add_objects_but_not_lack_or_change_them() {
        for (fact, of_tables, of_whole) in [
            (("t", "column own", "", false, true), true, true),
            (("t", "", "column order", true, true), true, true),
            (
                ("t", "constraint k", "referenced index", true, true),
                true,
                true,
            ),
            (("t", "", "", true, false), false, false),
            (("t", "index i", "", true, false), false, false),
            (("t", "column c", "", true, true), false, false),
            (("t", "column c", "default", false, true), false, false),
            (("t", "", "partition key", true, false), true, false),
            (("t", "index i", "options", true, true), true, false),
            (("partition_of_t", "", "", true, false), true, false),
        ] {
            assert_eq!(is_allowed(fact, false), of_tables, "{fact:?}");
            assert_eq!(is_allowed(fact, true), of_whole, "{fact:?}");
        }
    }
}
