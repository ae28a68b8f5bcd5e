//! View of a preflight check.

use pgcapture_config::check::CheckSeverity;
use pgcapture_proto::admin::v1::{Check, check::Severity};
use serde::{Serialize, Serializer};

/// Result of a check that runs before an operation.
#[derive(Clone, Debug, Serialize)]
pub struct CheckView {
    #[serde(serialize_with = "severity_name")]
    pub severity: CheckSeverity,
    pub code: String,
    pub text: String,
    pub next: String,
}

fn severity_name<S: Serializer>(
    severity: &CheckSeverity,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(severity.as_str())
}

impl From<Check> for CheckView {
    fn from(check: Check) -> Self {
        Self {
            severity: match check.severity() {
                Severity::Ok => CheckSeverity::Ok,
                Severity::Note => CheckSeverity::Note,
                Severity::Warning => CheckSeverity::Warning,
                Severity::Error => CheckSeverity::Error,
            },
            code: check.code,
            text: check.text,
            next: check.next,
        }
    }
}
