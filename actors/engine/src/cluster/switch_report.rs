//! Reports the tables whose earlier changes are missing from the stream after a source has switched to another
//! publication.
//!
//! The report is stored before the switch is committed, so no crash can lose it. It is due once the source has the new
//! publication, and is removed when it has been delivered. The report of a failed switch is never due.

use super::{
    spec::{LongOption, SpecChange, SpecId},
    state::State,
};
use crate::dump::TableName;

/// The kind of the spec that stores the report. The spec is named after the source.
const KIND: &str = "publication-switch";
const PUBLICATION: &str = "publication";
/// The tables as JSON. There is room for about 1,000.
const TABLES: LongOption = LongOption {
    name: "tables",
    parts_max: 16,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchReport {
    /// The new publication.
    pub publication: String,
    /// The affected tables. `None` means all tables of the publication, and is also used if the list is too long to
    /// store.
    pub tables: Option<Vec<TableName>>,
}

impl SwitchReport {
    /// Returns the change that stores `report` for a source, or that removes the source's report.
    #[must_use]
    pub fn change(source: &str, report: Option<&Self>) -> SpecChange {
        let json = report.and_then(|it| serde_json::to_string(it.tables.as_ref()?).ok());
        let mut options = TABLES.set(json.as_deref().unwrap_or_default());
        options.insert(
            PUBLICATION.to_owned(),
            report.map(|it| it.publication.clone()),
        );
        SpecChange {
            id: SpecId::new(KIND, source),
            source: source.to_owned(),
            options,
        }
    }
}

impl State {
    /// Returns the report of a source, whether or not it is due.
    #[must_use]
    pub fn switch_report(&self, source: &str) -> Option<SwitchReport> {
        let options = &self.specs.get(&SpecId::new(KIND, source))?.options;
        Some(SwitchReport {
            publication: options.get(PUBLICATION)?.clone(),
            tables: serde_json::from_str(&TABLES.get(options)).ok(),
        })
    }

    #[must_use]
    pub fn due_switch_report(&self, source: &str) -> Option<SwitchReport> {
        let current = &self.definition(source)?.publication;
        self.switch_report(source)
            .filter(|it| it.publication == *current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        PROTOCOL_JOB_SPECS,
        fixtures::{add_source, two_nodes},
    };

    #[test]
    fn a_report_is_due_after_the_switch_and_a_long_one_covers_all_tables() {
        for (count, is_listed) in [(2, true), (1_000, true), (2_000, false)] {
            let mut state = two_nodes(PROTOCOL_JOB_SPECS);
            state.apply(add_source("shop")).unwrap();
            let mut report = SwitchReport {
                publication: "wider".to_owned(),
                tables: Some(vec![TableName::public("é,\"b"); count]),
            };
            state
                .change_spec(SwitchReport::change("shop", Some(&report)))
                .unwrap();
            assert_eq!(state.due_switch_report("shop"), None);
            state.source_mut("shop").unwrap().definition.publication = "wider".to_owned();
            report.tables = report.tables.filter(|_| is_listed);
            assert_eq!(state.due_switch_report("shop"), Some(report));
            state
                .change_spec(SwitchReport::change("shop", None))
                .unwrap();
            assert!(state.specs.is_empty());
        }
    }
}
