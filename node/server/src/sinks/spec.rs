//! A sink's definition in the cluster state: the user's options and the node's own.

use pgcapture_actors::postgres;
use pgcapture_cluster::resolver::uri_of;
use pgcapture_engine::{
    cluster::{OptionChanges, Options, Source, Spec, SpecId, State, SubscriptionId, check_name},
    codes::{apply, sink},
    sink::{
        error::SinkError,
        former_rules::FormerRules,
        progress::{PROGRESS_KIND, Progress},
        settings::{CONSUMER_PREFIX, SINK_KIND},
        stamp::Writer,
    },
    slot::fence::SessionOwner,
};
use pgcapture_sinks::{definition::Definition, sink::Names};

use crate::sources::SourceError;

/// The maximum length of a sink's name. Its consumer name adds a prefix and must fit in 63 bytes.
const NAME_BYTES_MAX: usize = 63 - CONSUMER_PREFIX.len();

/// The prefix of the node's own options. No kind of target has such an option, so users cannot set
/// them.
const INTERNAL_PREFIX: &str = "internal.";
/// The option that holds the creation time in Unix microseconds. It also distinguishes a sink from an earlier one with
/// the same name.
pub(super) const CREATED_AT: &str = "internal.created_at";
pub(super) const PAUSED: &str = "internal.paused";
/// A counter whose change restarts the sink.
pub(super) const RESTARTS: &str = "internal.restarts";
pub(super) const TAKE_OVER: &str = "internal.take_over";
const UNFINISHED: &str = "internal.unfinished";

/// A command that has begun and not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unfinished {
    Add,
    Change,
    Remove,
}

impl Unfinished {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Change => "change",
            Self::Remove => "remove",
        }
    }

    /// Returns the option change that marks a definition as having this command in progress.
    pub(super) fn begin(self) -> OptionChanges {
        set(UNFINISHED, self.as_str())
    }

    /// Returns the option change that removes the mark set by `begin`.
    pub(super) fn end() -> OptionChanges {
        [(UNFINISHED.to_owned(), None)].into()
    }

    pub(super) fn to_error(self, name: &str) -> SourceError {
        let (what, next) = match self {
            Self::Add => (
                "adding",
                format!("repeat `pgcapture sink add`, or run `pgcapture sink rm {name}`"),
            ),
            Self::Change => (
                "changing",
                format!(
                    "repeat `pgcapture sink set`, or keep the previous options with `pgcapture sink resume {name}`"
                ),
            ),
            Self::Remove => ("removing", format!("repeat `pgcapture sink rm {name}`")),
        };
        SourceError::Checks {
            error_code: &sink::NOT_RUNNING,
            text: format!("{what} sink {name} has not finished"),
            next,
        }
    }
}

impl From<SinkError> for SourceError {
    fn from(error: SinkError) -> Self {
        Self::Checks {
            error_code: error.code,
            text: error.message,
            next: error.code.next.to_owned(),
        }
    }
}

/// Returns the change that sets one option.
pub(super) fn set(name: &str, value: impl Into<String>) -> OptionChanges {
    [(name.to_owned(), Some(value.into()))].into()
}

/// Returns the changes that turn `before` into `after`.
pub(super) fn difference(before: &Options, after: &Options) -> OptionChanges {
    let names = before.keys().chain(after.keys());
    let changed = names.filter(|name| before.get(*name) != after.get(*name));
    changed
        .map(|name| (name.clone(), after.get(name).cloned()))
        .collect()
}

pub(super) fn check_sink_name(name: &str) -> Result<(), SourceError> {
    check_name("sink", name).map_err(SourceError::invalid)?;
    if name.len() > NAME_BYTES_MAX {
        let text = format!("a sink's name can have at most {NAME_BYTES_MAX} characters");
        return Err(SourceError::Invalid { text });
    }
    Ok(())
}

/// Lists the names and definitions of all sinks, ordered by name.
pub(super) fn specs(state: &State) -> impl Iterator<Item = (&str, &Spec)> {
    let from_first = state.specs.range(SpecId::new(SINK_KIND, "")..);
    let sinks = from_first.take_while(|(id, _)| id.kind == SINK_KIND);
    // Skip specs without a creation time. A pause that is committed just after a removal leaves such a spec.
    let sinks = sinks.filter(|(_, spec)| spec.options.contains_key(CREATED_AT));
    sinks.map(|(id, spec)| (id.name.as_str(), spec))
}

/// Returns whether a definition keeps its job from running.
pub(super) fn is_stopped(spec: &Spec) -> bool {
    spec.options.contains_key(PAUSED) || spec.options.contains_key(UNFINISHED)
}

/// Pauses every sink by editing `state` directly, without Raft. Used by a restore, before the cluster starts.
pub(crate) fn pause_all(state: &mut State) {
    let sinks = state
        .specs
        .iter_mut()
        .filter(|(id, _)| id.kind == SINK_KIND);
    for (_, spec) in sinks {
        spec.options.insert(PAUSED.to_owned(), "true".to_owned());
    }
}

pub(super) fn progress(state: &State, name: &str) -> Progress {
    let spec = state.specs.get(&SpecId::new(PROGRESS_KIND, name));
    spec.map(|it| Progress::parse(&it.options))
        .unwrap_or_default()
}

/// Fails if the subscription is a sink's or a logical replica's. Other consumers may have names with
/// the same prefixes.
pub(crate) fn check_not_reserved(state: &State, id: &SubscriptionId) -> Result<(), SourceError> {
    let replica = state.followers.values().find(|replica| {
        let source = state.sources.get(&replica.source);
        source.is_some_and(|source| replica.subscription(&source.stream) == *id)
    });
    if let Some(replica) = replica {
        return Err(SourceError::Checks {
            error_code: &apply::SUBSCRIPTION_RESERVED,
            text: format!(
                "consumer {} belongs to replica {}",
                uri_of(id),
                replica.name
            ),
            next: apply::SUBSCRIPTION_RESERVED.next.to_owned(),
        });
    }
    let name = id.consumer.strip_prefix(CONSUMER_PREFIX);
    let stored = name.and_then(|name| StoredSink::find(state, name));
    let Some(stored) = stored.filter(|it| it.source.stream == id.stream) else {
        return Ok(());
    };
    let text = format!("consumer {} belongs to sink {}", uri_of(id), stored.name);
    Err(SinkError::new(&sink::SUBSCRIPTION_RESERVED, text).into())
}

/// A sink's definition together with its source.
#[derive(Clone, Debug)]
pub(crate) struct StoredSink {
    pub(crate) name: String,
    pub(crate) source: Source,
    /// The user's options and the node's own.
    pub(super) options: Options,
}

impl StoredSink {
    pub(crate) fn all(state: &State) -> impl Iterator<Item = Self> {
        specs(state).filter_map(|(name, spec)| Self::of(state, name, spec))
    }

    pub(crate) fn find(state: &State, name: &str) -> Option<Self> {
        let (_, spec) = specs(state).find(|(known, _)| *known == name)?;
        Self::of(state, name, spec)
    }

    fn of(state: &State, name: &str, spec: &Spec) -> Option<Self> {
        Some(Self {
            name: name.to_owned(),
            source: state.definition(&spec.source)?.clone(),
            options: spec.options.clone(),
        })
    }

    /// Like [`Self::find`]. The error lists the known sinks.
    pub(super) fn get(state: &State, name: &str) -> Result<Self, SinkError> {
        Self::find(state, name).ok_or_else(|| {
            let known: Vec<_> = specs(state).map(|(name, _)| name).collect();
            let known = match known.is_empty() {
                true => "none yet".to_owned(),
                false => known.join(", "),
            };
            let text = format!("unknown sink \"{name}\"; known sinks: {known}");
            SinkError::new(&sink::NOT_FOUND, text)
        })
    }

    pub(super) fn user_options(&self) -> Options {
        let mut options = self.options.clone();
        options.retain(|name, _| !name.starts_with(INTERNAL_PREFIX));
        options
    }

    pub(super) fn created_at(&self) -> i64 {
        self.number(CREATED_AT)
    }

    pub(super) fn restarts(&self) -> i64 {
        self.number(RESTARTS)
    }

    fn number(&self, name: &str) -> i64 {
        let number = self.options.get(name).and_then(|it| it.parse().ok());
        number.unwrap_or(0)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.options.contains_key(PAUSED)
    }

    /// Returns the unfinished command, if any. An unknown command from a later release counts as `Change`, which
    /// `sink resume` abandons.
    pub(super) fn unfinished(&self) -> Option<Unfinished> {
        let word = self.options.get(UNFINISHED)?;
        let mut known = [Unfinished::Add, Unfinished::Remove].into_iter();
        let found = known.find(|it| it.as_str() == word);
        Some(found.unwrap_or(Unfinished::Change))
    }

    pub(crate) fn subscription(&self) -> SubscriptionId {
        SubscriptionId {
            stream: self.source.stream.clone(),
            consumer: format!("{CONSUMER_PREFIX}{}", self.name),
        }
    }

    /// Returns whether a job that was started from this definition may keep running.
    pub(super) fn is_current(&self, state: &State) -> bool {
        let spec = state.specs.get(&SpecId::new(SINK_KIND, &self.name));
        let source = spec.and_then(|spec| state.definition(&spec.source));
        let ours = &self.source;
        spec.is_some_and(|spec| spec.options == self.options)
            && source.is_some_and(|it| {
                (it.epoch, it.created_at, &it.url) == (ours.epoch, ours.created_at, &ours.url)
                    && it.password == ours.password
            })
    }

    /// Parses `options` as the user's options of this sink.
    pub(super) fn parse(&self, options: &Options, state: &State) -> Result<Definition, SinkError> {
        let database = postgres::Config::parse(&self.source.url).ok();
        let database = database.filter(|_| self.source.has_database());
        let names = Names {
            sink: self.name.clone(),
            source: self.source.name.clone(),
            database: database.map_or(self.source.name.clone(), |it| it.database().to_owned()),
        };
        let has_opened =
            self.unfinished() != Some(Unfinished::Add) && progress(state, &self.name).has_opened;
        let writer = Writer {
            id: self.writer_id(),
            epoch: self.source.epoch,
            takes_over: self.options.contains_key(TAKE_OVER) && !has_opened,
        };
        let mut definition = Definition::parse(options, names, writer)?;
        definition.settings.former_rules = FormerRules::parse(&self.options)?;
        Ok(definition)
    }

    /// Returns the owner of the sessions that a verification opens on the source.
    pub(super) fn session_owner(&self) -> SessionOwner {
        SessionOwner::new(&self.writer_id(), self.source.epoch)
    }

    /// Targets store this ID, so its format must not change. The source's creation time survives
    /// failovers and switchovers, and differs for a source that was removed and added again.
    fn writer_id(&self) -> String {
        let created_at = self.source.created_at.unix_micros();
        format!("{}/{}/{created_at:x}", self.name, self.source.name)
    }
}

#[cfg(test)]
pub(super) mod fixtures {
    use pgcapture_engine::cluster::{Command, PROTOCOL_JOB_SPECS, SpecChange};

    use super::*;
    use crate::testing::add_source;

    pub(in crate::sinks) fn options(pairs: &[(&str, &str)]) -> Options {
        let pairs = pairs.iter();
        pairs
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    pub(in crate::sinks) fn change(state: &mut State, kind: &str, options: OptionChanges) {
        let (id, source) = (SpecId::new(kind, "events"), "shop".to_owned());
        let change = SpecChange {
            id,
            source,
            options,
        };
        state.apply(Command::ChangeSpec(change)).unwrap();
    }

    /// Returns a state with the sink `events` of the source `shop`.
    pub(in crate::sinks) fn state(pairs: &[(&str, &str)]) -> State {
        let mut state = State {
            raised_protocol: PROTOCOL_JOB_SPECS,
            ..State::default()
        };
        let source = add_source("shop", "postgres://me@db/sales");
        state.apply(source).unwrap();
        let mut all = options(&[(CREATED_AT, "7"), ("to", "https://app.test/in")]);
        all.extend(options(pairs));
        change(&mut state, SINK_KIND, difference(&Options::new(), &all));
        state
    }

    pub(in crate::sinks) fn stored(state: &State) -> StoredSink {
        StoredSink::get(state, "events").unwrap()
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_cluster::resolver::subscription_of;
    use pgcapture_engine::{cluster::SecretRef, lsn::PgTime};

    use super::{fixtures::*, *};

    #[test]
    fn users_do_not_see_the_nodes_options() {
        let state = state(&[(PAUSED, "true"), (RESTARTS, "3")]);
        let sink = stored(&state);
        assert_eq!(
            sink.user_options(),
            options(&[("to", "https://app.test/in")])
        );
    }

    #[test]
    fn users_cannot_set_the_nodes_options() {
        let state = state(&[(PAUSED, "true")]);
        let sink = stored(&state);
        assert!(sink.parse(&sink.user_options(), &state).is_ok());
        let error = sink.parse(&sink.options, &state).unwrap_err();
        assert!(error.message.contains(INTERNAL_PREFIX), "{error}");
    }

    #[test]
    fn only_the_definition_and_the_sources_epoch_and_login_restart_a_sink() {
        let mut state = state(&[]);
        let started = stored(&state);
        change(&mut state, PROGRESS_KIND, Progress::opened(None));
        state.sources.get_mut("shop").unwrap().definition.paused = true;
        assert!(started.is_current(&state));
        let mut moved = state.clone();
        moved.sources.get_mut("shop").unwrap().definition.epoch.0 += 1;
        assert!(!started.is_current(&moved));
        let mut rotated = state.clone();
        let password = SecretRef::Env("NEW_PASSWORD".to_owned());
        rotated.sources.get_mut("shop").unwrap().definition.password = Some(password);
        assert!(!started.is_current(&rotated));
        change(&mut state, SINK_KIND, set(RESTARTS, "1"));
        assert!(!started.is_current(&state));
    }

    #[test]
    fn the_writer_id_changes_only_with_a_new_source() {
        let mut sink = stored(&state(&[]));
        assert_eq!(sink.writer_id(), "events/shop/35d013b37e000");
        sink.source.epoch.0 += 1;
        sink.source.url = "postgres://me@new/sales".to_owned();
        assert_eq!(sink.writer_id(), "events/shop/35d013b37e000");
        sink.source.created_at = PgTime(1);
        assert_eq!(sink.writer_id(), "events/shop/35d013b37e001");
    }

    #[test]
    fn only_the_subscription_of_an_existing_sink_is_reserved() {
        let mut state = state(&[]);
        let check = |state: &State, uri| check_not_reserved(state, &subscription_of(uri));
        let error = check(&state, "shop/sink.events").unwrap_err();
        assert_eq!(error.error_code().code, "PGC-K19");
        for uri in [
            "shop",
            "shop/events",
            "shop/sink.other",
            "audit/sink.events",
        ] {
            assert!(check(&state, uri).is_ok(), "{uri}");
        }
        change(
            &mut state,
            SINK_KIND,
            [(CREATED_AT.to_owned(), None)].into(),
        );
        assert!(check(&state, "shop/sink.events").is_ok());
    }

    #[test]
    fn a_name_leaves_room_for_the_consumer_prefix() {
        assert!(check_sink_name(&"a".repeat(58)).is_ok());
        for name in ["a".repeat(59), "a/b".to_owned(), String::new()] {
            assert!(check_sink_name(&name).is_err(), "{name}");
        }
    }
}
