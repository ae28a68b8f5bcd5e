//! Summary line and `--until` condition of the cluster's health.

use pgcapture_api::health::HealthView;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View},
};

pub(crate) fn line(view: &HealthView) -> String {
    let word = if view.healthy {
        "healthy"
    } else {
        "! not healthy"
    };
    let leader = if view.leader.is_empty() {
        "no leader".to_owned()
    } else {
        format!("leader {} (term {})", view.leader, view.term)
    };
    let paused = match view.paused {
        0 => String::new(),
        count => format!(", {count} paused"),
    };
    let may_lose = match view.may_lose.filter(|_| view.nodes > 1) {
        Some(count) => format!(", can lose {count}"),
        None => String::new(),
    };
    let sinks = match view.sinks {
        0 => String::new(),
        count => format!(", {}/{count} sinks running", view.sinks_running),
    };
    format!(
        "{word}: {}/{} nodes{may_lose}, {leader}, {}/{} slots streaming{paused}, {} consumers{sinks}",
        view.nodes_alive, view.nodes, view.slots_streaming, view.slots, view.consumers
    )
}

impl View for HealthView {
    const COLUMNS: &'static [Column] = &[("HEALTH", false)];

    fn cells(&self) -> Vec<String> {
        vec![line(self)]
    }
}

impl WaitTarget for HealthView {
    fn reaches(&self, _until: Until) -> bool {
        self.healthy
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_api::{diagnostic::DiagnosticView, sink::SinkView};
    use pgcapture_proto::admin::v1::{
        ClusterMember, ClusterStatus, ListConsumersResponse, ListSourcesResponse, Sink, Source,
        SourceStatus,
    };

    use super::*;
    use crate::Failure;

    fn failed(status: tonic::Status) -> DiagnosticView {
        Failure::from(status).into()
    }

    fn health(
        node_states: &[&str],
        source_states: &[&str],
        consumers: Result<ListConsumersResponse, tonic::Status>,
    ) -> HealthView {
        let members = node_states.iter().map(|state| ClusterMember {
            state: (*state).to_owned(),
            role: "voter".to_owned(),
            ..ClusterMember::default()
        });
        let cluster = ClusterStatus {
            leader: "n1".to_owned(),
            term: 7,
            members: members.collect(),
            ..ClusterStatus::default()
        };
        let sources = source_states.iter().map(|state| Source {
            status: Some(SourceStatus {
                state: (*state).to_owned(),
                ..SourceStatus::default()
            }),
            ..Source::default()
        });
        let sources = ListSourcesResponse {
            sources: sources.collect(),
            ..ListSourcesResponse::default()
        };
        let consumers = consumers.map_err(failed);
        HealthView::new(&cluster, &sources, consumers.as_ref(), Ok(&[]), Ok(&[]))
    }

    #[test]
    fn the_line_gives_the_verdict_and_the_counts() {
        let consumers = ListConsumersResponse::default;
        let view = health(
            &["alive", "alive"],
            &["following", "paused"],
            Ok(consumers()),
        );
        assert_eq!(
            line(&view),
            "healthy: 2/2 nodes, can lose 0, leader n1 (term 7), 1/2 slots streaming, 1 paused, 0 consumers"
        );
        let view = health(
            &["alive", "silent"],
            &["blocked", "unreachable"],
            Ok(consumers()),
        );
        assert!(line(&view).starts_with("! not healthy: 1/2 nodes"));
    }

    #[test]
    fn sinks_are_counted_and_a_failure_to_list_them_is_a_problem() {
        let health = |sinks: Result<Vec<SinkView>, DiagnosticView>| {
            let (cluster, consumers) = (ClusterStatus::default(), ListConsumersResponse::default());
            let sources = ListSourcesResponse::default();
            HealthView::new(
                &cluster,
                &sources,
                Ok(&consumers),
                sinks.as_deref(),
                Ok(&[]),
            )
        };
        let line = line(&health(Ok(vec![Sink::default().into()])));
        assert!(line.ends_with("0 consumers, 0/1 sinks running"), "{line}");
        let view = health(Err(failed(tonic::Status::unavailable("no quorum"))));
        assert_eq!(view.problems.last().unwrap(), "sinks: no quorum");
    }

    #[test]
    fn a_failure_to_list_consumers_is_a_health_problem() {
        let unknown = tonic::Status::unavailable("no majority");
        let view = health(&["alive"], &[], Err(unknown));
        assert_eq!(view.problems, ["consumers: no majority"]);
    }
}
