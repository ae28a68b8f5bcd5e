//! The tables of a logical replica whose rows differed when they were last compared.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use super::report::{TableReport, VerifyResult};
use crate::{cluster::OPTION_VALUE_BYTES_MAX, dump::TableName, excerpt::short_list};

/// Maximum number of tables that a warning names.
const NAMED_MAX: usize = 5;

/// Its JSON text is stored in the cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferingTables {
    tables: BTreeSet<TableName>,
    /// Whether more tables differ than fit into the stored text.
    has_more: bool,
}

impl DifferingTables {
    /// A text that cannot be parsed stands for unknown tables.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_else(|_| Self {
            has_more: true,
            ..Self::default()
        })
    }

    /// Returns the text to store, or `None` if no table differs.
    #[must_use]
    pub fn to_text(&self) -> Option<String> {
        (!self.is_empty()).then(|| serde_json::json!(self).to_string())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty() && !self.has_more
    }

    /// Records comparisons. A table that could not be compared keeps its earlier result.
    pub fn record(&mut self, reports: &[TableReport]) {
        self.remove(reports.iter().filter(|it| it.is_equal()).map(|it| &it.name));
        for report in reports {
            if report.result == VerifyResult::Different
                && self.tables.insert(report.name.clone())
                && self.to_text().unwrap_or_default().len() > OPTION_VALUE_BYTES_MAX
            {
                self.tables.remove(&report.name);
                self.has_more = true;
            }
        }
    }

    pub fn remove<'a>(&mut self, tables: impl IntoIterator<Item = &'a TableName>) {
        for table in tables {
            self.tables.remove(table);
        }
    }

    /// Records the replica's current tables, and how many of them differ if all have been compared.
    pub fn complete<'a>(
        &mut self,
        tables: impl IntoIterator<Item = &'a TableName>,
        different_count: Option<usize>,
    ) {
        let existing = BTreeSet::from_iter(tables);
        self.tables.retain(|it| existing.contains(it));
        self.has_more &= different_count.is_none_or(|count| count > self.tables.len());
    }
}

impl fmt::Display for DifferingTables {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = short_list(self.tables.iter().take(NAMED_MAX), NAMED_MAX, ", ");
        match (self.has_more, self.tables.len()) {
            (true, 0) => formatter.write_str("some tables"),
            (true, _) => write!(formatter, "{named} and more tables"),
            (false, _) => formatter.write_str(&short_list(&self.tables, NAMED_MAX, ", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    fn report(name: &str, result: VerifyResult) -> TableReport {
        TableReport {
            result,
            ..TableReport::new(TableName::public(name), Lsn::ZERO)
        }
    }

    #[test]
    fn a_table_is_listed_until_it_is_equal_or_gone() {
        let mut differing = DifferingTables::default();
        differing.record(&["a", "b", "c", "d"].map(|it| report(it, VerifyResult::Different)));
        differing.record(&[
            report("a", VerifyResult::Repaired),
            report("b", VerifyResult::Unknown),
        ]);
        differing.complete(&["a", "b", "c"].map(TableName::public), Some(0));
        let text = r#"{"tables":[{"schema":"public","table":"b"},{"schema":"public","table":"c"}],"has_more":false}"#;
        assert_eq!(differing, DifferingTables::parse(text));
        assert_eq!(differing.to_string(), "public.b, public.c");
        differing.record(&["b", "c"].map(|it| report(it, VerifyResult::Equal)));
        assert_eq!(differing.to_text(), None);
    }

    #[test]
    fn tables_that_do_not_fit_are_reported_until_all_have_been_compared() {
        let all = |result| Vec::from_iter((0..500).map(|it| report(&format!("t{it}"), result)));
        let names = Vec::from_iter(all(VerifyResult::Equal).into_iter().map(|it| it.name));
        let mut differing = DifferingTables::default();
        differing.record(&all(VerifyResult::Different));
        differing.complete(&names, Some(names.len()));
        assert!(differing.to_text().unwrap().len() <= OPTION_VALUE_BYTES_MAX);
        assert!(differing.to_string().ends_with("and more tables"));
        differing.record(&all(VerifyResult::Equal));
        assert_eq!(differing.to_string(), "some tables");
        assert_eq!(differing, DifferingTables::parse("damaged"));
        differing.complete(&names, None);
        assert!(differing.has_more);
        differing.complete(&names, Some(0));
        assert!(differing.is_empty());
    }
}
