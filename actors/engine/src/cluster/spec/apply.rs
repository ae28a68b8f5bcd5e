//! Applies changes of job specs to the cluster state, and looks up options.

use super::{
    OPTION_VALUE_BYTES_MAX, Options, READER_OPTION, REPLICA_KIND, SOURCE_KIND, Spec, SpecChange,
    SpecId,
};
use crate::cluster::{
    protocol::PROTOCOL_JOB_SPECS,
    rejection::Rejection,
    source::check_name,
    state::{CommandResponse, State, changed},
};

/// Maximum number of options in one spec.
const OPTIONS_MAX: usize = 64;
/// Maximum length of all names and values in all specs. The specs are one value in the store, and
/// are copied for every Raft entry.
const SPECS_BYTES_MAX: usize = 1 << 20;

fn spec_bytes((id, spec): (&SpecId, &Spec)) -> usize {
    let options = spec.options.iter();
    let options: usize = options.map(|(name, value)| name.len() + value.len()).sum();
    id.kind.len() + id.name.len() + spec.source.len() + options
}

fn check_limit(what: &str, count: usize, limit: usize) -> Result<(), Rejection> {
    if count > limit {
        let (what, limit) = (what.to_owned(), limit as u64);
        return Err(Rejection::OptionLimit { what, limit });
    }
    Ok(())
}

impl State {
    /// Returns the options that are set for a source, including [`READER_OPTION`].
    #[must_use]
    pub fn source_options(&self, name: &str) -> Options {
        let spec = self.specs.get(&SpecId::new(SOURCE_KIND, name));
        let mut options = spec.map(|it| it.options.clone()).unwrap_or_default();
        if let Some(reader) = self.sources.get(name).and_then(|it| it.reader) {
            options.insert(READER_OPTION.to_owned(), reader.to_string());
        }
        options
    }

    pub(in crate::cluster) fn change_spec(
        &mut self,
        change: SpecChange,
    ) -> Result<CommandResponse, Rejection> {
        self.require_protocol(PROTOCOL_JOB_SPECS)?;
        let SpecChange {
            id,
            source,
            options: changes,
        } = change;
        self.check_spec_source(&id, &source)?;
        let unsets_reader = id.kind == SOURCE_KIND && changes.get(READER_OPTION) == Some(&None);
        let before = self.specs.get(&id).map(|it| it.options.clone());
        let before = before.unwrap_or_default();
        let mut options = before.clone();
        for (name, value) in changes {
            check_name("option", &name)?;
            if let Some(value) = value {
                check_limit("bytes in one value", value.len(), OPTION_VALUE_BYTES_MAX)?;
                options.insert(name, value);
            } else {
                options.remove(&name);
            }
        }
        check_limit("options of one job", options.len(), OPTIONS_MAX)?;
        let mut is_changed = options != before;
        let spec = Spec { source, options };
        if !spec.options.is_empty() {
            let others = self.specs.iter().filter(|(other, _)| **other != id);
            let bytes = others.chain([(&id, &spec)]).map(spec_bytes).sum();
            check_limit("bytes in all options", bytes, SPECS_BYTES_MAX)?;
        }
        if unsets_reader {
            is_changed |= self.source_mut(&spec.source)?.reader.take().is_some();
        }
        if spec.options.is_empty() {
            self.specs.remove(&id);
        } else {
            self.specs.insert(id, spec);
        }
        Ok(changed(is_changed))
    }

    /// Checks that the job `id` may belong to `source`.
    fn check_spec_source(&self, id: &SpecId, source: &str) -> Result<(), Rejection> {
        check_name("job kind", &id.kind)?;
        check_name("job", &id.name)?;
        self.source(source)?;
        let actual = match id.kind.as_str() {
            SOURCE_KIND => id.name.as_str(),
            REPLICA_KIND => self.follower(&id.name)?.source.as_str(),
            _ => self.specs.get(id).map_or(source, |it| it.source.as_str()),
        };
        if actual != source {
            return Err(Rejection::JobOfOtherSource {
                kind: id.kind.clone(),
                name: id.name.clone(),
                source_name: actual.to_owned(),
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{
            Command, Proposal,
            fixtures::{add_source, follower, remove_source, two_nodes},
        },
        slot::reader_choice::ReaderMode,
    };

    fn state(protocol: u32) -> State {
        let mut state = two_nodes(protocol);
        state.apply(add_source("shop")).unwrap();
        state
    }

    fn set(kind: &str, name: &str, option: &str, value: Option<&str>) -> Command {
        Command::ChangeSpec(SpecChange {
            id: SpecId::new(kind, name),
            source: "shop".to_owned(),
            options: [(option.to_owned(), value.map(str::to_owned))].into(),
        })
    }

    #[test]
    fn any_option_is_stored_once_the_protocol_supports_it() {
        let set = |value| set(SOURCE_KIND, "shop", "from_a_later_release", value);
        let mut older = state(PROTOCOL_JOB_SPECS - 1);
        let proposal = Proposal::State(set(Some("1")));
        assert!(older.check_readable(&proposal).is_err());
        assert!(older.apply(set(Some("1"))).is_err());
        let mut state = state(PROTOCOL_JOB_SPECS);
        for value in [Some("1"), Some("2"), None] {
            assert_eq!(state.apply(set(value)), Ok(CommandResponse::Done));
            assert_eq!(state.apply(set(value)), Ok(CommandResponse::Unchanged));
            let options = state.source_options("shop");
            assert_eq!(options.values().next().map(String::as_str), value);
        }
        assert!(state.specs.is_empty());
    }

    #[test]
    fn the_reader_mode_is_listed_and_unset_like_an_option() {
        let mut state = state(PROTOCOL_JOB_SPECS);
        state.set_reader("shop", ReaderMode::Log).unwrap();
        assert_eq!(state.source_options("shop")[READER_OPTION], "log");
        let unset = set(SOURCE_KIND, "shop", READER_OPTION, None);
        assert_eq!(state.apply(unset), Ok(CommandResponse::Done));
        assert!(state.source_options("shop").is_empty());
    }

    #[test]
    fn a_spec_is_removed_with_its_replica_or_source() {
        let mut state = state(PROTOCOL_JOB_SPECS);
        let set = |kind, name| set(kind, name, "a", Some("1"));
        assert!(state.apply(set(REPLICA_KIND, "r1")).is_err());
        assert!(state.apply(set(SOURCE_KIND, "other")).is_err());
        state.add_follower(follower("r1")).unwrap();
        for (kind, name) in [(SOURCE_KIND, "shop"), (REPLICA_KIND, "r1"), ("sink", "r1")] {
            state.apply(set(kind, name)).unwrap();
        }
        state.remove_follower("r1").unwrap();
        assert_eq!(state.specs.len(), 2);
        state.apply(remove_source("shop")).unwrap();
        assert!(state.specs.is_empty());
    }

    #[test]
    fn a_change_beyond_a_limit_is_rejected_and_leaves_no_trace() {
        let mut state = state(PROTOCOL_JOB_SPECS);
        let longest = "x".repeat(OPTION_VALUE_BYTES_MAX);
        let mut is_accepted = |job: usize, option: &str, value: &str| {
            let before = state.clone();
            let outcome = state.apply(set("sink", &job.to_string(), option, Some(value)));
            assert_eq!(outcome.is_err(), state == before);
            outcome.is_ok()
        };
        assert!(!is_accepted(0, "a b", ""));
        assert!(!is_accepted(0, "a", &format!("{longest}x")));
        let options = (0..100).take_while(|n| is_accepted(0, &n.to_string(), ""));
        assert_eq!(options.count(), OPTIONS_MAX);
        let jobs = (1..1_000).take_while(|n| is_accepted(*n, "a", &longest));
        assert_eq!(jobs.count(), SPECS_BYTES_MAX / OPTION_VALUE_BYTES_MAX - 1);
    }
}
