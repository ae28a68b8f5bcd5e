//! Converts the errors of librdkafka and the brokers into the sink's error codes.

use pgcapture_engine::{
    codes::{ErrorCode, sink},
    sink::error::SinkError,
};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

const DENIED: &[Code] = &[
    Code::Authentication,
    Code::ClusterAuthorizationFailed,
    Code::IllegalSASLState,
    Code::SaslAuthenticationFailed,
    Code::SSL,
    Code::TopicAuthorizationFailed,
    Code::TransactionalIdAuthorizationFailed,
    Code::UnsupportedSASLMechanism,
];

const FENCED: &[Code] = &[
    Code::Fenced,
    Code::InvalidProducerEpoch,
    Code::ProducerFenced,
];

pub(super) const MISSING: &[Code] = &[
    Code::UnknownPartition,
    Code::UnknownTopic,
    Code::UnknownTopicOrPartition,
];

pub(super) const TOO_LARGE: &[Code] = &[Code::MessageBatchTooLarge, Code::MessageSizeTooLarge];

/// The record was dropped because of another error.
pub(super) const PURGED: &[Code] = &[Code::PurgeInflight, Code::PurgeQueue];

/// A refused batch leaves a gap in the sequence numbers, which fails the next transaction too.
/// Aborting that transaction resets them.
pub(super) const SEQUENCE_GAP: &[Code] = &[Code::OutOfOrderSequenceNumber, Code::UnknownProducerId];

const INCOMPATIBLE: &[Code] = &[
    Code::InvalidConfig,
    Code::InvalidPartitions,
    Code::InvalidRecord,
    Code::InvalidTimestamp,
    Code::InvalidTopic,
    Code::InvalidTransactionTimeout,
    Code::NotImplemented,
    Code::PolicyViolation,
    Code::UnsupportedCompressionType,
    Code::UnsupportedForMessageFormat,
];

pub(super) fn classify(code: Code) -> &'static ErrorCode {
    let classes = [
        (DENIED, &sink::DENIED),
        (FENCED, &sink::FENCED),
        (MISSING, &sink::TARGET_MISSING),
        (TOO_LARGE, &sink::INCOMPATIBLE),
        (INCOMPATIBLE, &sink::INCOMPATIBLE),
        (&[Code::KafkaStorageError], &sink::TARGET_FULL),
    ];
    let class = classes.iter().find(|(codes, _)| codes.contains(&code));
    class.map_or(&sink::UNAVAILABLE, |(_, class)| class)
}

/// `action` completes "cannot …".
pub(super) fn from_code(action: &str, code: Code) -> SinkError {
    SinkError::new(classify(code), format!("cannot {action}: {code}"))
}

/// Converts an error that librdkafka reports for a connection.
pub(super) fn from_connection(code: Code, reason: &str) -> SinkError {
    // TLS 1.3 refuses a client certificate after the handshake, as a transport error.
    if reason.contains("alert") && reason.contains("certificate") {
        let advice = "the broker needs a client certificate that it trusts: set the options tls_cert and tls_key";
        return SinkError::new(&sink::DENIED, format!("{reason}; {advice}"));
    }
    // librdkafka also reports a timeout or a lost connection at this step as an authentication failure.
    if reason.contains("mechanism handshake failed: Local: ") {
        return SinkError::new(&sink::UNAVAILABLE, reason);
    }
    // How a plaintext listener's close appears depends on its timing.
    let is_closed = [
        "Disconnected",
        "unexpected eof",
        "wrong version number",
        "transport error",
    ];
    if reason.contains("SSL_HANDSHAKE") && is_closed.iter().any(|it| reason.contains(it)) {
        let advice = "if this port of the broker has no TLS, set the option tls=false";
        return SinkError::new(&sink::UNAVAILABLE, format!("{reason}; {advice}"));
    }
    let advice = match reason.contains("certificate verify failed") {
        true => "; if the broker has a private CA, set the option tls_ca",
        false => "",
    };
    SinkError::new(classify(code), format!("{reason}{advice}"))
}

pub(super) fn code_of(error: &KafkaError) -> Code {
    if let KafkaError::AdminOp(code) = error {
        return *code;
    }
    error.rdkafka_error_code().unwrap_or(Code::Fail)
}

pub(super) fn convert(action: &str, error: &KafkaError) -> SinkError {
    let message = format!("cannot {action}: {error}");
    SinkError::new(classify(code_of(error)), message)
}

/// Converts the failure to create a client.
pub(super) fn from_creation(error: &KafkaError) -> SinkError {
    // The text of this error contains the setting's value.
    let message = if let KafkaError::ClientConfig(_, _, setting, _) = error {
        format!("the Kafka client does not accept the value of {setting}")
    } else {
        format!("cannot create a Kafka client: {error}")
    };
    // A secret can be corrected without a change to the sink, so its errors are retried.
    match message.contains("ssl") || message.contains("key") {
        true => SinkError::new(&sink::DENIED, message),
        false => SinkError::new(&sink::UNAVAILABLE, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sasl_handshake_is_a_denial_only_if_the_broker_refused_it() {
        for (cause, expected) in [
            ("Local: Timed out in queue", "PGC-K05"),
            ("Local: Broker transport failure", "PGC-K05"),
            ("Broker: Unsupported SASL mechanism", "PGC-K06"),
        ] {
            let reason = format!("SASL PLAIN mechanism handshake failed: {cause}");
            let error = from_connection(Code::Authentication, &reason);
            assert_eq!(error.code.code, expected, "{cause}");
        }
    }
}
