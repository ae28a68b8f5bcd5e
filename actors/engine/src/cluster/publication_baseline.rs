//! Stores each source's [`Baseline`], so that its next agent finds what changed while no node polled the publication.
//!
//! A baseline is stored only after the stream has reported every earlier change. An outdated one can therefore repeat a
//! report, but cannot lose one.

use super::{
    protocol::PROTOCOL_JOB_SPECS,
    spec::{LongOption, OPTION_VALUE_BYTES_MAX, SpecChange, SpecId},
    state::State,
};
use crate::tables::watch::Baseline;

/// The kind of the spec, which is named after the source.
const KIND: &str = "publication-baseline";

/// The server's system identifier and the baseline, as JSON. The OIDs mean nothing on another server, such as the target
/// of an upgrade. There is room for about 5,000 tables.
const BASELINE: LongOption = LongOption {
    name: "json",
    parts_max: 8,
};

/// Beyond this size of all baselines, further ones are stored without their tables. Most of the room in the specs
/// remains for the options of jobs.
const ALL_BYTES_MAX: usize = 256 << 10;

impl State {
    /// Returns the baseline of a source, unless it describes another server or this release cannot read it.
    #[must_use]
    pub fn publication_baseline(&self, source: &str) -> Option<Baseline> {
        let json = BASELINE.get(&self.specs.get(&SpecId::new(KIND, source))?.options);
        let (server, baseline): (u64, Baseline) = serde_json::from_str(&json).ok()?;
        (server == self.history(source)?.server.system_identifier).then_some(baseline)
    }

    /// Returns the change that stores as much of a baseline as there is room for. Returns `None` if that is stored
    /// already, or if older nodes cannot store specs.
    #[must_use]
    pub fn baseline_change(&self, source: &str, baseline: &Baseline) -> Option<SpecChange> {
        let id = SpecId::new(KIND, source);
        let others = self
            .specs
            .iter()
            .filter(|(it, _)| it.kind == KIND && **it != id);
        let used: usize = others
            .flat_map(|(_, it)| it.options.values())
            .map(String::len)
            .sum();
        let room = ALL_BYTES_MAX
            .saturating_sub(used)
            .min(BASELINE.parts_max * OPTION_VALUE_BYTES_MAX);
        let server = self.history(source)?.server.system_identifier;
        let encode = |baseline: &Baseline| serde_json::to_string(&(server, baseline)).ok();
        let whole = encode(baseline).filter(|it| it.len() <= room);
        let json = whole.or_else(|| encode(&baseline.options_only()))?;
        let is_stored = self
            .specs
            .get(&id)
            .is_some_and(|it| BASELINE.get(&it.options) == json);
        (!is_stored && self.protocol() >= PROTOCOL_JOB_SPECS).then(|| SpecChange {
            id,
            source: source.to_owned(),
            options: BASELINE.set(&json),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        cluster::fixtures::{add_source, two_nodes},
        slot::history::History,
    };

    /// Returns a baseline whose tables and entries are each 10 OIDs apart.
    fn baseline(table_count: usize) -> Baseline {
        let oids = vec![10; table_count];
        let tables = json!({
            "captured": oids, "entries": oids, "missing": [], "adding": [], "unselected": [], "ancestors": [[], []],
            "unpublished_parents": [], "covered_partitions": [], "filtered": [[], []],
        });
        let baseline = json!({
            "publication": 1, "omitted_operations": [], "via_root": true, "generated": false, "candidates": [],
            "tables": tables,
        });
        serde_json::from_value(baseline).unwrap()
    }

    fn connect(state: &mut State, source: &str, system_identifier: u64) {
        let mut history = History::default();
        history.server.system_identifier = system_identifier;
        state.source_mut(source).unwrap().history = Some(history);
    }

    fn add_and_store(state: &mut State, source: &str, baseline: &Baseline) -> Option<Baseline> {
        state.apply(add_source(source)).unwrap();
        connect(state, source, 7);
        state
            .change_spec(state.baseline_change(source, baseline)?)
            .unwrap();
        assert_eq!(state.baseline_change(source, baseline), None);
        state.publication_baseline(source)
    }

    #[test]
    fn a_baseline_needs_the_protocol_and_applies_only_to_its_server() {
        let mut older = two_nodes(PROTOCOL_JOB_SPECS - 1);
        assert_eq!(add_and_store(&mut older, "shop", &baseline(1)), None);
        let mut state = two_nodes(PROTOCOL_JOB_SPECS);
        assert_eq!(
            add_and_store(&mut state, "shop", &baseline(1)),
            Some(baseline(1))
        );
        connect(&mut state, "shop", 8);
        assert_eq!(state.publication_baseline("shop"), None);
    }

    #[test]
    fn the_tables_are_left_out_beyond_either_limit() {
        let mut state = two_nodes(PROTOCOL_JOB_SPECS);
        let options_only = Some(baseline(0).options_only());
        assert_eq!(
            add_and_store(&mut state, "large", &baseline(6_000)),
            options_only
        );
        for source in 0..9 {
            let stored = add_and_store(&mut state, &format!("s{source}"), &baseline(5_000));
            assert_eq!(stored == options_only, source == 8, "{source}");
        }
    }
}
