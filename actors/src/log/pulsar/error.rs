//! Pulsar errors, worded for the operator who has to fix them.

use std::io;

use pgcapture_engine::{
    codes::{ErrorCode, pulsar as codes},
    log::batch::MalformedBatch,
};
use pulsar::proto::ServerError;

/// The reason why a Pulsar topic could not be used.
#[derive(Debug, thiserror::Error)]
pub enum PulsarError {
    /// No broker is reachable.
    #[error("the Pulsar broker at {address} is unreachable: {source}")]
    Unreachable { address: String, source: io::Error },
    /// A broker stopped responding.
    #[error("the broker {address} stopped responding")]
    Unresponsive { address: String },
    /// One side rejected the other's certificate, or the broker does not use TLS at this address.
    #[error("TLS with the broker {address} failed: {what}")]
    Tls { address: String, what: String },
    /// The broker rejected the login.
    #[error("the broker rejected the login: {message}")]
    Login {
        /// The broker's error message.
        message: String,
    },
    /// A file or a secret named in the configuration cannot be used.
    #[error("access to Pulsar is misconfigured: {what}")]
    Access { what: String },
    /// The OAuth2 issuer is unreachable or rejects the client.
    #[error("cannot get an access token from the OAuth2 issuer {issuer}: {what}")]
    OAuth2 {
        /// The issuer's URL.
        issuer: String,
        what: String,
        /// Whether a retry can succeed without a configuration change.
        is_temporary: bool,
    },
    /// The topic is partitioned, so it has no total order.
    #[error("the topic {topic} has {partitions} partitions, but a change log needs a total order")]
    Partitioned { topic: String, partitions: u32 },
    /// Another producer is writing to the topic.
    #[error("another producer is writing to the topic: {message}")]
    ProducerBusy {
        /// The broker's error message.
        message: String,
    },
    /// Another consumer is reading the subscription.
    #[error("another program is reading the topic's subscription {subscription}")]
    SubscriptionBusy { subscription: String },
    /// The broker did not deliver a stored message in time.
    #[error("timed out waiting for the broker to deliver a stored message")]
    ReadTimeout,
    /// The broker neither stored nor rejected a message in time.
    #[error("timed out waiting for the broker to confirm a message")]
    WriteTimeout,
    /// Entries of the previous writer were stored after this writer had read the end of the topic.
    #[error("entries of the previous writer arrived late; reading the end of the topic again")]
    LateEntries,
    /// The topic is moving to another broker, or this writer was replaced.
    #[error("the broker closed the {what}")]
    Closed {
        /// The resource that was closed, such as the producer or the reader.
        what: &'static str,
    },
    /// The broker rejected a request.
    #[error("the broker rejected the request: {message} ({error:?})")]
    Rejected {
        /// The broker's error code.
        error: ServerError,
        /// The broker's error message.
        message: String,
    },
    /// The topic contains data that is not a change log.
    #[error("the topic contains unexpected data: {0}")]
    Foreign(&'static str),
    /// The received bytes violate the Pulsar protocol.
    #[error("cannot decode the broker's response: {what}")]
    Protocol { what: &'static str },
    /// Compression or decompression failed.
    #[error("cannot compress or decompress an entry")]
    Zstd(#[source] io::Error),
}

impl PulsarError {
    /// Returns whether the error may be transient, in which case the operation is retried.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::Unresponsive { .. }
            | Self::ReadTimeout
            | Self::WriteTimeout
            | Self::LateEntries
            | Self::Closed { .. }
            | Self::SubscriptionBusy { .. }
            | Self::Protocol { .. } => true,
            Self::OAuth2 { is_temporary, .. } => *is_temporary,
            Self::Rejected { error, .. } => matches!(
                error,
                ServerError::ServiceNotReady
                    | ServerError::TooManyRequests
                    | ServerError::MetadataError
                    | ServerError::PersistenceError
                    | ServerError::UnknownError
                    | ServerError::ConsumerBusy
            ),
            Self::Tls { .. }
            | Self::Login { .. }
            | Self::Access { .. }
            | Self::Partitioned { .. }
            | Self::ProducerBusy { .. }
            | Self::Foreign(_)
            | Self::Zstd(_) => false,
        }
    }

    /// Returns whether the broker is unloading or loading the topic.
    pub(super) const fn is_moving(&self) -> bool {
        matches!(
            self,
            Self::Closed { .. }
                | Self::Rejected {
                    error: ServerError::ServiceNotReady,
                    ..
                }
        )
    }

    /// Returns whether the topic does not exist.
    pub(super) const fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Rejected {
                error: ServerError::TopicNotFound,
                ..
            }
        )
    }

    /// Returns whether a backlog quota blocks producers.
    pub(super) const fn is_quota(&self) -> bool {
        matches!(
            self,
            Self::Rejected {
                error: ServerError::ProducerBlockedQuotaExceededError
                    | ServerError::ProducerBlockedQuotaExceededException,
                ..
            }
        )
    }

    /// Returns whether a policy forbids the request. A message rejected in this way was not stored.
    pub(super) const fn is_not_allowed(&self) -> bool {
        matches!(
            self,
            Self::Rejected {
                error: ServerError::NotAllowedError,
                ..
            }
        )
    }

    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Unreachable { .. }
            | Self::Unresponsive { .. }
            | Self::ReadTimeout
            | Self::WriteTimeout
            | Self::LateEntries
            | Self::Closed { .. }
            | Self::Protocol { .. } => &codes::UNREACHABLE,
            Self::Tls { .. } => &codes::TLS,
            Self::Login { .. } | Self::Access { .. } => &codes::LOGIN,
            Self::OAuth2 { .. } => &codes::OAUTH2,
            Self::Partitioned { .. } => &codes::PARTITIONED,
            Self::ProducerBusy { .. } => &codes::OTHER_PRODUCER,
            Self::SubscriptionBusy { .. } => &codes::SUBSCRIPTION_IN_USE,
            Self::Rejected { .. } => &codes::REFUSED,
            Self::Foreign(_) | Self::Zstd(_) => &codes::FOREIGN_MESSAGE,
        }
    }

    /// Converts a broker's error response.
    pub(super) fn from_broker(error: i32, message: String) -> Self {
        let error = ServerError::try_from(error).unwrap_or(ServerError::UnknownError);
        let is_login = matches!(
            error,
            ServerError::AuthenticationError | ServerError::AuthorizationError
        );
        let is_held = matches!(
            error,
            ServerError::ProducerBusy | ServerError::ProducerFenced
        );
        if is_login {
            Self::Login { message }
        } else if is_held {
            Self::ProducerBusy { message }
        } else {
            Self::Rejected { error, message }
        }
    }
}

impl From<MalformedBatch> for PulsarError {
    fn from(_: MalformedBatch) -> Self {
        Self::Foreign("a message is malformed")
    }
}

impl From<prost::DecodeError> for PulsarError {
    fn from(_: prost::DecodeError) -> Self {
        Self::Foreign("a message is malformed")
    }
}
