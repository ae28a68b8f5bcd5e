//! Looks whether a topic can be the log of a source; makes and changes nothing.

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    topic_policy::TopicPolicy,
};

use super::{
    admin,
    end::{End, read_end},
    error::PulsarError,
    link,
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
    /// What brokers may remove; `None` when nobody said where to ask.
    pub policy: Option<TopicPolicy>,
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
    let access = link::read(&*service.access)?;
    let policy = match &access.admin {
        Some(api) => Some(admin::policy(api, &options.topic, &access).await?),
        None => None,
    };
    Ok(TopicLook {
        last: tail.last,
        epoch: tail.epoch,
        exists,
        policy,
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
