//! What can go wrong with a topic, in the words of whoever has to mend it.

use std::io;

use pgcapture_engine::{
    batch::MalformedBatch,
    codes::{Explanation, pulsar as codes},
};
use pulsar::proto::ServerError;

/// Why a topic of Pulsar could not be used.
#[derive(Debug, thiserror::Error)]
pub enum PulsarError {
    /// No broker answers.
    #[error("no broker of Pulsar answers at {address}: {source}")]
    Unreachable {
        /// Who was asked.
        address: String,
        /// What the connection said.
        source: io::Error,
    },
    /// A broker fell silent.
    #[error("the broker {address} has fallen silent")]
    Silent {
        /// Which one.
        address: String,
    },
    /// One of the two does not take the other's certificate, or the broker speaks no TLS there.
    #[error("no TLS with the broker {address}: {what}")]
    Tls {
        /// Which one.
        address: String,
        /// What is wrong.
        what: String,
    },
    /// It refuses the login.
    #[error("the broker refuses the login: {message}")]
    Login {
        /// What it said.
        message: String,
    },
    /// A file or a secret of the configuration cannot be used.
    #[error("the access to Pulsar is not configured right: {what}")]
    Access {
        /// What is wrong with it.
        what: String,
    },
    /// The OAuth2 issuer is unreachable or rejects the client.
    #[error("no access token from the OAuth2 issuer {issuer}: {what}")]
    OAuth2 {
        /// The issuer's URL.
        issuer: String,
        /// The cause.
        what: String,
        /// Whether a retry can succeed without a change of the configuration.
        is_temporary: bool,
    },
    /// The topic has partitions, so that it has no order.
    #[error("the topic {topic} has {partitions} partitions, and a log needs one order")]
    Partitioned {
        /// Its name.
        topic: String,
        /// How many.
        partitions: u32,
    },
    /// Somebody else writes the topic.
    #[error("another producer writes the topic: {message}")]
    Held {
        /// What the broker says of it.
        message: String,
    },
    /// Somebody else reads a subscription.
    #[error("another program reads the subscription {subscription} of the topic")]
    Read {
        /// Its name.
        subscription: String,
    },
    /// The broker has a message and does not deliver it.
    #[error("the broker has not delivered a stored message in time")]
    ReadTimeout,
    /// The broker has neither stored nor refused a message.
    #[error("the broker has not confirmed a message in time")]
    WriteTimeout,
    /// Entries of the previous writer were stored after this writer had read the end of the topic.
    #[error("entries of the previous writer have arrived late; the topic's end is read again")]
    Grown,
    /// The topic moves to another broker, or this writer was replaced.
    #[error("the broker has closed the {what}")]
    Closed {
        /// Producer or consumer.
        what: &'static str,
    },
    /// The broker refuses a request.
    #[error("the broker refuses: {message} ({error:?})")]
    Refused {
        /// Its word.
        error: ServerError,
        /// What it said.
        message: String,
    },
    /// The topic holds something that is no log of a source.
    #[error("the topic holds something else: {0}")]
    Foreign(&'static str),
    /// The bytes are none of Pulsar's protocol.
    #[error("the answer of the broker cannot be read: {what}")]
    Protocol {
        /// What is wrong.
        what: &'static str,
    },
    /// Compression or its opposite has failed.
    #[error("an entry cannot be compressed or read")]
    Zstd(#[source] io::Error),
}

impl PulsarError {
    /// Tells whether it may be over by itself: then one tries again.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::Silent { .. }
            | Self::ReadTimeout
            | Self::WriteTimeout
            | Self::Grown
            | Self::Closed { .. }
            | Self::Read { .. }
            | Self::Protocol { .. } => true,
            Self::OAuth2 { is_temporary, .. } => *is_temporary,
            Self::Refused { error, .. } => matches!(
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
            | Self::Held { .. }
            | Self::Foreign(_)
            | Self::Zstd(_) => false,
        }
    }

    /// Tells whether the broker is unloading or loading the topic.
    pub(super) const fn is_moving(&self) -> bool {
        matches!(
            self,
            Self::Closed { .. }
                | Self::Refused {
                    error: ServerError::ServiceNotReady,
                    ..
                }
        )
    }

    /// Tells whether there is no such topic.
    pub(super) const fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                error: ServerError::TopicNotFound,
                ..
            }
        )
    }

    /// Tells whether a backlog quota blocks producers.
    pub(super) const fn is_quota(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                error: ServerError::ProducerBlockedQuotaExceededError
                    | ServerError::ProducerBlockedQuotaExceededException,
                ..
            }
        )
    }

    /// Tells whether a policy forbids the request. A message that was refused in this way is not stored.
    pub(super) const fn is_not_allowed(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                error: ServerError::NotAllowedError,
                ..
            }
        )
    }

    /// Returns the stable code that explains it.
    #[must_use]
    pub const fn explanation(&self) -> &'static Explanation {
        match self {
            Self::Unreachable { .. }
            | Self::Silent { .. }
            | Self::ReadTimeout
            | Self::WriteTimeout
            | Self::Grown
            | Self::Closed { .. }
            | Self::Protocol { .. } => &codes::UNREACHABLE,
            Self::Tls { .. } => &codes::TLS,
            Self::Login { .. } | Self::Access { .. } => &codes::LOGIN,
            Self::OAuth2 { .. } => &codes::OAUTH2,
            Self::Partitioned { .. } => &codes::PARTITIONED,
            Self::Held { .. } => &codes::HELD,
            Self::Read { .. } => &codes::READ,
            Self::Refused { .. } => &codes::REFUSED,
            Self::Foreign(_) | Self::Zstd(_) => &codes::FOREIGN,
        }
    }

    /// Makes an error of what a broker answers.
    pub(super) fn refused(error: i32, message: String) -> Self {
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
            Self::Held { message }
        } else {
            Self::Refused { error, message }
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
