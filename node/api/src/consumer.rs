//! View of a consumer.

use std::time::Duration;

use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    codes,
    excerpt::{excerpt, shell_word},
};
use pgcapture_proto::admin::v1::Consumer;
use schemars::JsonSchema;
use serde::Serialize;

use crate::stream::{position_text, time_text};

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ConsumerView {
    pub uri: String,
    pub stream: String,
    pub name: String,
    pub floor: Option<String>,
    pub sessions: u32,
    pub unacked: u64,
    /// `None` if the change log is currently unreadable.
    pub lag_bytes: Option<u64>,
    /// `None` if unknown. For a stopped consumer, the age of its oldest pending change.
    pub lag_seconds: Option<f64>,
    pub mode: String,
    pub redelivered: u64,
    pub open_dumps: Vec<String>,
    /// Names of the connected client programs that report one.
    pub clients: Vec<String>,
    /// Number of distinct kinds of client. If there are several, each kind misses the changes that
    /// the others receive.
    pub reader_kinds: u32,
    /// When a session was last connected. `None` if no running node has served one.
    pub last_seen: Option<String>,
    /// Whether the consumer sets the option `Gaps`. `None` if `last_seen` is.
    pub receives_gaps: Option<bool>,
    /// The change log no longer has changes that the consumer has not acknowledged.
    pub overtaken: bool,
    /// `sink NAME` or `replica NAME` if the subscription belongs to one.
    pub serves: Option<String>,
}

impl ConsumerView {
    /// Returns whether the subscription belongs to a sink or a logical replica, which report their
    /// own problems.
    pub fn is_internal(&self) -> bool {
        self.serves.is_some()
    }

    /// Reports that the consumer cannot continue without losing changes.
    pub fn problem(&self) -> Option<Check> {
        let code = &codes::gateway::POSITION_REMOVED;
        (self.overtaken && !self.is_internal()).then(|| {
            let text = "the change log no longer has changes that it has not acknowledged";
            Check::with_code(CheckSeverity::Error, code, text)
                .with_name(format!("consumer {}", excerpt(&self.uri)))
                .next(code.next.replace("URI", &shell_word(&self.uri)))
        })
    }
}

/// Returns the sink or logical replica that a subscription belongs to. A node of an older release does
/// not report it, but has no sinks and names the subscription of a replica `replica:NAME`.
pub(crate) fn serves(consumer: &Consumer) -> Option<String> {
    if consumer.observed_at == 0 && consumer.serves.is_empty() {
        let name = consumer.name.strip_prefix("replica:");
        return name.map(|name| format!("replica {name}"));
    }
    Some(consumer.serves.clone()).filter(|it| !it.is_empty())
}

impl From<Consumer> for ConsumerView {
    fn from(consumer: Consumer) -> Self {
        let lag = consumer.lag_micros;
        let lag = lag.map(|micros| Duration::from_micros(micros.unsigned_abs()));
        Self {
            serves: serves(&consumer),
            uri: consumer.uri,
            stream: consumer.stream,
            name: consumer.name,
            floor: consumer.floor.map(position_text),
            sessions: consumer.session_count,
            unacked: consumer.unacked_count,
            lag_bytes: consumer.lag_bytes,
            lag_seconds: lag.map(|lag| lag.as_secs_f64()),
            mode: consumer.mode,
            redelivered: consumer.redelivered_count,
            open_dumps: consumer.open_dumps,
            clients: consumer.clients,
            reader_kinds: consumer.reader_kinds,
            last_seen: time_text(consumer.last_seen_at),
            receives_gaps: consumer.receives_gaps,
            overtaken: consumer.overtaken,
        }
    }
}
