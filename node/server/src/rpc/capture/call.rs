//! HTTP details of a Capture call: its path, headers and error statuses.

use pgcapture_actors::{causes::with_causes, gateway::CaptureError};
use pgcapture_proto::status::status;
use tonic::{Code, Status, body::Body, metadata::MetadataValue};

/// Service name for paths, health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.DBLogGateway";

/// Path of the service's only method.
pub(super) const CAPTURE_PATH: &str = "/pgcapture.DBLogGateway/Capture";

/// Header that names the forwarding node. The receiving owner must serve the stream itself.
pub(super) const FORWARDED_KEY: &str = "pgcapture-forwarded-by";

/// Header that carries the deadline of the client's call.
pub(super) const TIMEOUT_KEY: &str = "grpc-timeout";

/// Returns an error status for an unknown method or a compressed request.
pub(super) fn reject_unsupported(request: &http::Request<Body>) -> Option<Status> {
    if request.uri().path() != CAPTURE_PATH {
        return Some(Status::new(Code::Unimplemented, "no such method"));
    }
    let encoding = request.headers().get("grpc-encoding");
    if encoding.is_some_and(|encoding| encoding != "identity") {
        let mut rejection = Status::new(Code::Unimplemented, "compression is not supported");
        rejection.metadata_mut().insert(
            "grpc-accept-encoding",
            MetadataValue::from_static("identity"),
        );
        return Some(rejection);
    }
    None
}

/// Converts a capture error to the status sent to the client.
pub(super) fn capture_status(error: &CaptureError) -> Status {
    let error_code = error.error_code();
    status(error_code.code, with_causes(error), error_code.next)
}
