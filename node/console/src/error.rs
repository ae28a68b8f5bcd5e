//! The error of a request: an HTTP status, an error code, a message and a next step.

use http::StatusCode;
use pgcapture_api::diagnostic::DiagnosticView;
use pgcapture_engine::codes::{ErrorCode, node};
use pgcapture_proto::status::{CODE_KEY, grpc_code};
use tonic::{Code, Status};

#[derive(Clone, Debug)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) diagnostic: DiagnosticView,
}

impl Error {
    pub(crate) fn new(code: &ErrorCode, text: impl Into<String>, next: &str) -> Self {
        Self::from(DiagnosticView {
            code: code.code.to_owned(),
            text: text.into(),
            next: next.to_owned(),
        })
    }

    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(&node::BAD_REQUEST, text, "correct the value and try again")
    }

    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(
            &node::NOT_FOUND,
            text,
            "check the address; the object may have been removed",
        )
    }

    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(crate) fn into_diagnostic(self) -> DiagnosticView {
        self.diagnostic
    }
}

impl From<DiagnosticView> for Error {
    fn from(diagnostic: DiagnosticView) -> Self {
        Self {
            status: http_status(grpc_code(&diagnostic.code)),
            diagnostic,
        }
    }
}

/// A node's message has the form `CODE: what; next: step`.
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let code = status
            .metadata()
            .get(CODE_KEY)
            .and_then(|it| it.to_str().ok());
        let code = code.unwrap_or_default();
        let message = status.message();
        let message = message.strip_prefix(code).unwrap_or(message);
        let message = message.strip_prefix(": ").unwrap_or(message);
        let (text, next) = message
            .rsplit_once("; next: ")
            .unwrap_or((message, "check the node's log output"));
        Self {
            status: http_status(status.code()),
            diagnostic: DiagnosticView {
                code: code.to_owned(),
                text: if text.is_empty() {
                    status.code().description()
                } else {
                    text
                }
                .to_owned(),
                next: next.to_owned(),
            },
        }
    }
}

const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}
