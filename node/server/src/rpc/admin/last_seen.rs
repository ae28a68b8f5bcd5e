//! Finds out when stopped consumers were last connected.
//!
//! A subscription without sessions has no owner, and any node may have served it last. Every node is
//! therefore asked.

use std::collections::BTreeMap;

use pgcapture_actors::gateway::GatewayHandle;
use pgcapture_cluster::resolver::uri_of;
use pgcapture_proto::admin::v1::{Consumer, ListConsumersRequest, ListConsumersResponse};

use super::merge::PeerLists;
use crate::rpc::forward::Forward;

/// Returns when this node last saw each consumer of `stream`, or of all streams if `stream` is empty.
pub(super) fn own(gateway: &GatewayHandle, stream: &str) -> Vec<Consumer> {
    let records = gateway.last_seen().into_iter();
    let wanted = records.filter(|(id, _)| stream.is_empty() || id.stream == stream);
    wanted
        .map(|(id, last_seen)| Consumer {
            uri: uri_of(&id),
            last_seen_at: last_seen.at.unix_micros(),
            receives_gaps: Some(last_seen.receives_gaps),
            ..Consumer::default()
        })
        .collect()
}

/// Gives each stopped consumer the newest record of any node that responds.
pub(super) async fn fill(forward: &Forward, stream: &str, consumers: &mut [Consumer]) {
    if consumers.iter().all(|it| it.session_count > 0) {
        return;
    }
    let request = ListConsumersRequest {
        stream: stream.to_owned(),
        last_seen_only: true,
        allow_stale: true,
    };
    let others = forward.others();
    let parts = forward.send_all(&others, "Admin/ListConsumers", request);
    let reported = PeerLists::new(parts.await, |list: ListConsumersResponse| list.consumers);
    keep_newest(consumers, reported.responses.into_values().flatten());
}

fn keep_newest(consumers: &mut [Consumer], records: impl Iterator<Item = Consumer>) {
    let stopped = consumers.iter_mut().filter(|it| it.session_count == 0);
    let mut stopped: BTreeMap<_, _> = stopped.map(|it| (it.uri.clone(), it)).collect();
    for record in records {
        if let Some(consumer) = stopped.get_mut(&record.uri)
            && record.last_seen_at > consumer.last_seen_at
        {
            consumer.last_seen_at = record.last_seen_at;
            consumer.receives_gaps = record.receives_gaps;
        }
    }
}
