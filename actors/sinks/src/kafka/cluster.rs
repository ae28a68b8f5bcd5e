//! Looks up and creates topics.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt as _;
use pgcapture_engine::{codes::sink, sink::error::SinkError};
use rdkafka::{
    admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication},
    client::Client,
    config::RDKafkaLogLevel,
    consumer::{BaseConsumer, Consumer as _},
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    client::{self, Context, TIMEOUT},
    config::Config,
    errors,
};

/// Compaction skips the newest segment, and each start reads the whole position topic. Some hosted
/// services accept no smaller value.
const POSITION_SEGMENT_BYTES: &str = "52428800";

/// Kafka's ID of a topic, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TopicId(String);

/// Returns whether a topic was deleted and created again. That is unknown without both IDs.
pub(super) fn is_recreated(known: Option<&TopicId>, found: Option<&TopicId>) -> bool {
    known
        .zip(found)
        .is_some_and(|(known, found)| known != found)
}

/// Returns the ID of each topic that has one.
pub(super) fn topic_ids(
    client: &Client<Context>,
    names: &[&str],
    timeout: Duration,
) -> KafkaResult<Vec<Option<TopicId>>> {
    let ids = pgcapture_kafka_native::topic_ids(client, names, timeout)?;
    let format = |id: u128| TopicId(format!("{id:032x}"));
    Ok(ids.into_iter().map(|id| id.map(format)).collect())
}

#[derive(Clone, Debug)]
pub(super) struct Topic {
    pub(super) name: String,
    pub(super) id: Option<TopicId>,
    pub(super) partitions: i32,
    /// This and the following settings are unknown without the permission `DescribeConfigs`.
    pub(super) bytes_max: Option<usize>,
    pub(super) is_compacted: bool,
    pub(super) expires_records: bool,
}

/// Nothing polls these clients between calls, so they must not be kept while the sink is idle.
pub(super) struct Cluster {
    config: Arc<Config>,
    /// Unlike the admin client, a consumer reports why its connections fail.
    probe: BaseConsumer<Context>,
    admin: AdminClient<Context>,
}

impl Cluster {
    pub(super) fn new(config: &Arc<Config>, stop: &CancellationToken) -> Result<Self, SinkError> {
        let context = || Context::new(&config.target.names.sink, stop);
        let probe = config
            .client()
            .set("isolation.level", "read_uncommitted")
            .create_with_context(context());
        let admin = config
            .client()
            .set_log_level(RDKafkaLogLevel::Emerg)
            .create_with_context(context());
        Ok(Self {
            config: Arc::clone(config),
            probe: probe.map_err(|error| errors::from_creation(&error))?,
            admin: admin.map_err(|error| errors::from_creation(&error))?,
        })
    }

    /// Returns the topic if it exists.
    pub(super) fn find(&self, name: &str) -> Result<Option<Topic>, SinkError> {
        let partitions = self.partitions(name)?;
        partitions.map(|it| self.describe(name, it)).transpose()
    }

    /// Creates a topic that [`Self::find`] has not found.
    pub(super) fn create(&self, name: &str) -> Result<Topic, SinkError> {
        self.request_creation(name, false)?;
        let (action, since) = (format!("find the new topic {name}"), Instant::now());
        loop {
            if let Some(topic) = self.find(name)? {
                return Ok(topic);
            }
            client::pause(&self.probe);
            self.probe.context().check(&action, since)?;
        }
    }

    /// Checks that [`Self::create`] would succeed.
    pub(super) fn check_creation(&self, name: &str) -> Result<(), SinkError> {
        self.request_creation(name, true)
    }

    /// Returns the end of each partition, including the records of open transactions.
    pub(super) fn high_watermarks(&self, topic: &Topic) -> Result<Vec<i64>, SinkError> {
        let end = |partition| client::end_offset(&self.probe, &topic.name, partition);
        (0..topic.partitions).map(end).collect()
    }

    fn partitions(&self, name: &str) -> Result<Option<i32>, SinkError> {
        let call = |timeout| {
            let metadata = self.probe.fetch_metadata(Some(name), timeout)?;
            let incomplete = KafkaError::MetadataFetch(Code::LeaderNotAvailable);
            let topic = metadata.topics().first().ok_or(incomplete.clone())?;
            match topic.error().map(Code::from) {
                Some(code) if errors::MISSING.contains(&code) => Ok(None),
                Some(code) => Err(KafkaError::MetadataFetch(code)),
                None if topic.partitions().is_empty() => Err(incomplete),
                None => Ok(Some(topic.partitions().len() as i32)),
            }
        };
        let (action, context) = (format!("look up the topic {name}"), self.probe.context());
        context.retry(&action, || client::pause(&self.probe), call)
    }

    fn describe(&self, name: &str, partitions: i32) -> Result<Topic, SinkError> {
        let options = AdminOptions::new().request_timeout(Some(TIMEOUT));
        let resources = [ResourceSpecifier::Topic(name)];
        let request = self.admin.describe_configs(&resources, &options);
        let described = self.finish(&format!("read the settings of the topic {name}"), request)?;
        // A refused request yields no entries.
        let setting = |setting: &str| {
            let resource = described.first()?.as_ref().ok()?;
            resource.get(setting)?.value.as_deref()
        };
        let policy = setting("cleanup.policy").unwrap_or_default();
        let (action, context) = (
            format!("read the ID of the topic {name}"),
            self.probe.context(),
        );
        let call = |timeout| topic_ids(self.probe.client(), &[name], timeout);
        let ids = context.retry(&action, || client::pause(&self.probe), call)?;
        Ok(Topic {
            name: name.to_owned(),
            id: ids.into_iter().next().flatten(),
            partitions,
            bytes_max: setting("max.message.bytes").and_then(|it| it.parse().ok()),
            is_compacted: policy.contains("compact"),
            expires_records: policy.contains("delete"),
        })
    }

    fn request_creation(&self, name: &str, is_dry_run: bool) -> Result<(), SinkError> {
        let config = &self.config;
        let is_position = name == config.prefix.position_topic();
        if !config.creates_topics {
            let settings = is_position.then_some(" with one partition and cleanup.policy=compact");
            let message = format!(
                "the topic {name} does not exist, and create_topics is false; create it{}",
                settings.unwrap_or_default()
            );
            return Err(SinkError::new(&sink::TARGET_MISSING, message));
        }
        let replicas = TopicReplication::Fixed(config.replication_factor);
        let topic = match is_position {
            true => NewTopic::new(name, 1, replicas)
                .set("cleanup.policy", "compact")
                .set("segment.bytes", POSITION_SEGMENT_BYTES),
            false => NewTopic::new(name, config.partitions, replicas),
        };
        let options = AdminOptions::new()
            .request_timeout(Some(TIMEOUT))
            .operation_timeout(Some(TIMEOUT / 2))
            .validate_only(is_dry_run);
        let action = format!("create the topic {name}");
        let results = self.finish(&action, self.admin.create_topics([&topic], &options))?;
        match results.into_iter().find_map(Result::err) {
            None | Some((_, Code::TopicAlreadyExists)) => Ok(()),
            Some((_, Code::InvalidTopic)) => {
                let reason = "another topic's name differs from it only in dots and underscores";
                let message = format!("cannot {action}: {reason}");
                Err(SinkError::new(&sink::INCOMPATIBLE, message))
            }
            Some((_, code)) => Err(errors::from_code(&action, code)),
        }
    }

    fn finish<T>(
        &self,
        action: &str,
        request: impl Future<Output = KafkaResult<T>>,
    ) -> Result<T, SinkError> {
        let (mut request, since) = (pin!(request), Instant::now());
        loop {
            if let Some(result) = request.as_mut().now_or_never() {
                return result.map_err(|error| errors::convert(action, &error));
            }
            client::pause(&self.probe);
            self.probe.context().check(action, since)?;
        }
    }
}
