//! Channels to external controllers and agents, and their errors.

use std::{fmt::Display, time::Duration};

use pgcapture_actors::dump::{DumpError, RangeRetryPolicy};
use pgcapture_engine::codes::dump_source::EXTERNAL_FAILED;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The TCP keepalive interval, which detects dead peers. HTTP/2 pings are not used, because a Go server closes a
/// connection that pings this often.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Returns a channel that connects on first use. Accepts the targets of Go's gRPC: `host:port`, `:port` and
/// `dns:///host:port`.
pub(super) fn channel(role: &str, target: &str) -> Result<Channel, DumpError> {
    let address = target.split_once(":///").map_or(target, |(_, rest)| rest);
    let host = if address.starts_with(':') {
        "localhost"
    } else {
        ""
    };
    let endpoint = Endpoint::from_shared(format!("http://{host}{address}"));
    let endpoint = endpoint.map_err(|error| failed(role, target, error))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_keepalive(Some(KEEPALIVE))
        .tcp_keepalive_interval(Some(KEEPALIVE))
        .connect_lazy())
}

pub(super) fn failed(role: &str, target: &str, error: impl Display) -> DumpError {
    DumpError {
        error_code: &EXTERNAL_FAILED,
        message: format!("{role} {target}: {error}"),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

/// Formats a status without its metadata.
pub(super) fn describe(status: &tonic::Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
