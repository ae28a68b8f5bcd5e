//! The causes of a delay that are in a consumer, a sink or a logical replica.

use std::time::Duration;

use jiff::Timestamp;
use pgcapture_config::check::Check;
use pgcapture_engine::excerpt::shell_word;
use pgcapture_proto::admin::v1::{ClusterStatus, Consumer, SinkState};
use schemars::JsonSchema;
use serde::Serialize;

use super::{
    cause::{Cause, LATE_AFTER, Reason, Severity},
    stages::Stages,
};
use crate::{
    consumer::ConsumerView, health::check_replica, phrase, replica::ReplicaView, sink::SinkView,
};

/// A consumer with more unacknowledged messages is slow, and not stuck at a few of them.
const STUCK_MESSAGES_MAX: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Consumer,
    Sink,
    Replica,
}

impl Kind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Sink => "sink",
            Self::Replica => "replica",
        }
    }

    /// Returns the id of the destination with this name.
    pub fn id(self, name: &str) -> String {
        match self {
            Self::Consumer => name.to_owned(),
            Self::Sink | Self::Replica => format!("{}:{name}", self.as_str()),
        }
    }
}

/// A sink or a replica comes with its subscription, if that was listed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Destination<'a> {
    Consumer(&'a Consumer),
    Sink(&'a SinkView, Option<&'a Consumer>),
    Replica(&'a ReplicaView, Option<&'a Consumer>),
}

impl<'a> Destination<'a> {
    pub(super) const fn kind(self) -> Kind {
        match self {
            Self::Consumer(_) => Kind::Consumer,
            Self::Sink(..) => Kind::Sink,
            Self::Replica(..) => Kind::Replica,
        }
    }

    pub(super) fn name(self) -> &'a str {
        match self {
            Self::Consumer(consumer) => &consumer.uri,
            Self::Sink(sink, _) => &sink.name,
            Self::Replica(replica, _) => &replica.name,
        }
    }

    pub(super) fn id(self) -> String {
        self.kind().id(self.name())
    }

    pub(super) const fn subscription(self) -> Option<&'a Consumer> {
        match self {
            Self::Consumer(consumer) => Some(consumer),
            Self::Sink(_, subscription) | Self::Replica(_, subscription) => subscription,
        }
    }

    pub(super) fn change_count(self) -> u64 {
        match self {
            Self::Consumer(consumer) => consumer.acked_count,
            Self::Sink(sink, _) => sink.rows,
            Self::Replica(replica, _) => replica.follower.as_ref().map_or(0, |it| it.changes),
        }
    }

    /// A sink holds a batch on purpose, and then needs time to write it.
    pub(super) fn late_after(self) -> Duration {
        match self {
            Self::Sink(sink, _) => LATE_AFTER + sink.flush_interval * 3 / 2,
            Self::Consumer(_) | Self::Replica(..) => LATE_AFTER,
        }
    }

    /// Returns the age of the oldest unacknowledged change in the change log, or `None` if unknown.
    pub(super) fn pending(self) -> Option<Duration> {
        match self {
            Self::Replica(replica, _) if replica.copy().is_some() => return None,
            // An applier has no session, and commits its subscription's position only periodically.
            Self::Replica(replica, _) if replica.state == "following" => {
                return Duration::try_from_secs_f64(replica.lag_seconds).ok();
            }
            Self::Consumer(_) | Self::Sink(..) | Self::Replica(..) => {}
        }
        let subscription = self.subscription()?;
        let micros = match (subscription.lag_bytes?, subscription.pending_since) {
            (0, _) => 0,
            (_, 0) => subscription.lag_micros?,
            (_, since) => subscription.observed_at.saturating_sub(since),
        };
        Some(Duration::from_micros(u64::try_from(micros).unwrap_or(0)))
    }

    /// Returns how long ago the oldest pending change was delivered, or zero.
    pub(super) fn unacked_for(self) -> Duration {
        match self {
            // The applier's reading and writing are not measured separately.
            Self::Replica(replica, _) if replica.state == "following" => Duration::MAX,
            Self::Consumer(_) | Self::Sink(..) | Self::Replica(..) => {
                let micros = self.subscription().and_then(|it| it.unacked_micros);
                Duration::from_micros(micros.unwrap_or(0))
            }
        }
    }

    /// Reports the nodes that are down and may have the only copy of the destination's pending changes.
    pub(super) fn waiting_for_node(self, cluster: &ClusterStatus) -> Option<Reason> {
        self.subscription()
            .filter(|it| it.needs_earlier_owner && !cluster.stale)?;
        let down = cluster.members.iter().filter(|it| it.state != "alive");
        let down: Vec<_> = down.map(|it| it.name.as_str()).collect();
        let nodes = down.join(" or ");
        let text = format!(
            "some of its changes are stored only on an earlier owner of the source, which may be {nodes}"
        );
        let next = "start the node that is down; if it is lost for good, `pgcapture cluster remove` turns these changes into a gap";
        (!down.is_empty()).then(|| Reason::new(Severity::Warning, Cause::NodeDown, text).next(next))
    }

    /// Returns why the destination processes no changes, whether or not any are waiting.
    pub(super) fn stopped(self) -> Option<Reason> {
        let word = || shell_word(self.name());
        let paused =
            |next: String| Reason::new(Severity::Warning, Cause::Paused, "it is paused").next(next);
        match self {
            Self::Consumer(consumer) if consumer.overtaken => {
                let check = ConsumerView::from(consumer.clone()).problem()?;
                let reason = Reason::new(Severity::Error, Cause::Overtaken, check.text);
                Some(reason.code(&check.code).next(check.next))
            }
            Self::Consumer(_) => None,
            Self::Sink(sink, _) => match sink.state {
                SinkState::Paused => {
                    Some(paused(format!("run `pgcapture sink resume {}`", word())))
                }
                SinkState::Unavailable => sink.state_problem().map(|it| Reason {
                    cause: Cause::NodeDown,
                    ..failing(it, "no node runs it")
                }),
                SinkState::Halted => sink.state_problem().map(|it| failing(it, "it has halted")),
                SinkState::Running
                | SinkState::Starting
                | SinkState::Retrying
                | SinkState::Unspecified => sink
                    .state_problem()
                    .map(|it| failing(it, "it is retrying a failed write")),
            },
            Self::Replica(replica, _) => match replica.state.as_str() {
                "paused" => Some(paused(format!("run `pgcapture replica resume {}`", word()))),
                "halted" => check_replica(replica).map(|it| failing(it, "it has halted")),
                "retrying" => check_replica(replica).map(|it| failing(it, "it is retrying")),
                "copying" => {
                    let text = match replica.copy() {
                        Some(copy) if copy.step == "capture" => {
                            "its initial copy waits until the source has been captured up to its snapshot".to_owned()
                        }
                        Some(copy) => format!(
                            "its initial copy has {} of {} tables",
                            copy.tables_done, copy.tables
                        ),
                        None => "it is copying tables again".to_owned(),
                    };
                    Some(Reason::new(Severity::Note, Cause::InitialCopy, text))
                }
                _ => None,
            },
        }
    }

    /// Returns why a destination that has not stopped is late.
    pub(super) fn slow(self, stages: &Stages, now: Timestamp) -> Reason {
        let word = shell_word(self.name());
        let (text, next) = match self {
            Self::Consumer(consumer) => return slow_consumer(consumer, stages, now),
            Self::Sink(sink, _) if sink.is_resyncing() => (
                "it is writing a dump between its changes",
                format!("follow the dump with `pgcapture sink show {word}`"),
            ),
            Self::Sink(..) => (
                "its target has not stored the changes as fast as they arrived",
                format!("check the load of the target, and run `pgcapture sink show {word}`"),
            ),
            Self::Replica(..) => (
                "its database has not applied the changes as fast as they arrived",
                format!(
                    "look for locks and load in that database, and run `pgcapture replica show {word}`"
                ),
            ),
        };
        Reason::new(Severity::Warning, Cause::Backlog, text).next(next)
    }

    pub(super) fn on_time(self) -> Reason {
        let text = match self {
            Self::Consumer(it) if it.session_count == 0 && it.lag_bytes == Some(0) => {
                "it is not connected, but no change is waiting for it"
            }
            Self::Consumer(it) if it.session_count == 0 => {
                "it is not connected, but was a moment ago"
            }
            Self::Consumer(_) | Self::Sink(..) | Self::Replica(..) => "",
        };
        Reason::new(Severity::Ok, Cause::None, text)
    }
}

fn failing(check: Check, state: &str) -> Reason {
    let text = match check.text.as_str() {
        "" => state.to_owned(),
        why => format!("{state} ({why})"),
    };
    let reason = Reason::new(check.severity.into(), Cause::TargetFailing, text);
    reason.code(&check.code).next(check.next)
}

fn slow_consumer(consumer: &Consumer, stages: &Stages, now: Timestamp) -> Reason {
    let warning = |cause, text: String| Reason::new(Severity::Warning, cause, text);
    let since = |age: Duration| phrase::time(now.checked_sub(age).unwrap_or(now), now);
    if consumer.session_count == 0 {
        let text = match consumer.last_seen_at {
            0 => "it is not connected".to_owned(),
            at => format!(
                "it has not been connected since {}",
                since(phrase::age(at, now))
            ),
        };
        return warning(Cause::NotConnected, text).next(format!(
            "start the consumer's program; if it is no longer needed, run `pgcapture consumer rm {} --yes`",
            shell_word(&consumer.uri)
        ));
    }
    let waited = Duration::try_from_secs_f64(stages.session_to_ack.unwrap_or_default());
    let waited = waited.unwrap_or_default();
    let last_ack = consumer.last_ack_age_micros.map(Duration::from_micros);
    let is_acknowledging = last_ack.is_some_and(|age| age < LATE_AFTER);
    // A consumer that is only slow still has the later messages unacknowledged, too.
    let is_stuck = consumer.unacked_count <= STUCK_MESSAGES_MAX && consumer.mode != "ordered";
    match (waited >= LATE_AFTER, is_acknowledging) {
        (true, false) => {
            let text = match last_ack {
                Some(age) => format!("it has acknowledged nothing since {}", since(age)),
                None => "it has acknowledged nothing since it connected".to_owned(),
            };
            let next =
                "the program is connected, so check its log for a handler that hangs or fails";
            warning(Cause::NotAcknowledging, text).next(next)
        }
        (true, true) if is_stuck => {
            let text = format!(
                "it acknowledges other messages, but not one that it received at {}",
                since(waited)
            );
            let next = "check the program's log for a message that it cannot process";
            warning(Cause::StuckMessage, text).next(next)
        }
        (false, false) if consumer.unacked_count == 0 => {
            let text = "it is connected, but takes no messages".to_owned();
            let next = "check that the program reads its stream and grants credit, and that the node has free memory";
            warning(Cause::NotReceiving, text).next(next)
        }
        (_, _) => {
            let text = "it is working through a backlog".to_owned();
            let next =
                "if the delay grows, speed up the program, or run more sessions in shared mode";
            warning(Cause::Backlog, text).next(next)
        }
    }
}
