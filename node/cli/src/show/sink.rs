//! Table and `--until` conditions of a sink.

use std::time::Duration;

use pgcapture_api::sink::SinkView;
use pgcapture_config::{
    check::Check,
    units::{human_bytes, human_count, human_duration},
};
use pgcapture_proto::admin::v1::SinkState;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View, joined},
    plain::plain,
};

fn state_text(sink: &SinkView) -> String {
    let mark = if sink.problems().is_empty() { "" } else { "! " };
    let dumping = match sink.state == SinkState::Running && sink.is_resyncing() {
        true if sink.resync_error.is_none() => ", dumping",
        true | false => "",
    };
    format!("{mark}{}{dumping}", sink.state_name())
}

fn assignment(name: &str, value: &str) -> String {
    match value.contains(' ') {
        true => format!("{name}={value:?}"),
        false => format!("{name}={value}"),
    }
}

fn options_text(sink: &SinkView) -> Option<String> {
    let options = sink.options.iter().filter(|(name, _)| *name != "to");
    let options = Vec::from_iter(options.map(|(name, value)| assignment(name, value)));
    (!options.is_empty()).then(|| options.join(" "))
}

fn retained_text(sink: &SinkView) -> Option<String> {
    let rules = Vec::from_iter(sink.retained_rules.iter().map(|it| {
        let time = it.removed_at.as_deref().unwrap_or("its removal");
        format!(
            "{} for changes before {time}",
            assignment(&it.option, &it.rule)
        )
    }));
    (!rules.is_empty()).then(|| rules.join("; "))
}

/// Formats a problem as two lines. Its text may come from the target.
pub(crate) fn problem_lines(problem: &Check) -> [String; 2] {
    [
        format!("! {}", plain(&problem.finding())),
        format!("  next: {}", plain(&problem.next)),
    ]
}

impl View for SinkView {
    const COLUMNS: &'static [Column] = &[
        ("SINK", false),
        ("SOURCE", false),
        ("STATE", false),
        ("LAG", false),
        ("BEHIND", false),
        ("ROWS", false),
        ("DESTINATION", false),
        ("KIND", true),
        ("NODE", true),
        ("POSITION", true),
        ("DEAD LETTERS", true),
        ("STALE", true),
        ("DUMP", true),
        ("FAILING SINCE", true),
        ("CREATED", true),
        ("OPTIONS", true),
        ("RETAINED", true),
    ];

    fn cells(&self) -> Vec<String> {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
        let span = |seconds| human_duration(Duration::from_secs_f64(seconds));
        let mut stale: Vec<_> = self.stale.iter().map(|it| it.label().to_owned()).collect();
        stale.sort_unstable();
        stale.dedup();
        vec![
            self.name.clone(),
            self.source.clone(),
            state_text(self),
            or_dash(self.lag_bytes.map(human_bytes)),
            or_dash(self.lag_seconds.map(span)),
            human_count(self.rows),
            self.destination.clone(),
            self.kind.clone(),
            or_dash(self.node.clone()),
            or_dash(self.position.clone()),
            self.dead_letters.to_string(),
            joined(&stale),
            or_dash(self.dump.clone()),
            or_dash(self.failing_since.clone()),
            or_dash(self.created_at.clone()),
            or_dash(options_text(self)),
            or_dash(retained_text(self)),
        ]
    }

    fn hint(&self) -> Option<String> {
        let lines: Vec<_> = self.problems().iter().flat_map(problem_lines).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}

impl WaitTarget for SinkView {
    fn source(&self) -> Option<&str> {
        Some(&self.source)
    }

    fn reaches(&self, until: Until) -> bool {
        let is_reached = match until {
            Until::Healthy => self.resync_error.is_none() && self.awaiting_command().count() == 0,
            Until::CaughtUp | Until::Done => {
                self.lag_bytes == Some(0) && self.lag_seconds == Some(0.0) && !self.is_resyncing()
            }
        };
        self.state == SinkState::Running && is_reached
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::{Sink, StaleTables, Trouble};

    use super::*;

    fn running() -> Sink {
        Sink {
            name: "olap".to_owned(),
            state: SinkState::Running.into(),
            ..Sink::default()
        }
    }

    fn dumping() -> Sink {
        Sink {
            stale: vec![StaleTables {
                approved: true,
                ..StaleTables::default()
            }],
            ..running()
        }
    }

    #[test]
    fn the_json_fields_are_stable() {
        assert_eq!(
            serde_json::to_string(&SinkView::from(dumping())).unwrap(),
            r#"{"name":"olap","source":"","kind":"","destination":"","state":"running","node":null,"#
                .to_owned()
                + r#""position":null,"lag_bytes":0,"lag_seconds":0.0,"rows":0,"dead_letters":0,"#
                + r#""stale":[{"table":null,"reason":"","approved":true}],"dump":null,"options":{},"#
                + r#""retained_rules":[],"created_at":null,"failing_since":null,"error":null,"resync_error":null}"#
        );
    }

    #[test]
    fn a_dump_in_progress_is_healthy_but_not_caught_up() {
        let view = SinkView::from(dumping());
        assert_eq!(view.cells().len(), SinkView::COLUMNS.len());
        assert_eq!(view.cells()[2], "running, dumping");
        assert_eq!(view.hint(), None);
        assert!(view.reaches(Until::Healthy) && !view.reaches(Until::CaughtUp));
        assert!(SinkView::from(running()).reaches(Until::CaughtUp));
        let mut writing = running();
        writing.lag_micros = 1;
        assert!(!SinkView::from(writing).reaches(Until::CaughtUp));
        let mut not_received = running();
        not_received.lag_bytes = 1;
        assert!(!SinkView::from(not_received).reaches(Until::CaughtUp));
        let mut not_measured = running();
        not_measured.lag_unknown = true;
        assert!(!SinkView::from(not_measured).reaches(Until::CaughtUp));
    }

    #[test]
    fn an_unavailable_sink_has_an_unknown_lag() {
        let mut sink = running();
        sink.set_state(SinkState::Unavailable);
        let view = SinkView::from(sink);
        assert_eq!(view.cells()[2..5], ["! unavailable", "–", "–"]);
        assert!(!view.reaches(Until::CaughtUp) && !view.reaches(Until::Healthy));
    }

    #[test]
    fn text_from_the_target_cannot_add_lines_or_control_the_terminal() {
        let mut sink = running();
        sink.set_state(SinkState::Halted);
        sink.error = Some(Trouble {
            code: "PGC-K09".to_owned(),
            text: "410\n  next: rm\u{1b}[2J".to_owned(),
            next: "fix it".to_owned(),
        });
        assert_eq!(
            SinkView::from(sink).hint().unwrap(),
            "! sink olap is halted: PGC-K09 410\\n  next: rm\\u001b[2J\n  next: fix it"
        );
    }
}
