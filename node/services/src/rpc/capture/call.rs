//! A Capture call as it stands in HTTP: its path, its headers, and how it is refused.

use pgcapture_actors::{causes::with_causes, gateway::CaptureError};
use pgcapture_proto::status::status;
use tonic::{Code, Status, body::Body, metadata::MetadataValue};

/// Name of the service in paths, health and reflection.
pub const SERVICE_NAME: &str = "pgcapture.DBLogGateway";

/// The one method.
pub(super) const CAPTURE_PATH: &str = "/pgcapture.DBLogGateway/Capture";

/// Tells the home that it must serve the stream itself, and who forwarded it.
pub(super) const FORWARDED_KEY: &str = "pgcapture-forwarded-by";

/// The deadline of a client's call.
pub(super) const TIMEOUT_KEY: &str = "grpc-timeout";

/// Refuses what is not a call that this service understands.
pub(super) fn refuse(request: &http::Request<Body>) -> Option<Status> {
    if request.uri().path() != CAPTURE_PATH {
        return Some(Status::new(Code::Unimplemented, "no such method"));
    }
    let encoding = request.headers().get("grpc-encoding");
    if encoding.is_some_and(|encoding| encoding != "identity") {
        let mut refusal = Status::new(Code::Unimplemented, "compression is not supported");
        refusal.metadata_mut().insert(
            "grpc-accept-encoding",
            MetadataValue::from_static("identity"),
        );
        return Some(refusal);
    }
    None
}

/// Returns the status that a client sees of an error.
pub(super) fn capture_status(error: &CaptureError) -> Status {
    let explanation = error.explanation();
    status(explanation.code, with_causes(error), explanation.next)
}
