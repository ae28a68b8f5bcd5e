//! The protocol fields of PIP-344, which queries a topic's partitions without creating the topic.
//!
//! The `pulsar` crate's copy of `PulsarApi.proto` predates them. Each message declares only the
//! fields that we use.

use prost::Message;
use pulsar::proto::base_command::Type;

use super::error::PulsarError;

#[derive(Message)]
struct BaseCommand {
    #[prost(int32, required, tag = "1")]
    r#type: i32,
    #[prost(message, optional, tag = "3")]
    connected: Option<Connected>,
    #[prost(message, optional, tag = "21")]
    partition_metadata: Option<PartitionedTopicMetadata>,
}

#[derive(Message)]
struct Connected {
    #[prost(message, optional, tag = "4")]
    feature_flags: Option<FeatureFlags>,
}

#[derive(Message)]
struct FeatureFlags {
    #[prost(bool, optional, tag = "5")]
    supports_get_partitioned_metadata_without_auto_creation: Option<bool>,
}

#[derive(Message)]
struct PartitionedTopicMetadata {
    #[prost(string, required, tag = "1")]
    topic: String,
    #[prost(uint64, required, tag = "2")]
    request_id: u64,
    #[prost(bool, optional, tag = "6")]
    metadata_auto_creation_enabled: Option<bool>,
}

/// Reads from an encoded `CONNECTED` command whether the broker supports PIP-344.
pub(super) fn is_supported(connected: &[u8]) -> Result<bool, PulsarError> {
    let command = BaseCommand::decode(connected).map_err(|_| PulsarError::Protocol {
        what: "a command is malformed",
    })?;
    let flags = command.connected.and_then(|it| it.feature_flags);
    Ok(flags.is_some_and(|it| it.supports_get_partitioned_metadata_without_auto_creation()))
}

/// Encodes the request. A broker without PIP-344 ignores the new field, and may create the topic.
pub(super) fn partitions_request(topic: String, request_id: u64) -> Vec<u8> {
    let command = BaseCommand {
        r#type: Type::PartitionedMetadata.into(),
        connected: None,
        partition_metadata: Some(PartitionedTopicMetadata {
            topic,
            request_id,
            metadata_auto_creation_enabled: Some(false),
        }),
    };
    command.encode_to_vec()
}
