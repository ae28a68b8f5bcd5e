//! One result of a check, with its evidence and its fix, and the limits on its size.

use pgcapture_proto::admin::v1::{self as api, FindingStatus};

use super::checks::Check;
use crate::{codes::ErrorCode, excerpt::excerpt};

/// Maximum number of objects that a finding names. The rest are only counted.
pub const OBJECTS_MAX: usize = 20;

/// Maximum number of statements in a fix. The rest are only counted.
pub const STATEMENTS_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct Finding(api::Finding);

impl Finding {
    pub fn new(status: FindingStatus, evidence: impl Into<String>) -> Self {
        Self(api::Finding {
            status: status.into(),
            evidence: evidence.into(),
            ..api::Finding::default()
        })
    }

    pub fn passed(evidence: impl Into<String>) -> Self {
        Self::new(FindingStatus::Passed, evidence)
    }

    pub fn note(evidence: impl Into<String>) -> Self {
        Self::new(FindingStatus::Note, evidence)
    }

    pub fn warning(evidence: impl Into<String>) -> Self {
        Self::new(FindingStatus::Warning, evidence)
    }

    pub fn error(evidence: impl Into<String>) -> Self {
        Self::new(FindingStatus::Error, evidence)
    }

    pub fn not_run(reason: impl Into<String>) -> Self {
        Self::new(FindingStatus::NotRun, reason)
    }

    pub fn not_applicable(reason: impl Into<String>) -> Self {
        Self::new(FindingStatus::NotApplicable, reason)
    }

    pub fn code(mut self, code: &ErrorCode) -> Self {
        code.code.clone_into(&mut self.0.code);
        self
    }

    /// Attaches text from another component. A support bundle omits it.
    pub fn detail(mut self, text: &str) -> Self {
        self.0.detail = excerpt(text).into_owned();
        self
    }

    pub fn next(mut self, step: impl Into<String>) -> Self {
        self.0.next = step.into();
        self
    }

    pub fn objects(mut self, names: impl IntoIterator<Item = String>) -> Self {
        let mut names = names.into_iter().fuse();
        self.0.objects = names.by_ref().take(OBJECTS_MAX).collect();
        self.0.object_count = (self.0.objects.len() + names.count()) as u64;
        self
    }

    /// Like [`Self::objects`], but returns `None` if `names` is empty.
    pub fn if_any(self, names: impl IntoIterator<Item = String>) -> Option<Self> {
        Some(self.objects(names)).filter(|it| it.0.object_count > 0)
    }

    /// Sets the statements of the fix. Each must end with a semicolon, and must not have a double
    /// quote inside a string literal.
    pub fn sql(mut self, statements: impl IntoIterator<Item = String>) -> Self {
        let mut statements = statements.into_iter().fuse();
        let listed = statements.by_ref().take(STATEMENTS_MAX);
        self.0.sql = listed.map(|it| escape_identifiers(&it)).collect();
        self.0.sql_count = (self.0.sql.len() + statements.count()) as u64;
        self
    }

    /// Returns the finding as a result of `check`.
    #[must_use]
    pub fn of(self, check: Check) -> api::Finding {
        api::Finding {
            check: check.id.to_owned(),
            name: check.name.to_owned(),
            ..self.0
        }
    }
}

/// Returns the findings that exist, or a passed finding with `evidence` if there is none.
pub fn or_passed(
    findings: impl IntoIterator<Item = Option<Finding>>,
    evidence: impl Into<String>,
) -> Vec<Finding> {
    let findings: Vec<_> = findings.into_iter().flatten().collect();
    if findings.is_empty() {
        return vec![Finding::passed(evidence)];
    }
    findings
}

/// Rewrites identifiers with invisible characters as `U&"…"`. The CLI escapes such characters for
/// the terminal, and the printed statement would then name another object.
fn escape_identifiers(statement: &str) -> String {
    let mut out = String::new();
    let mut rest = statement;
    while let Some((before, quoted)) = rest.split_once('"') {
        out.push_str(before);
        let (name, after) = split_identifier(quoted);
        if name.contains(is_invisible) {
            out.push_str("U&\"");
            for character in name.chars() {
                match character {
                    '\\' => out.push_str("\\\\"),
                    it if is_invisible(it) => out.push_str(&format!("\\{:04X}", u32::from(it))),
                    it => out.push(it),
                }
            }
        } else {
            out.push('"');
            out.push_str(name);
        }
        out.push('"');
        rest = after;
    }
    out + rest
}

/// Splits the text after an opening quote at the closing quote. A doubled quote does not close.
fn split_identifier(quoted: &str) -> (&str, &str) {
    let mut characters = quoted.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        if character == '"' && characters.next_if(|(_, next)| *next == '"').is_none() {
            let (name, after) = quoted.split_at(at);
            return (name, after.get(1..).unwrap_or_default());
        }
    }
    (quoted, "")
}

/// Control characters, line separators and bidirectional controls.
fn is_invisible(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_identifiers_with_invisible_characters_are_escaped() {
        let statement = "GRANT SELECT ON \"a\"\"\\\".\"b\"\"\n\\\" TO \"ü\";";
        let escaped = r#"GRANT SELECT ON "a""\".U&"b""\000A\\" TO "ü";"#;
        assert_eq!(escape_identifiers(statement), escaped);
    }
}
