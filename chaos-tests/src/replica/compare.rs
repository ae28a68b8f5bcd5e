//! Compares two databases row by row, using only SQL.

use std::collections::BTreeMap;

use anyhow::Result;
use pgcapture_harness::Session;

/// Maximum number of rows quoted in a finding.
const QUOTED_MAX: usize = 3;

/// Selects columns and indexes, so that they are compared like rows.
const SCHEMA: &str = "SELECT concat_ws(' ', table_name, column_name, data_type, column_default) \
     FROM information_schema.columns WHERE table_schema = 'public' \
     UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'public'";

/// The rows of a database, each with its number of occurrences.
#[derive(Debug, Default)]
pub(super) struct Content(BTreeMap<String, u64>);

impl Content {
    pub(super) async fn read(session: &Session) -> Result<Self> {
        let tables = "SELECT format('SELECT %L || t::text FROM %I t', tablename, tablename) \
             FROM pg_tables WHERE schemaname = 'public'";
        let queries = session.sql(tables).await?.into_iter().flatten().flatten();
        let mut content = Self::default();
        for query in queries.chain([SCHEMA.to_owned()]) {
            for row in session.sql(&query).await?.into_iter().flatten().flatten() {
                *content.0.entry(row).or_default() += 1;
            }
        }
        Ok(content)
    }

    pub(super) fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// Counts the rows that `other` has fewer of, and quotes a few.
    pub(super) fn surplus_over(&self, other: &Self) -> (u64, Vec<String>) {
        let (mut count, mut quoted) = (0, Vec::new());
        for (row, times) in &self.0 {
            let more = times.saturating_sub(other.0.get(row).copied().unwrap_or_default());
            count += more;
            if more > 0 && quoted.len() < QUOTED_MAX {
                quoted.push(format!("{row:.100}"));
            }
        }
        (count, quoted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_duplicated_and_different_rows_are_found() {
        let content = |rows: [(&str, u64); 3]| {
            Content(rows.map(|(row, times)| (row.to_owned(), times)).into())
        };
        let source = content([("lost", 2), ("doubled", 1), ("old", 1)]);
        let replica = content([("lost", 1), ("doubled", 2), ("other", 1)]);
        assert_eq!(source.surplus_over(&replica).1, ["lost", "old"]);
        assert_eq!(replica.surplus_over(&source).1, ["doubled", "other"]);
        assert_eq!(source.surplus_over(&source).0, 0);
    }
}
