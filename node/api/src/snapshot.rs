//! The status of a whole cluster at one moment, from which health and lag are derived.

use pgcapture_proto::admin::v1::{ClusterStatus, ListConsumersResponse, ListSourcesResponse};

use crate::{diagnostic::DiagnosticView, health::HealthView, replica::ReplicaView, sink::SinkView};

/// Every release reports the members and the sources without a quorum. The other lists can fail.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub cluster: ClusterStatus,
    pub sources: ListSourcesResponse,
    pub consumers: Result<ListConsumersResponse, DiagnosticView>,
    pub sinks: Result<Vec<SinkView>, DiagnosticView>,
    pub replicas: Result<Vec<ReplicaView>, DiagnosticView>,
}

impl Snapshot {
    /// Returns why a list is missing.
    pub fn first_error(&self) -> Option<&DiagnosticView> {
        let consumers = self.consumers.as_ref().err();
        consumers
            .or(self.sinks.as_ref().err())
            .or(self.replicas.as_ref().err())
    }

    pub fn health(&self) -> HealthView {
        HealthView::new(
            &self.cluster,
            &self.sources,
            self.consumers.as_ref(),
            self.sinks.as_deref(),
            self.replicas.as_deref(),
        )
    }
}

#[cfg(test)]
pub(crate) mod fixtures {
    use pgcapture_proto::admin::v1::{
        ClusterMember, Consumer, Position, Source, SourceDefinition, SourceStatus,
    };

    use super::*;

    pub(crate) const SECOND: i64 = 1_000_000;
    /// 03:16:00 UTC.
    pub(crate) const NOW: i64 = (20_000 * 86_400 + 3 * 3_600 + 16 * 60) * SECOND;

    pub(crate) fn now() -> jiff::Timestamp {
        jiff::Timestamp::from_microsecond(NOW).unwrap()
    }

    /// Three healthy nodes, the source `shop` and its consumer `search`, which is up to date.
    pub(crate) fn healthy() -> Snapshot {
        let members = ["n1", "n2", "n3"].map(|name| ClusterMember {
            name: name.to_owned(),
            role: "voter".to_owned(),
            state: "alive".to_owned(),
            ..ClusterMember::default()
        });
        let source = Source {
            definition: Some(SourceDefinition {
                name: "shop".to_owned(),
                stream: "shop".to_owned(),
                ..SourceDefinition::default()
            }),
            owner: "n1".to_owned(),
            status: Some(SourceStatus {
                state: "following".to_owned(),
                read_delay_micros: Some(0),
                ..SourceStatus::default()
            }),
            ..Source::default()
        };
        Snapshot {
            cluster: ClusterStatus {
                leader: "n1".to_owned(),
                answered_by: "n1".to_owned(),
                members: members.into(),
                ..ClusterStatus::default()
            },
            sources: ListSourcesResponse {
                sources: vec![source],
                unreachable: Vec::new(),
            },
            consumers: Ok(ListConsumersResponse {
                consumers: vec![Consumer {
                    uri: "shop/search".to_owned(),
                    stream: "shop".to_owned(),
                    name: "search".to_owned(),
                    floor: Some(Position::default()),
                    session_count: 1,
                    lag_bytes: Some(0),
                    observed_at: NOW,
                    ..Consumer::default()
                }],
                unreachable: Vec::new(),
            }),
            sinks: Ok(Vec::new()),
            replicas: Ok(Vec::new()),
        }
    }

    pub(crate) fn status(snapshot: &mut Snapshot) -> &mut SourceStatus {
        snapshot.sources.sources[0].status.as_mut().unwrap()
    }

    pub(crate) fn consumer(snapshot: &mut Snapshot) -> &mut Consumer {
        &mut snapshot.consumers.as_mut().unwrap().consumers[0]
    }

    /// Makes the consumer's oldest pending change this old.
    pub(crate) fn pending(snapshot: &mut Snapshot, seconds: i64) -> &mut Consumer {
        let consumer = consumer(snapshot);
        consumer.lag_bytes = Some(100);
        consumer.pending_since = NOW - seconds * SECOND;
        consumer
    }
}
