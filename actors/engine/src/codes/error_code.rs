//! The type of an entry in the error code catalogue.

/// An error code with its user-facing explanation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCode {
    /// Stable name, such as `PGC-S04`.
    pub code: &'static str,
    /// A one-line summary.
    pub title: &'static str,
    /// The cause, and the consequences for the data.
    pub text: &'static str,
    /// The recommended next step.
    pub next: &'static str,
}
