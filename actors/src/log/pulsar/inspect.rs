//! Checks whether a topic can serve as a source's change log, without creating or changing
//! anything.

use futures_util::FutureExt as _;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::topic_policy::TopicPolicy,
};

use super::{
    admin,
    end::{End, read_end},
    error::PulsarError,
    options::PulsarLogOptions,
    producer::probe_producer,
    service::Service,
    state_topic,
};

/// The result of inspecting a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    /// The last change log entry. `None` if the topic is empty or does not exist yet.
    pub last: Option<Checkpoint>,
    /// The epoch of the last change log entry. Zero if another owner wrote the entry.
    pub epoch: Epoch,
    pub exists: bool,
    /// The topic's policies. `None` if no admin API is configured, or if it denied the request.
    pub policy: Option<TopicPolicy>,
    /// The admin API's response if it denied the request.
    pub policy_denial: Option<String>,
}

/// Inspects a topic.
///
/// # Errors
///
/// The problem and its fix: no reachable broker, a rejected login, a partitioned topic, or foreign
/// data in the topic.
pub async fn inspect(options: &PulsarLogOptions) -> Result<TopicInfo, PulsarError> {
    let service = Service::new(options);
    // Connect first. In the later calls, a missing namespace or similar would give the same error
    // as a missing topic.
    drop(service.connect().await?);
    let (exists, end) = match read_end(&service, &options.owner).await {
        Err(error) if error.is_missing() => (false, End::default()),
        end => (true, end?),
    };
    let saved = state_topic::read(&service, &options.owner).await?;
    let tail = end.with_saved(&saved).tail;
    let authenticator = &service.authenticator;
    let (policy, policy_denial) = match &authenticator.access()?.admin {
        None => (None, None),
        Some(api) => match admin::policy(api, &options.topic, authenticator)
            .boxed()
            .await
        {
            // The broker accepted the same login above. The role only lacks admin permissions,
            // which capture does not need.
            Err(PulsarError::Login { message }) => (None, Some(message)),
            policy => (Some(policy?), None),
        },
    };
    Ok(TopicInfo {
        last: tail.last,
        epoch: tail.epoch,
        exists,
        policy,
        policy_denial,
    })
}

/// Checks whether an existing topic would currently accept our producer. Writes nothing.
///
/// # Errors
///
/// Fails if another producer holds the topic, permission is missing, or a quota is exhausted.
pub async fn may_write(options: &PulsarLogOptions) -> Result<(), PulsarError> {
    probe_producer(&Service::new(options), &options.owner).await
}
