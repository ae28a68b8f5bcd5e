//! Decides which of a replica's data a repair or a recopy must keep.

use super::verify::Difference;

/// Whether a replica has been the source of its upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaOrigin {
    Copied,
    /// The database has the only copy of the rows and columns that the publication filters out.
    FormerSource,
}

/// The names of one table's columns, without generated columns.
#[derive(Clone, Copy, Debug)]
pub struct ColumnNames<'a> {
    pub published: &'a [String],
    pub source: &'a [String],
    pub replica: &'a [String],
}

impl ReplicaOrigin {
    /// Returns the filter for the rows that may be compared and replaced, or `None` for all rows.
    #[must_use]
    pub fn row_filter(self, published: Option<&str>) -> Option<&str> {
        published.filter(|_| self == Self::FormerSource)
    }

    /// Returns the first of the `omitted` columns if the replica is a former source, where a recopy
    /// would lose their values.
    #[must_use]
    pub fn lost_by_recopy(self, omitted: &[String]) -> Option<&String> {
        omitted.first().filter(|_| self == Self::FormerSource)
    }

    /// Returns the reason why rows with these differences must not be repaired.
    #[must_use]
    pub fn repair_obstacle(
        self,
        columns: ColumnNames<'_>,
        mut differences: impl Iterator<Item = Difference>,
    ) -> Option<String> {
        let (shared, reason) = match self {
            Self::Copied => (columns.source, "only the replica has"),
            Self::FormerSource => (columns.published, "the source does not publish"),
        };
        let name = columns.replica.iter().find(|it| !shared.contains(it))?;
        let loses_values = differences.any(|it| match it {
            Difference::Missing => false,
            Difference::Extra => self == Self::FormerSource,
            Difference::Changed => true,
        });
        loses_values.then(|| {
            format!("changed rows would lose their value in column {name}, which {reason}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Difference::*, ReplicaOrigin::*, *};

    #[test]
    fn a_repair_keeps_the_values_that_it_could_not_restore() {
        let names = ["id", "unpublished", "own"].map(str::to_owned);
        for (origin, replica_columns, rejected) in [
            (Copied, 2, &[][..]),
            (Copied, 3, &[Changed]),
            (FormerSource, 1, &[]),
            (FormerSource, 2, &[Extra, Changed]),
        ] {
            let columns = ColumnNames {
                published: &names[..1],
                source: &names[..2],
                replica: &names[..replica_columns],
            };
            let mut found = vec![Missing, Extra, Changed];
            found.retain(|&it| origin.repair_obstacle(columns, [it].into_iter()).is_some());
            assert_eq!(found, rejected, "{origin:?} with {replica_columns} columns");
        }
    }
}
