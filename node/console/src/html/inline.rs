//! The components within a line: text, links, badges and progress bars.

use askama::Template;
use jiff::Timestamp;
use pgcapture_api::{lag::Severity, phrase};
use pgcapture_config::units::{human_bytes, human_count};

use super::markup::Html;

/// Stands for a value that is unknown or does not apply.
pub(crate) const NONE: &str = "–";

#[derive(Template)]
#[template(path = "inline.html")]
enum Inline {
    Text(String),
    Muted(String),
    Code(String),
    Link { href: String, text: String },
    Button { href: String, text: String },
    Badge { level: &'static str, text: String },
    Progress { percent: u32 },
    Sequence(Vec<Html>),
    Lines(Vec<Html>),
}

pub(crate) fn text(text: impl Into<String>) -> Html {
    let text = text.into();
    match text.is_empty() {
        true => muted(NONE),
        false => Inline::Text(text).into(),
    }
}

pub(crate) fn muted(text: impl Into<String>) -> Html {
    Inline::Muted(text.into()).into()
}

pub(crate) fn code(text: impl Into<String>) -> Html {
    let text = text.into();
    match text.is_empty() {
        true => muted(NONE),
        false => Inline::Code(text).into(),
    }
}

pub(crate) fn link(href: impl Into<String>, text: impl Into<String>) -> Html {
    let (href, text) = (href.into(), text.into());
    Inline::Link { href, text }.into()
}

pub(crate) fn button(href: impl Into<String>, text: impl Into<String>) -> Html {
    let (href, text) = (href.into(), text.into());
    Inline::Button { href, text }.into()
}

pub(crate) fn badge(severity: Severity, text: impl Into<String>) -> Html {
    let (level, text) = (level(severity), text.into());
    Inline::Badge { level, text }.into()
}

/// Returns the badge of a state of a source, a node, a dump, a sink or a replica.
pub(crate) fn state(state: &str) -> Html {
    let (severity, text) = match state {
        "alive" => (Severity::Ok, "up"),
        "gone" => (Severity::Error, "down"),
        "silent" => (Severity::Error, "not responding"),
        "behind" => (Severity::Warning, "lagging"),
        "catching_up" => (Severity::Note, "catching up"),
        "following" | "running" | "ready" | "finished" | "writable" => (Severity::Ok, state),
        "active" | "busy" | "copying" | "starting" | "cancelled" => (Severity::Note, state),
        "paused" | "draining" | "unknown" | "unusable" => (Severity::Warning, state),
        _ => (Severity::Error, state),
    };
    badge(severity, text)
}

/// Returns the CSS class of a severity.
pub(crate) const fn level(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Error => "error",
    }
}

pub(crate) fn progress(ratio: f64) -> Html {
    let percent = (ratio.clamp(0.0, 1.0) * 100.0) as u32;
    Inline::Progress { percent }.into()
}

pub(crate) fn sequence(parts: impl IntoIterator<Item = Html>) -> Html {
    Inline::Sequence(parts.into_iter().collect()).into()
}

pub(crate) fn lines(parts: impl IntoIterator<Item = Html>) -> Html {
    Inline::Lines(parts.into_iter().collect()).into()
}

/// Renders a suggested next step, with its commands formatted as code. `next` is either a bare command or
/// SQL statement, or prose that contains commands.
pub(crate) fn advice(next: &str) -> Html {
    let is_command = next.starts_with("pgcapture ") && !next.contains([';', ',']);
    let is_sql = next.starts_with("ALTER ") && next.ends_with(';');
    if is_sql || (is_command && !next.contains('`')) {
        return sequence([text("Run "), code(next)]);
    }
    let next = phrase::capitalized(&quote_commands(next));
    let parts = next
        .split('`')
        .enumerate()
        .filter(|(_, part)| !part.is_empty());
    sequence(parts.map(|(number, part)| {
        if number % 2 == 1 {
            code(part)
        } else {
            text(part)
        }
    }))
}

/// Puts backticks around the commands in sentences such as "To resume: pgcapture replica resume r1."
fn quote_commands(next: &str) -> String {
    if next.contains('`') {
        return next.to_owned();
    }
    let sentences = next
        .split(". ")
        .map(|sentence| match sentence.split_once(": pgcapture ") {
            Some((purpose, rest)) if !rest.contains([';', ',']) => {
                format!("{purpose}: `pgcapture {rest}`")
            }
            Some(_) | None => sentence.to_owned(),
        });
    sentences.collect::<Vec<_>>().join(". ")
}

pub(crate) fn bytes(bytes: u64) -> Html {
    text(human_bytes(bytes))
}

pub(crate) fn count(count: u64) -> Html {
    text(human_count(count))
}

pub(crate) fn seconds(seconds: Option<f64>) -> Html {
    text(seconds.map(phrase::seconds).unwrap_or_default())
}

pub(crate) fn rate_text(per_second: Option<f64>) -> String {
    match per_second {
        None => NONE.to_owned(),
        Some(rate) if rate > 0.0 && rate < 9.95 => format!("{rate:.1}/s"),
        Some(rate) => format!("{}/s", human_count(rate.round() as u64)),
    }
}

/// Shows a time that a JSON view has as text.
pub(crate) fn time(at: Option<&str>, now: Timestamp) -> Html {
    let at = at.and_then(|it| it.parse().ok());
    text(at.map(|at| phrase::time(at, now)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_after_a_colon_is_shown_as_code() {
        let markup =
            advice("Delete the row. To resume: pgcapture replica resume r1. Or wait").to_string();
        assert_eq!(
            markup,
            "Delete the row. To resume: <code>pgcapture replica resume r1</code>. Or wait"
        );
    }

    #[test]
    fn text_never_becomes_markup() {
        let hostile = "\"><script>alert(1)</script>";
        let all = sequence([
            text(hostile),
            link(hostile, hostile),
            badge(Severity::Ok, hostile),
            advice(&format!("run `{hostile}` or {hostile}")),
        ]);
        let markup = all.to_string();
        assert!(
            !markup.contains("<script") && !markup.contains("\"\">"),
            "{markup}"
        );
        assert!(markup.contains("<code>&#34;&#62;&#60;script"), "{markup}");
    }
}
