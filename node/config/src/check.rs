//! The common result type of all checks: the subject, a severity, the finding and the next step.

use std::{borrow::Cow, fmt};

use pgcapture_engine::codes::ErrorCode;

/// The severity of a check result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckSeverity {
    Ok,
    /// Informational: nothing is wrong.
    Note,
    /// Should be fixed, but everything still works.
    Warning,
    /// Must be fixed.
    Error,
}

impl CheckSeverity {
    /// Returns the stable name used in output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The subject of the check. Empty if the context makes it clear.
    pub name: String,
    pub severity: CheckSeverity,
    /// The error code, or empty.
    pub code: Cow<'static, str>,
    /// The finding. Empty if `name` already describes it.
    pub text: String,
    /// The suggested next step, or empty.
    pub next: String,
}

impl Check {
    #[must_use]
    pub fn passed(text: impl Into<String>) -> Self {
        Self {
            name: String::new(),
            severity: CheckSeverity::Ok,
            code: Cow::default(),
            text: text.into(),
            next: String::new(),
        }
    }

    /// Creates a result for a known problem. The error code supplies the next step.
    #[must_use]
    pub fn with_code(
        severity: CheckSeverity,
        problem: &'static ErrorCode,
        text: impl Into<String>,
    ) -> Self {
        Self {
            severity,
            code: problem.code.into(),
            next: problem.next.to_owned(),
            ..Self::passed(text)
        }
    }

    /// Creates a result whose name alone describes the problem.
    #[must_use]
    pub fn named(severity: CheckSeverity, name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            severity,
            ..Self::passed("")
        }
    }

    /// Sets the subject of the check.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Replaces the suggested next step.
    #[must_use]
    pub fn next(mut self, next: impl Into<String>) -> Self {
        self.next = next.into();
        self
    }

    #[must_use]
    pub fn is_error(&self) -> bool {
        self.severity == CheckSeverity::Error
    }

    /// Formats the result without the next step.
    #[must_use]
    pub fn finding(&self) -> String {
        let found = [&*self.code, &self.text].into_iter();
        let found: Vec<_> = found.filter(|part| !part.is_empty()).collect();
        let parts = [self.name.clone(), found.join(" ")].into_iter();
        let parts: Vec<_> = parts.filter(|part| !part.is_empty()).collect();
        parts.join(": ")
    }
}

/// One line: `source shop blocked: PGC-L03 the disk is full; next: make room`.
impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.finding())?;
        match self.next.as_str() {
            "" => Ok(()),
            next => write!(f, "; next: {next}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::codes::log::DISK_FULL;

    use super::*;

    #[test]
    fn a_check_is_formatted_with_its_name_code_finding_and_next_step() {
        let (code, next) = (DISK_FULL.code, DISK_FULL.next);
        let check = Check::with_code(CheckSeverity::Error, &DISK_FULL, "no room")
            .with_name("source shop blocked");
        assert_eq!(
            check.to_string(),
            format!("source shop blocked: {code} no room; next: {next}")
        );
        assert_eq!(
            check.finding(),
            format!("source shop blocked: {code} no room")
        );
        let check = Check::with_code(CheckSeverity::Error, &DISK_FULL, "").with_name("the disk");
        assert_eq!(check.finding(), format!("the disk: {code}"));
        let check = Check::named(CheckSeverity::Warning, "two nodes").next("add a third one");
        assert_eq!(check.to_string(), "two nodes; next: add a third one");
        assert_eq!(Check::passed("all is well").to_string(), "all is well");
    }
}
