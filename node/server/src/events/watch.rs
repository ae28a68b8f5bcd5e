//! Derives events by comparing successive versions of the cluster state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::Diagnostic,
    consensus::Consensus,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_config::units::human_bytes;
use pgcapture_engine::{
    cluster::State,
    slot::wal_guard::{WalForecast, WalLevel},
};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::{EventKind, Events};
use crate::sources::Sources;

/// Poll interval while a newly assigned source is not being read yet. It gives failover times a 10
/// ms resolution. There is no polling while no source is moving.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Interval for comparing retained WAL with its limit. Agents measure it every few seconds.
const WAL_LEVEL_INTERVAL: Duration = Duration::from_secs(1);

/// Stop timing a failover after this long. The source's diagnostic explains the delay.
const FAILOVER_TRACKING_TIMEOUT: Duration = Duration::from_secs(300);

/// A source that is assigned to this node but not being read yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PendingFailover {
    from: String,
    since: Instant,
}

/// Records events until `stop`.
#[must_use]
pub fn start(
    node: String,
    consensus: Arc<dyn Consensus>,
    sources: Arc<Sources>,
    events: Events,
    stop: CancellationToken,
) -> Task<()> {
    spawn(TaskKind::Sources, "events", async move {
        let mut state = consensus.state();
        let mut leadership = consensus.leadership();
        let mut known = Arc::clone(&state.borrow_and_update());
        let mut coming: BTreeMap<String, PendingFailover> = BTreeMap::new();
        let (mut levels, mut warnings) = (BTreeMap::new(), BTreeMap::new());
        // Use a timer: this check visits every source, and the state can change hundreds of times
        // per second.
        let mut wal_level_timer = interval(WAL_LEVEL_INTERVAL);
        wal_level_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = leadership.borrow_and_update().clone();
                    if let Some(leader) = now.leader {
                        events.elected(&leader, now.term);
                    }
                }
                () = tokio::time::sleep(POLL_INTERVAL), if !coming.is_empty() => (),
                _ = wal_level_timer.tick() => {
                    note_levels(&events, &mut levels, sources.wal_outlooks());
                    note_warnings(&events, &mut warnings, sources.warnings());
                    for (source, text) in sources.take_agent_events() {
                        events.record(EventKind::Tables, &source, format!("{source}: {text}"));
                    }
                }
                () = stop.cancelled() => return,
            }
            let new = Arc::clone(&state.borrow_and_update());
            if !Arc::ptr_eq(&known, &new) {
                compare(&events, &known, &new);
                track_failovers(&mut coming, &node, &known, &new, Instant::now());
                known = new;
            }
            coming.retain(|name, coming| {
                let source = known.sources.get(name);
                let is_read = source.is_some_and(|source| sources.is_read(source));
                if is_read {
                    events.taken_over(name, &coming.from, coming.since.elapsed());
                }
                !is_read && source.is_some() && coming.since.elapsed() < FAILOVER_TRACKING_TIMEOUT
            });
        }
    })
}

/// Records an event for each source whose retained WAL level changed since the last poll.
fn note_levels(
    events: &Events,
    levels: &mut BTreeMap<String, WalLevel>,
    now: BTreeMap<String, WalForecast>,
) {
    levels.retain(|name, _| now.contains_key(name));
    // An agent that has just started has not measured yet.
    let measured = now
        .into_iter()
        .filter(|(_, it)| it.limit_bytes > 0 || it.level != WalLevel::Within);
    for (name, forecast) in measured {
        let before = levels.insert(name.clone(), forecast.level);
        if before.unwrap_or_default() == forecast.level {
            continue;
        }
        let limit = human_bytes(forecast.limit_bytes);
        let text = match forecast.level {
            WalLevel::Within => format!(
                "retained WAL of {name} is below the alert threshold again; the \
                 limit is {limit}"
            ),
            WalLevel::Warning => format!(
                "retained WAL of {name} has reached the alert threshold; the limit \
                 is {limit}"
            ),
            WalLevel::Reached => format!("retained WAL of {name} has reached the limit of {limit}"),
        };
        events.record(EventKind::WalBudget, &name, text);
    }
}

/// Records the source warnings that were raised or cleared since the last poll.
fn note_warnings(
    events: &Events,
    known: &mut BTreeMap<String, Vec<Diagnostic>>,
    now: BTreeMap<String, Vec<Diagnostic>>,
) {
    for (name, warnings) in &now {
        let before = known.get(name).map(Vec::as_slice).unwrap_or_default();
        for warning in warnings.iter().filter(|it| !before.contains(it)) {
            let Diagnostic { code, text, next } = warning;
            let text = format!("{name}: {code} {text}; next: {next}");
            events.record(EventKind::Warning, name, text);
        }
        for code in before.iter().map(|warning| warning.code) {
            if warnings.iter().all(|warning| warning.code != code) {
                let text = format!("{name}: {code} is resolved");
                events.record(EventKind::Warning, name, text);
            }
        }
    }
    *known = now;
}

/// Records membership and ownership changes between `old` and `new`.
fn compare(events: &Events, old: &State, new: &State) {
    for (name, node) in &new.nodes {
        if !old.nodes.contains_key(name) {
            let text = format!("{name} has joined at {}", node.address);
            events.record(EventKind::NodeJoined, name, text);
        }
    }
    for name in old
        .nodes
        .keys()
        .filter(|name| !new.nodes.contains_key(*name))
    {
        events.record(EventKind::NodeLeft, name, format!("{name} was removed"));
    }
    for (source, owner) in new.owners() {
        let before = old.owner(source);
        // A restarted agent gets a new epoch on the same node, which is not a move.
        if before != Some(owner.as_str()) {
            let epoch = new.epochs.get(source).map_or(0, |epoch| epoch.0);
            let from = before.map_or_else(String::new, |from| format!(" from {from}"));
            let text = format!("{source} assigned{from} to {owner}, epoch {epoch}");
            events.record(EventKind::Assigned, source, text);
        }
    }
}

/// Updates the set of sources that `node` has been assigned but is not reading yet.
fn track_failovers(
    coming: &mut BTreeMap<String, PendingFailover>,
    node: &str,
    old: &State,
    new: &State,
    now: Instant,
) {
    coming.retain(|source, _| new.owner(source) == Some(node));
    for (source, owner) in new.owners().filter(|(_, owner)| *owner == node) {
        let before = old.owner(source).filter(|before| before != owner);
        if let Some(from) = before {
            let from = from.to_owned();
            coming.insert(source.clone(), PendingFailover { from, since: now });
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::cluster::SourceState;

    use super::*;

    fn owned(owners: &[(&str, &str)]) -> State {
        let source = |(name, node): &(&str, &str)| {
            let source = SourceState {
                owner: Some((*node).to_owned()),
                ..SourceState::default()
            };
            ((*name).to_owned(), source)
        };
        State {
            sources: owners.iter().map(source).collect(),
            ..State::default()
        }
    }

    #[tokio::test]
    async fn only_changed_source_assignments_are_reported() {
        let events = Events::default();
        let before = owned(&[("a", "n1"), ("b", "n1")]);
        let after = owned(&[("a", "n1"), ("b", "n2"), ("c", "n3")]);
        compare(&events, &before, &after);
        let reported: Vec<String> = events.list().into_iter().map(|event| event.text).collect();
        assert_eq!(
            reported,
            [
                "b assigned from n1 to n2, epoch 0",
                "c assigned to n3, epoch 0"
            ]
        );
    }

    #[test]
    fn retained_wal_is_reported_only_when_its_level_changes() {
        let events = Events::default();
        let mut levels = BTreeMap::new();
        for (level, limit_bytes) in [
            (WalLevel::Within, 8 << 20),
            (WalLevel::Reached, 8 << 20),
            (WalLevel::Within, 0),
            (WalLevel::Reached, 8 << 20),
            (WalLevel::Within, 8 << 20),
        ] {
            let forecast = WalForecast {
                level,
                limit_bytes,
                seconds_to_limit: None,
            };
            let now = BTreeMap::from([("shop".to_owned(), forecast)]);
            note_levels(&events, &mut levels, now);
        }
        let reported: Vec<_> = events.list().into_iter().map(|event| event.text).collect();
        assert_eq!(
            reported,
            [
                "retained WAL of shop has reached the limit of 8 MiB",
                "retained WAL of shop is below the alert threshold again; the limit is 8 MiB"
            ]
        );
    }

    #[test]
    fn a_warning_is_reported_when_it_appears_changes_and_clears() {
        let events = Events::default();
        let mut known = BTreeMap::new();
        let warn = |texts: &[&str]| {
            let warnings = texts.iter().map(|text| Diagnostic {
                code: "PGC-S80",
                text: (*text).to_owned(),
                next: "fix it".to_owned(),
            });
            BTreeMap::from([("shop".to_owned(), warnings.collect())])
        };
        for texts in [&[][..], &["a"], &["a"], &["a, b"], &[]] {
            note_warnings(&events, &mut known, warn(texts));
        }
        let reported: Vec<_> = events.list().into_iter().map(|event| event.text).collect();
        assert_eq!(
            reported,
            [
                "shop: PGC-S80 a; next: fix it",
                "shop: PGC-S80 a, b; next: fix it",
                "shop: PGC-S80 is resolved"
            ]
        );
    }

    #[tokio::test]
    async fn a_failover_is_tracked_from_one_reassignment_until_the_next() {
        let mut coming = BTreeMap::new();
        let now = Instant::now();
        let before = owned(&[("a", "n1"), ("b", "n2")]);
        let after = owned(&[("a", "n2"), ("b", "n2"), ("c", "n2")]);
        track_failovers(&mut coming, "n2", &before, &after, now);
        // The first assignment of a source is not a failover.
        let names: Vec<&str> = coming.keys().map(String::as_str).collect();
        assert_eq!(names, ["a"]);
        assert_eq!(coming["a"].from, "n1");
        track_failovers(&mut coming, "n2", &after, &before, now);
        assert_eq!(coming, BTreeMap::new());
    }
}
