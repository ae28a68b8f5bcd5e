//! Table and `--until` conditions of a consumer.

use std::time::Duration;

use pgcapture_api::consumer::ConsumerView;
use pgcapture_config::units::{human_bytes, human_duration};

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{self, Column, View},
};

/// A connected consumer counts as caught up below this lag.
const CAUGHT_UP_BYTES: u64 = 64 * 1024;

/// A sink's subscription is reported as lagging above this size. Less is normal, because sinks write in batches.
const SINK_LAGGING_BYTES: u64 = 256 * 1024 * 1024;

impl View for ConsumerView {
    const COLUMNS: &'static [Column] = &[
        ("CONSUMER", false),
        ("STREAM", false),
        ("SESSIONS", false),
        ("UNACKED", false),
        ("LAG", false),
        ("BEHIND", false),
        ("ACKED TO", false),
        ("LAST SEEN", false),
        ("MODE", true),
        ("REDELIVERED", true),
        ("OPEN DUMPS", true),
        ("PROGRAMS", true),
    ];

    fn cells(&self) -> Vec<String> {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
        let behind = |seconds| human_duration(Duration::from_secs_f64(seconds));
        vec![
            self.uri.clone(),
            self.stream.clone(),
            sessions_text(self),
            self.unacked.to_string(),
            or_dash(self.lag_bytes.map(human_bytes)),
            or_dash(self.lag_seconds.map(behind)),
            or_dash(self.floor.clone()),
            or_dash(last_seen_text(self, jiff::Timestamp::now())),
            self.mode.clone(),
            self.redelivered.to_string(),
            output::joined(&self.open_dumps),
            output::joined(&self.clients),
        ]
    }

    fn hint(&self) -> Option<String> {
        if let Some(problem) = self.problem() {
            return Some(format!("! {}\n  next: {}", problem.finding(), problem.next));
        }
        let sink = self.serves.as_ref()?.strip_prefix("sink ")?;
        let problem = match self.lag_bytes {
            _ if self.sessions == 0 => "is not reading",
            Some(lag) if lag > SINK_LAGGING_BYTES => "is lagging",
            Some(_) | None => return None,
        };
        Some(format!(
            "! {} is the subscription of sink {sink}, which {problem}\n  next: pgcapture sink show \
             {sink}; if the sink is no longer needed: pgcapture sink rm {sink} --yes",
            self.uri
        ))
    }
}

fn last_seen_text(consumer: &ConsumerView, now: jiff::Timestamp) -> Option<String> {
    if consumer.sessions > 0 {
        return Some("now".to_owned());
    }
    let at = consumer.last_seen.as_ref()?.parse().ok()?;
    // The node's clock may be ahead of this machine's.
    let age = Duration::try_from(now.duration_since(at)).unwrap_or_default();
    Some(format!("{} ago", human_duration(age)))
}

/// Formats the session count and whether the sessions split the changes between them.
fn sessions_text(consumer: &ConsumerView) -> String {
    let ConsumerView { sessions, mode, .. } = consumer;
    match (sessions, consumer.reader_kinds, mode.as_str()) {
        (0 | 1, ..) => sessions.to_string(),
        (_, 0 | 1, "ordered") => format!("{sessions}, one active"),
        (_, 0 | 1, _) => format!("{sessions} shared"),
        (_, kinds, _) => format!("{sessions} shared, of {kinds} kinds (PGC-G20)"),
    }
}

impl WaitTarget for ConsumerView {
    fn reaches(&self, until: Until) -> bool {
        match until {
            Until::Healthy => self.sessions > 0,
            Until::CaughtUp | Until::Done => {
                let allowed = if self.sessions > 0 {
                    CAUGHT_UP_BYTES
                } else {
                    0
                };
                let is_near = self.lag_bytes.is_some_and(|lag| lag <= allowed);
                is_near && self.unacked == 0
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::Consumer;

    use super::*;

    #[test]
    fn shared_sessions_are_distinguished_from_a_single_active_session() {
        let sessions_cell = |session_count, reader_kinds, mode: &str| {
            let consumer = Consumer {
                session_count,
                reader_kinds,
                mode: mode.to_owned(),
                ..Consumer::default()
            };
            ConsumerView::from(consumer).cells()[2].clone()
        };
        assert_eq!(sessions_cell(1, 1, "shared"), "1");
        assert_eq!(sessions_cell(3, 1, "shared"), "3 shared");
        assert_eq!(sessions_cell(2, 1, "ordered"), "2, one active");
        assert_eq!(
            sessions_cell(2, 2, "shared"),
            "2 shared, of 2 kinds (PGC-G20)"
        );
    }

    #[test]
    fn an_idle_or_lagging_subscription_of_a_sink_points_to_the_sink_commands() {
        let hint = |serves: &str, session_count, lag| {
            let consumer = Consumer {
                name: "sink.olap".to_owned(),
                serves: serves.to_owned(),
                session_count,
                lag_bytes: Some(lag),
                ..Consumer::default()
            };
            ConsumerView::from(consumer).hint()
        };
        for (sessions, lag) in [(0, 0), (1, SINK_LAGGING_BYTES + 1)] {
            let text = hint("sink olap", sessions, lag).unwrap();
            assert!(text.contains("pgcapture sink show olap"), "{text}");
            assert_eq!(hint("", sessions, lag), None);
        }
        assert_eq!(hint("sink olap", 1, SINK_LAGGING_BYTES), None);
    }

    #[test]
    fn an_unknown_lag_is_shown_as_unknown_and_is_not_caught_up() {
        let with = |lag_bytes, lag_micros| {
            ConsumerView::from(Consumer {
                lag_bytes,
                lag_micros,
                ..Consumer::default()
            })
        };
        let unknown = with(None, None);
        assert_eq!(unknown.cells()[4..6], ["–", "–"]);
        assert!(!unknown.reaches(Until::CaughtUp));
        assert!(!with(Some(600), None).reaches(Until::CaughtUp), "stopped");
        let at_the_tail = with(Some(0), Some(0));
        assert!(!at_the_tail.cells()[4..6].contains(&"–".to_owned()));
        assert!(at_the_tail.reaches(Until::CaughtUp));
    }
}
