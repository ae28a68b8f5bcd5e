//! Admin API operations on consumers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pgcapture_actors::{
    causes::with_causes,
    clock,
    consensus::{Consensus, ProposeError},
    cursors::SubscriptionId,
    gateway::{GatewayError, GatewayHandle, SubscriptionStatus},
};
use pgcapture_cluster::resolver::{subscription_of, uri_of};
use pgcapture_engine::{
    cluster::{Command, Dump, DumpCommand, Source, State},
    codes,
    delivery::capture_options,
    excerpt::excerpt,
};
use pgcapture_proto::admin::v1::{
    Consumer, ListConsumersRequest, RemoveConsumerRequest, RemoveConsumerResponse,
    SeekConsumerRequest, SeekConsumerResponse,
};
use tonic::{Code, Status};

use super::response::position;
use crate::{
    rpc::{coded, micros},
    sinks::StoredSink,
    sources::SourceError,
};

pub(super) async fn list(
    gateway: &GatewayHandle,
    state: &State,
    request: &ListConsumersRequest,
) -> Result<Vec<Consumer>, Status> {
    let subscriptions = match request.allow_stale {
        true => gateway.subscriptions_known_here().await,
        false => gateway.subscriptions().await.map_err(gateway_status)?,
    };
    let (stream, served) = (&request.stream, served(state));
    let wanted = |status: &&SubscriptionStatus| stream.is_empty() || status.id.stream == *stream;
    let consumers = subscriptions.iter().filter(wanted).map(|status| Consumer {
        serves: served.get(&status.id).cloned().unwrap_or_default(),
        ..consumer(status, state)
    });
    Ok(consumers.collect())
}

/// Returns the sink or logical replica that each internal subscription belongs to.
fn served(state: &State) -> BTreeMap<SubscriptionId, String> {
    let sinks = StoredSink::all(state).map(|it| (it.subscription(), format!("sink {}", it.name)));
    let replicas = state.followers.values().filter_map(|it| {
        let source = state.definition(&it.source)?;
        Some((
            it.subscription(&source.stream),
            format!("replica {}", it.name),
        ))
    });
    sinks.chain(replicas).collect()
}

/// Returns how many consumers each stream has.
pub(super) async fn counts(gateway: &GatewayHandle) -> Result<BTreeMap<String, u32>, Status> {
    let mut counts = BTreeMap::new();
    for status in gateway.subscriptions().await.map_err(gateway_status)? {
        *counts.entry(status.id.stream).or_default() += 1;
    }
    Ok(counts)
}

pub(super) async fn get(
    gateway: &GatewayHandle,
    state: &State,
    uri: &str,
) -> Result<Consumer, Status> {
    let all = list(gateway, state, &ListConsumersRequest::default()).await?;
    let wanted = uri_of(&subscription_of(uri));
    let known: Vec<_> = all.iter().map(|consumer| consumer.uri.clone()).collect();
    let found = all.into_iter().find(|consumer| consumer.uri == wanted);
    found.ok_or_else(|| {
        let known = if known.is_empty() {
            "none yet".to_owned()
        } else {
            known.join(", ")
        };
        let (uri, known) = (excerpt(uri), excerpt(&known));
        let what = format!("unknown consumer \"{uri}\"; known consumers: {known}");
        coded(&codes::node::NOT_FOUND, what)
    })
}

/// Returns the source of a stream.
pub(super) fn known_stream<'a>(state: &'a State, name: &str) -> Result<&'a Source, Status> {
    state.source_of_stream(name).ok_or_else(|| {
        let known = state.known_streams();
        let (name, known) = (excerpt(name), excerpt(&known));
        let what = format!("unknown stream \"{name}\"; known streams: {known}");
        coded(&codes::node::NOT_FOUND, what)
    })
}

pub(super) async fn check_name(gateway: &GatewayHandle, id: &SubscriptionId) -> Result<(), Status> {
    gateway
        .check_name(id)
        .await
        .map_err(|error| coded(error.error_code(), with_causes(&error)))
}

/// Moves a consumer, creating it if necessary. A dry run only validates the request.
pub(super) async fn seek(
    gateway: &GatewayHandle,
    state: &State,
    request: SeekConsumerRequest,
) -> Result<SeekConsumerResponse, Status> {
    let start = capture_options::start(&request.to)
        .map_err(|what| coded(&codes::node::BAD_REQUEST, what))?;
    let id = subscription_of(&request.uri);
    known_stream(state, &id.stream)?;
    let before = match get(gateway, state, &request.uri).await {
        Ok(consumer) => consumer.floor,
        Err(status) if status.code() == Code::NotFound => None,
        Err(status) => return Err(status),
    };
    if request.dry_run {
        let after = None;
        return Ok(SeekConsumerResponse { before, after });
    }
    gateway.seek(&id, start).await.map_err(gateway_status)?;
    tracing::info!(
        consumer = request.uri,
        to = request.to,
        "an operator moved a consumer"
    );
    let after = get(gateway, state, &request.uri).await;
    let after = after.ok().and_then(|consumer| consumer.floor);
    Ok(SeekConsumerResponse { before, after })
}

/// Removes a consumer and returns its committed position. A dry run only returns the position.
pub(super) async fn remove(
    gateway: &GatewayHandle,
    consensus: &dyn Consensus,
    request: RemoveConsumerRequest,
) -> Result<RemoveConsumerResponse, Status> {
    let state = Arc::clone(&consensus.state().borrow());
    let consumer = get(gateway, &state, &request.uri).await?;
    if !request.dry_run {
        let id = subscription_of(&request.uri);
        let is_its = |stream: &str, consumer: &str| stream == id.stream && consumer == id.consumer;
        let forgotten = clear_cool_downs(consensus, is_its).await;
        forgotten.map_err(|error| coded(error.error_code(), error.text()))?;
        gateway.remove(&id).await.map_err(gateway_status)?;
        tracing::info!(consumer = request.uri, "an operator removed a consumer");
    }
    Ok(RemoveConsumerResponse {
        floor: consumer.floor,
    })
}

/// Removes every consumer of a stream.
pub(super) async fn remove_all(
    gateway: &GatewayHandle,
    consensus: &dyn Consensus,
    stream: &str,
) -> Result<(), SourceError> {
    clear_cool_downs(consensus, |of, _| of == stream).await?;
    let store = |error: GatewayError| SourceError::Store {
        text: format!("cannot remove the consumers: {}", with_causes(&error)),
    };
    for status in gateway.subscriptions().await.map_err(store)? {
        if status.id.stream == stream {
            gateway.remove(&status.id).await.map_err(store)?;
        }
    }
    Ok(())
}

/// Clears the dump cool-downs of consumers that are being removed, so that a later consumer of the
/// same name does not inherit them.
///
/// Call this before removing the consumers, so that the operation can be retried if it fails.
async fn clear_cool_downs(
    consensus: &dyn Consensus,
    is_going: impl Fn(&str, &str) -> bool,
) -> Result<(), ProposeError> {
    let state = Arc::clone(&consensus.state().borrow());
    for (stream, consumer) in state.cool_downs.keys() {
        if is_going(stream, consumer) {
            let none = DumpCommand::SetCoolDown {
                stream: stream.clone(),
                consumer: consumer.clone(),
                cool_down: Duration::ZERO,
            };
            consensus.propose(Command::Dump(none)).await?;
        }
    }
    Ok(())
}

fn consumer(status: &SubscriptionStatus, state: &State) -> Consumer {
    let is_open = |dump: &&Arc<Dump>| {
        let is_ours = dump.stream == status.id.stream && dump.consumer == status.id.consumer;
        is_ours && !dump.has_ended()
    };
    let open_dumps = state.dumps.values().filter(is_open);
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    Consumer {
        uri: uri_of(&status.id),
        stream: status.id.stream.clone(),
        name: status.id.consumer.clone(),
        floor: Some(position(status.low_watermark)),
        session_count: count(status.session_count),
        unacked_count: u64::from(count(status.unacked)),
        lag_bytes: status.lag_bytes,
        lag_micros: status.lag.map(micros),
        mode: status.mode.as_str().to_owned(),
        redelivered_count: status.redelivered_count,
        open_dumps: open_dumps.map(|dump| dump.id.to_string()).collect(),
        clients: status.clients.clone(),
        reader_kinds: count(status.reader_kinds),
        last_seen_at: status.last_seen.map_or(0, |it| it.at.unix_micros()),
        receives_gaps: status.last_seen.map(|it| it.receives_gaps),
        overtaken: status.is_overtaken,
        serves: String::new(),
        pending_since: status.pending_since.map_or(0, |it| it.unix_micros()),
        unacked_micros: status.unacked_for.map(|it| micros(it).unsigned_abs()),
        last_ack_age_micros: status.last_ack_age.map(|it| micros(it).unsigned_abs()),
        acked_count: status.acked_count,
        observed_at: clock::now().unix_micros(),
        needs_earlier_owner: state
            .source_of_stream(&status.id.stream)
            .is_some_and(|it| state.needs_earlier_owner(&it.name, status.low_watermark)),
    }
}

fn gateway_status(error: GatewayError) -> Status {
    coded(error.error_code(), with_causes(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeConsensus;

    #[tokio::test]
    async fn removing_a_consumer_removes_its_dump_cool_down() {
        let consensus = FakeConsensus::default();
        for (stream, consumer) in [("shop", "a"), ("shop", "b"), ("audit", "a")] {
            let set = DumpCommand::SetCoolDown {
                stream: stream.to_owned(),
                consumer: consumer.to_owned(),
                cool_down: Duration::from_secs(9),
            };
            consensus.propose(Command::Dump(set)).await.unwrap();
        }
        let left = || -> Vec<(String, String)> {
            consensus
                .state
                .borrow()
                .cool_downs
                .keys()
                .cloned()
                .collect()
        };
        let one = |stream: &str, consumer: &str| (stream, consumer) == ("shop", "a");
        clear_cool_downs(&consensus, one).await.unwrap();
        assert_eq!(left().len(), 2);
        clear_cool_downs(&consensus, |stream, _| stream == "shop")
            .await
            .unwrap();
        assert_eq!(left(), [("audit".to_owned(), "a".to_owned())]);
    }
}
