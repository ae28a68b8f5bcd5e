//! The components that fill the width of a page or of a card.

use askama::Template;
use pgcapture_api::{
    diagnostic::DiagnosticView,
    lag::{Severity, Stages},
    overview::ProblemView,
    phrase,
};

use super::{
    inline::{self, advice, level},
    markup::Html,
};

/// A section with a heading.
#[derive(Template)]
#[template(path = "card.html")]
pub(crate) struct Card {
    title: String,
    aside: Option<Html>,
    body: Vec<Html>,
}

impl Card {
    pub(crate) fn new(title: impl Into<String>, body: impl Into<Html>) -> Self {
        Self {
            title: title.into(),
            aside: None,
            body: vec![body.into()],
        }
    }

    /// Adds a link or a note beside the heading.
    pub(crate) fn aside(self, aside: Html) -> Self {
        Self {
            aside: Some(aside),
            ..self
        }
    }

    pub(crate) fn and(mut self, block: impl Into<Html>) -> Self {
        self.body.push(block.into());
        self
    }
}

#[derive(Template)]
#[template(path = "block.html")]
enum Block {
    Columns(Vec<Html>),
    Paragraph(Html),
    Empty { title: String, next: Html },
    Command(String),
    Facts(Vec<(&'static str, Html)>),
    Stats(Vec<(&'static str, String, String)>),
    Names(Vec<String>),
    Deferred { url: String, fallback: Html },
}

/// Places cards side by side if the screen is wide enough.
pub(crate) fn columns(cards: impl IntoIterator<Item = Card>) -> Html {
    Block::Columns(cards.into_iter().map(Html::from).collect()).into()
}

pub(crate) fn paragraph(content: Html) -> Html {
    Block::Paragraph(content).into()
}

/// Says that a list is empty, and what to do next.
pub(crate) fn empty(title: impl Into<String>, next: &str) -> Html {
    let (title, next) = (title.into(), advice(next));
    Block::Empty { title, next }.into()
}

/// Shows a command or SQL with a button that copies it.
pub(crate) fn command(text: impl Into<String>) -> Html {
    Block::Command(text.into()).into()
}

pub(crate) fn facts(facts: impl IntoIterator<Item = (&'static str, Html)>) -> Html {
    Block::Facts(facts.into_iter().collect()).into()
}

/// Shows figures, each with its name, value and a note.
pub(crate) fn stats(stats: impl IntoIterator<Item = (&'static str, String, String)>) -> Html {
    Block::Stats(stats.into_iter().collect()).into()
}

pub(crate) fn names(names: Vec<String>) -> Html {
    Block::Names(names).into()
}

/// A block that the browser loads separately from `url`, once, because its content may take seconds to produce.
pub(crate) fn deferred(url: String, fallback: Html) -> Html {
    Block::Deferred { url, fallback }.into()
}

/// A status message with its severity, its cause and its fix.
#[derive(Template)]
#[template(path = "notice.html")]
pub(crate) struct Notice {
    level: &'static str,
    /// Whether this is the page's main status message, which is displayed larger.
    is_verdict: bool,
    title: String,
    detail: String,
    code: String,
    next: Option<Html>,
    href: Option<String>,
}

impl Notice {
    pub(crate) fn new(severity: Severity, title: &str, detail: &str) -> Self {
        Self {
            level: level(severity),
            is_verdict: false,
            title: title.trim_end_matches('.').to_owned(),
            detail: detail.trim_end_matches('.').to_owned(),
            code: String::new(),
            next: None,
            href: None,
        }
    }

    pub(crate) fn of_problem(problem: &ProblemView) -> Self {
        Self::new(problem.severity, &problem.title, &problem.detail)
            .fix(&problem.code, &problem.next)
    }

    pub(crate) fn of_error(title: &str, error: &DiagnosticView) -> Self {
        Self::new(Severity::Error, title, &error.text).fix(&error.code, &error.next)
    }

    pub(crate) fn fix(self, code: &str, next: &str) -> Self {
        Self {
            code: code.to_owned(),
            next: (!next.is_empty()).then(|| advice(next)),
            ..self
        }
    }

    pub(crate) fn verdict(self) -> Self {
        Self {
            is_verdict: true,
            ..self
        }
    }

    pub(crate) fn details_at(self, href: String) -> Self {
        Self {
            href: Some(href),
            ..self
        }
    }
}

/// The four stages of a delay, each with its share of the whole.
#[derive(Template)]
#[template(path = "stages.html")]
pub(crate) struct StageBars(Vec<Stage>);

struct Stage {
    name: String,
    about: &'static str,
    value: String,
    /// The start of the stage's bar. It and `width` are percentages of the total delay.
    offset: f64,
    width: f64,
    is_longest: bool,
}

const STAGE_TEXTS: [&str; 4] = [
    "PostgreSQL has committed the change, and the reader has not received it.",
    "The reader has the change, and the change log has not stored it durably.",
    "The change is in the change log, and has not been delivered.",
    "The change was delivered, and is not acknowledged or written yet.",
];

impl StageBars {
    /// If `is_late` is set, the longest stage is highlighted as the cause of the delay.
    pub(crate) fn new(stages: &Stages, is_late: bool) -> Self {
        let seconds = stages.all().map(|(_, it)| it.unwrap_or_default());
        let (total, longest) = (
            seconds.iter().sum::<f64>(),
            seconds.into_iter().fold(0.0, f64::max),
        );
        let mut offset = 0.0;
        let bars = stages
            .all()
            .into_iter()
            .zip(STAGE_TEXTS)
            .map(|((name, value), about)| {
                let width = value
                    .filter(|_| total > 0.0)
                    .map_or(0.0, |it| 100.0 * it / total);
                offset += width;
                Stage {
                    name: phrase::capitalized(name),
                    about,
                    value: value.map_or_else(|| inline::NONE.to_owned(), phrase::seconds),
                    offset: (offset - width).min(99.5),
                    width: if width > 0.0 { width.max(0.5) } else { 0.0 },
                    is_longest: is_late && longest > 0.0 && value == Some(longest),
                }
            });
        Self(bars.collect())
    }
}
