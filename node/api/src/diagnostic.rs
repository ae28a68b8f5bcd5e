//! View of a diagnostic, which several other views contain.

use pgcapture_proto::admin::v1::Trouble;
use schemars::JsonSchema;
use serde::Serialize;

/// A diagnostic: error code, description and suggested next step.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DiagnosticView {
    pub code: String,
    pub text: String,
    pub next: String,
}

impl From<Trouble> for DiagnosticView {
    fn from(diagnostic: Trouble) -> Self {
        let Trouble { code, text, next } = diagnostic;
        Self { code, text, next }
    }
}
