//! Builds the API's description of a sink from the cluster state and the status of its job.

use std::time::Duration;

use pgcapture_engine::{
    cluster::{DumpState, Options, State},
    codes::sink::{NOT_RUNNING, STALE},
    delivery::capture_options::duration,
    lsn::PgTime,
    manifest::query::digest,
    sink::{
        allow::{parse_destination, redacted},
        error::SinkError,
        former_rules::FormerRules,
        progress::{Progress, last_change},
    },
};
use pgcapture_proto::admin::v1::{
    RetainedRule, Sink, SinkDetails, SinkState, StaleTables, Trouble,
};
use pgcapture_sinks::{
    definition::kind_of,
    runner::{self, Status},
    sink::{Kind, OptionKind},
};

use super::spec::{self, StoredSink, Unfinished};
use crate::sources::SourceError;

/// What this node knows about a sink besides the cluster state.
#[derive(Debug)]
pub(super) struct Observed<'a> {
    pub(super) node: &'a str,
    /// `None` unless this node runs the sink.
    pub(super) status: Option<Status>,
    /// Whether this node is running a command for the sink.
    pub(super) has_command: bool,
    pub(super) lag_bytes: Option<u64>,
    pub(super) now: PgTime,
}

pub(super) fn sink(stored: &StoredSink, state: &State, observed: Observed<'_>) -> Sink {
    let owner = state.owner(&stored.source.name);
    let (sink_state, error) = state_of(stored, owner, &observed);
    let (status, progress) = (
        observed.status.unwrap_or_default(),
        spec::progress(state, &stored.name),
    );
    let url = stored
        .options
        .get("to")
        .and_then(|to| parse_destination(to).ok());
    let kind = url.as_ref().and_then(kind_of);
    let lag = status
        .oldest_unwritten
        .or(status.oldest_collected)
        .map(|oldest| observed.now.0.saturating_sub(oldest.0));
    let resync_error = status
        .resync_error
        .or_else(|| paused_resync(state, &progress));
    let position = status.position.or(last_change(progress.written));
    Sink {
        name: stored.name.clone(),
        source: stored.source.name.clone(),
        kind: kind.map_or("", |kind| kind.name).to_owned(),
        destination: url.as_ref().map(redacted).unwrap_or_default(),
        options: without_queries(stored.user_options(), kind)
            .into_iter()
            .collect(),
        state: sink_state.into(),
        node: owner.unwrap_or_default().to_owned(),
        error: error.map(|error| trouble(&stored.name, &error)),
        failing_since: status.failing_since.map_or(0, PgTime::unix_micros),
        position: position.map(|it| it.to_string()).unwrap_or_default(),
        lag_bytes: observed.lag_bytes.unwrap_or(0),
        lag_unknown: observed.lag_bytes.is_none(),
        lag_micros: lag.and_then(|it| u64::try_from(it).ok()).unwrap_or(0),
        rows: status.row_count,
        dead_letters: status.dead_letter_count,
        stale: stale(&progress),
        dump_id: progress
            .claim
            .map(|it| it.dump.to_string())
            .unwrap_or_default(),
        resync_error: resync_error.map(|error| trouble(&stored.name, &error.into())),
        created_at: stored.created_at(),
        flush_interval_micros: u64::try_from(flush_interval(stored, kind).as_micros()).unwrap_or(0),
        retained_rules: retained_rules(stored),
    }
}

fn paused_resync(state: &State, progress: &Progress) -> Option<SinkError> {
    let id = progress.claim.as_ref()?.dump;
    let message = format!("its dump is paused; next: run `pgcapture dump resume {id}`");
    (state.dumps.get(&id)?.state == DumpState::Paused).then(|| SinkError::new(&STALE, message))
}

fn retained_rules(stored: &StoredSink) -> Vec<RetainedRule> {
    // A malformed rule also keeps the sink from starting, which reports the error.
    let rules = FormerRules::parse(&stored.options).unwrap_or_default();
    let rules = rules.all().iter().map(|it| RetainedRule {
        option: it.option.to_owned(),
        rule: it.text.clone(),
        removed_at: it.removed_at.unix_micros(),
    });
    rules.collect()
}

fn flush_interval(stored: &StoredSink, kind: Option<&Kind>) -> Duration {
    let option = stored.options.get("flush_interval");
    let set = option.and_then(|it| duration(it).ok());
    set.or(kind.map(|it| it.batching.flush_interval))
        .unwrap_or_default()
}

/// Returns what a manifest must know about a sink besides its description.
pub(crate) fn details(stored: &StoredSink) -> SinkDetails {
    let options = stored.user_options();
    let to = options.get("to").and_then(|to| parse_destination(to).ok());
    let shown = without_queries(options.clone(), to.as_ref().and_then(kind_of));
    let hidden = options
        .into_iter()
        .filter(|(name, value)| shown.get(name) != Some(value));
    let digests = hidden.map(|(name, value)| (name, digest(stored.created_at(), &value).into()));
    SinkDetails {
        incomplete: matches!(
            stored.unfinished(),
            Some(Unfinished::Add | Unfinished::Remove)
        ),
        option_digests: digests.collect(),
    }
}

/// A sink of another node is unavailable here. The caller replaces it with that node's description.
fn state_of(
    stored: &StoredSink,
    owner: Option<&str>,
    observed: &Observed<'_>,
) -> (SinkState, Option<SourceError>) {
    if let Some(command) = stored.unfinished().filter(|_| !observed.has_command) {
        return (SinkState::Halted, Some(command.to_error(&stored.name)));
    }
    if stored.is_paused() {
        return (SinkState::Paused, None);
    }
    if owner != Some(observed.node) {
        let source = &stored.source.name;
        let text = match owner {
            Some(owner) => {
                format!("node {owner}, which owns source {source}, does not report the sink")
            }
            None => format!("no node owns source {source}"),
        };
        let error = SinkError::new(&NOT_RUNNING, text);
        return (SinkState::Unavailable, Some(error.into()));
    }
    let Some(status) = &observed.status else {
        return (SinkState::Starting, None);
    };
    let state = match status.state {
        runner::State::Starting => SinkState::Starting,
        runner::State::Running => SinkState::Running,
        runner::State::Retrying => SinkState::Retrying,
        runner::State::Halted => SinkState::Halted,
    };
    (state, status.error.clone().map(SourceError::from))
}

fn trouble(sink: &str, error: &SourceError) -> Trouble {
    Trouble {
        code: error.error_code().code.to_owned(),
        text: error.to_string(),
        next: error.next().replace(" NAME", &format!(" {sink}")),
    }
}

fn stale(progress: &Progress) -> Vec<StaleTables> {
    let stale = progress.requests.values().map(|request| StaleTables {
        table: request
            .table
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        reason: request.description(),
        approved: request.is_approved,
    });
    let mut stale: Vec<_> = stale.collect();
    stale.sort_by(|a, b| a.table.cmp(&b.table));
    stale
}

/// Removes the query, which may contain a token, from each option that is a URL or a list of URLs.
fn without_queries(mut options: Options, kind: Option<&Kind>) -> Options {
    let cut = |url: &str| url.split('?').next().unwrap_or_default().to_owned();
    for (name, value) in &mut options {
        let is_list = |kind: &Kind| {
            kind.options
                .iter()
                .any(|it| *it == (name, OptionKind::Servers))
        };
        if name == "to" || name == "dead_letter" {
            *value = cut(value);
        } else if kind.is_some_and(is_list) {
            *value = value.split(',').map(cut).collect::<Vec<_>>().join(",");
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{
        codes::sink::UNAVAILABLE,
        lsn::Lsn,
        sink::{progress::PROGRESS_KIND, settings::SINK_KIND},
    };

    use super::*;
    use crate::sinks::{
        resync::requests,
        spec::{
            PAUSED, Unfinished,
            fixtures::{change, state, stored},
        },
    };

    fn view(state: &State, owner: Option<&str>, status: Option<Status>, has_command: bool) -> Sink {
        let mut state = state.clone();
        state.sources.get_mut("shop").unwrap().owner = owner.map(str::to_owned);
        let observed = Observed {
            node: "n1",
            status,
            has_command,
            lag_bytes: Some(5),
            now: PgTime(1_000),
        };
        sink(&stored(&state), &state, observed)
    }

    #[test]
    fn a_description_has_the_status_and_no_query_or_internal_option() {
        let mut state = state(&[
            ("to", "https://me@app.test/in?token=hunter2"),
            ("dead_letter", "https://app.test/dead?a,token=hunter2"),
            ("filter", "a: b = '?'"),
        ]);
        let requests = requests(vec![None], "a gap", Lsn::ZERO, false);
        change(
            &mut state,
            PROGRESS_KIND,
            Progress::default().add(requests, 1),
        );
        let status = Status {
            state: runner::State::Retrying,
            error: Some(SinkError::new(&UNAVAILABLE, "refused")),
            oldest_unwritten: Some(PgTime(400)),
            ..Status::default()
        };
        let sink = view(&state, Some("n1"), Some(status), false);
        assert!(!format!("{sink:?}").contains("hunter2"), "{sink:?}");
        assert_eq!(sink.destination, "https://app.test/in");
        assert_eq!(
            (sink.options.len(), &*sink.options["filter"]),
            (3, "a: b = '?'")
        );
        assert_eq!(
            (sink.lag_bytes, sink.lag_micros, sink.created_at),
            (5, 600, 7)
        );
        assert_eq!(
            (&*sink.stale[0].reason, sink.stale[0].approved),
            ("a gap", false)
        );
        assert_eq!(sink.state(), SinkState::Retrying);
        assert_eq!(sink.error.unwrap().code, "PGC-K05");
    }

    #[test]
    fn the_scheme_names_the_kind() {
        assert_eq!(view(&state(&[]), None, None, false).kind, "webhook");
    }

    #[test]
    fn a_sink_without_a_job_on_this_node_says_why() {
        let mut running = state(&[("to", "not a URL")]);
        assert_eq!(
            view(&running, Some("n1"), None, false).state(),
            SinkState::Starting
        );
        for owner in [None, Some("n2")] {
            let sink = view(&running, owner, None, false);
            assert_eq!(sink.state(), SinkState::Unavailable);
            assert_eq!(sink.error.unwrap().code, "PGC-K18");
        }
        let paused = state(&[(PAUSED, "true")]);
        assert_eq!(
            view(&paused, Some("n2"), None, false).state(),
            SinkState::Paused
        );
        change(&mut running, SINK_KIND, Unfinished::Remove.begin());
        assert_eq!(view(&running, Some("n1"), None, true).error, None);
        let interrupted = view(&running, Some("n1"), None, false);
        assert_eq!(interrupted.state(), SinkState::Halted);
        assert!(interrupted.error.unwrap().next.contains("sink rm events"));
    }
}
