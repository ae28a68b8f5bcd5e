//! Finds the error code of a failed startup or configuration check.

use pgcapture_cluster::raft::RaftError;
use pgcapture_engine::codes::{self, ErrorCode};

/// Returns the code of a Raft error, or else the known code that the message starts with.
#[must_use]
pub fn error_code(error: &anyhow::Error) -> Option<&'static ErrorCode> {
    if let Some(error) = error.downcast_ref::<RaftError>() {
        return Some(error.error_code());
    }
    let text = format!("{error:#}");
    let (code, _) = text.split_once(": ")?;
    codes::find(code)
}
