//! Resolves a consumer's URI, `stream` or `stream/consumer`, to a subscription and a change log.
//!
//! The resolver reads the cluster state and returns a routed change log, so that an open session
//! follows the change log from node to node. It owns no state.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_actors::{
    cursors::{Cursor, SubscriptionId},
    gateway::{ResolveError, Resolved, UriResolver},
    log::{
        ChangeLog, LogError,
        pulsar::{PulsarLog, SubscriptionLease},
    },
};
use pgcapture_engine::{cluster::State, log::backend::PulsarTopic};
use tokio::sync::watch;

use crate::routes::Routes;

/// How long a new session waits for a change log whose agent is failing over. After that the client
/// must retry.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// Resolves URIs against the cluster's sources.
#[derive(Clone, Debug)]
pub struct StreamResolver {
    state: watch::Receiver<Arc<State>>,
    routes: Routes,
}

impl StreamResolver {
    #[must_use]
    pub const fn new(state: watch::Receiver<Arc<State>>, routes: Routes) -> Self {
        Self { state, routes }
    }

    /// Returns the topic that a subscription reads, if its change log is in Pulsar.
    fn topic_of(&self, id: &SubscriptionId) -> Option<PulsarTopic> {
        let state = self.state.borrow();
        let source = state.source_of_stream(&id.stream)?;
        state.log_backend(&source.name).topic().cloned()
    }

    /// Returns the subscription's topic if another process writes it and this node is standalone. Independent gateways
    /// may then share the subscription.
    ///
    /// Nodes of a cluster take no lease on a topic's subscription, because a failed node's lease would delay the
    /// failover of its consumers.
    fn shared_topic_of(&self, id: &SubscriptionId) -> Option<Arc<PulsarLog>> {
        let state = Arc::clone(&self.state.borrow());
        let source = state.source_of_stream(&id.stream)?;
        let is_shared = state.log_backend(&source.name).is_followed() && state.nodes.len() <= 1;
        self.routes
            .logs()
            .topic_log(&source.name)
            .filter(|_| is_shared)
    }
}

/// Parses a URI into a subscription id. A URI with only a stream refers to the subscription with
/// the same name as the stream.
#[must_use]
pub fn subscription_of(uri: &str) -> SubscriptionId {
    let (stream, consumer) = match uri.split_once('/') {
        Some((stream, consumer)) if !consumer.is_empty() => (stream, consumer),
        Some((stream, _)) => (stream, stream),
        None => (uri, uri),
    };
    SubscriptionId {
        stream: stream.to_owned(),
        consumer: consumer.to_owned(),
    }
}

/// Returns the URI of a subscription.
#[must_use]
pub fn uri_of(id: &SubscriptionId) -> String {
    if id.stream == id.consumer {
        id.stream.clone()
    } else {
        format!("{}/{}", id.stream, id.consumer)
    }
}

#[async_trait]
impl UriResolver for StreamResolver {
    async fn resolve(&self, uri: &str) -> Result<Resolved, ResolveError> {
        let subscription = subscription_of(uri);
        let state = Arc::clone(&self.state.borrow());
        let source = state.source_of_stream(&subscription.stream);
        let source = source.ok_or_else(|| ResolveError::Unknown {
            uri: uri.to_owned(),
            known: state.known_streams(),
        })?;
        let log = self.routes.log(&source.name);
        let ready = log.ready(READY_TIMEOUT).await;
        ready.map_err(|reason| ResolveError::Unavailable {
            stream: subscription.stream.clone(),
            reason,
        })?;
        Ok(Resolved { subscription, log })
    }

    async fn inherited_cursor(&self, id: &SubscriptionId) -> Result<Option<Cursor>, LogError> {
        match self.topic_of(id) {
            Some(topic) => self.routes.logs().taken_over(&topic, &id.consumer).await,
            None => Ok(None),
        }
    }

    async fn lease(&self, id: &SubscriptionId) -> Result<Option<SubscriptionLease>, LogError> {
        match self.shared_topic_of(id) {
            Some(log) => Ok(Some(log.lease(&id.consumer).await?)),
            None => Ok(None),
        }
    }

    async fn removed(&self, id: &SubscriptionId) {
        if let Some(log) = self.shared_topic_of(id)
            && let Err(error) = log.release(&id.consumer).await
        {
            tracing::warn!(consumer = id.consumer, %error, "cannot release a removed subscription");
        }
        if let Some(topic) = self.topic_of(id) {
            let logs = self.routes.logs();
            logs.remove_subscription(&topic, &id.consumer).await;
        }
    }

    fn own_log(&self, stream: &str) -> Option<Arc<dyn ChangeLog>> {
        let state = Arc::clone(&self.state.borrow());
        self.routes.own_log(&state.source_of_stream(stream)?.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_round_trips_through_its_subscription_id() {
        for (uri, stream, consumer) in [
            ("orders", "orders", "orders"),
            ("orders/search", "orders", "search"),
            ("orders/a/b", "orders", "a/b"),
        ] {
            let id = subscription_of(uri);
            assert_eq!(
                (id.stream.as_str(), id.consumer.as_str()),
                (stream, consumer)
            );
            assert_eq!(uri_of(&id), uri);
        }
        assert_eq!(uri_of(&subscription_of("orders/")), "orders");
    }
}
