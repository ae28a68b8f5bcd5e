//! Looks whether a topic can be the log of a source; makes and changes nothing.

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    topic_policy::TopicPolicy,
};

use super::{
    admin,
    end::{End, read_end},
    error::PulsarError,
    options::PulsarLogOptions,
    producer::try_out,
    service::Service,
    state_topic,
};

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicLook {
    /// Its last log entry; `None` for one that is empty or not there yet.
    pub last: Option<Checkpoint>,
    /// The epoch of that entry; zero when another owner has written it.
    pub epoch: Epoch,
    /// Whether it is there.
    pub exists: bool,
    /// The topic's policies. `None` if no admin API is configured, or if it denied the request.
    pub policy: Option<TopicPolicy>,
    /// The admin API's response if it denied the request.
    pub policy_denial: Option<String>,
}

/// See the module.
///
/// # Errors
///
/// What stands against it, with what to do: no broker, a wrong login, partitions, something else in the topic.
pub async fn look(options: &PulsarLogOptions) -> Result<TopicLook, PulsarError> {
    let service = Service::new(options);
    // What is missing beside the topic, its namespace for one, has the same word later.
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
        Some(api) => match Box::pin(admin::policy(api, &options.topic, authenticator)).await {
            // The broker accepted the same login above. The role only lacks admin permissions, which capture does
            // not need.
            Err(PulsarError::Login { message }) => (None, Some(message)),
            policy => (Some(policy?), None),
        },
    };
    Ok(TopicLook {
        last: tail.last,
        epoch: tail.epoch,
        exists,
        policy,
        policy_denial,
    })
}

/// Finds out whether a topic that is there would take our producer now; writes nothing.
///
/// # Errors
///
/// Why not: another producer, no permission, a quota that is used up.
pub async fn may_write(options: &PulsarLogOptions) -> Result<(), PulsarError> {
    try_out(&Service::new(options), &options.owner).await
}
