//! Authorization for the HTTP metrics and the readiness details.

use http::HeaderValue;
use pgcapture_config::config::Config;

use crate::{acceptor::Caller, rpc::auth::Guard};

/// Response body for an unauthenticated request for metrics.
pub(super) const FORBIDDEN_BODY: &str = "metrics require TLS and a token or a client certificate; [node] \
     metrics_open = true allows unauthenticated access\n";

/// The HTTP access policy of a node.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    /// The listener is bound to loopback.
    is_local: bool,
    /// `metrics_open` is set, so metrics need no authentication.
    is_open: bool,
    guard: Guard,
}

impl Access {
    pub(crate) fn new(config: &Config, guard: Guard) -> Self {
        Self {
            is_local: config.node.metrics.ip().is_loopback(),
            is_open: config.node.metrics_open,
            guard,
        }
    }

    /// Returns whether the caller may see the node's problems, which reveal source names.
    pub(super) fn may_see_details(&self, caller: &Caller, token: Option<&HeaderValue>) -> bool {
        self.is_local || self.guard.is_authenticated(caller, token)
    }

    pub(super) fn may_see_metrics(&self, caller: &Caller, token: Option<&HeaderValue>) -> bool {
        self.is_open || self.may_see_details(caller, token)
    }
}
