//! The frame around every page: navigation, heading and the state of the data.

use askama::Template;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use pgcapture_api::{lag::Severity, phrase};

use super::{blocks::Notice, inline::level, markup::Html};
use crate::{assets, error::Error, sessions::cookie};

/// The address and the name of each section.
const SECTIONS: [(&str, &str); 11] = [
    ("/", "Overview"),
    ("/lag", "Lag"),
    ("/sources", "Sources"),
    ("/changes", "Changes"),
    ("/dumps", "Dumps"),
    ("/sinks", "Sinks"),
    ("/replicas", "Replicas"),
    ("/upgrades", "Upgrades"),
    ("/cluster", "Cluster"),
    ("/doctor", "Doctor"),
    ("/events", "Events"),
];

#[derive(Template)]
#[template(path = "page.html")]
pub(crate) struct Page {
    /// The address of the current section, or empty.
    section: &'static str,
    title: String,
    /// The kind of object that the title names.
    kind: &'static str,
    lead: &'static str,
    badge: Option<Html>,
    actions: Vec<Html>,
    blocks: Vec<Html>,
    /// The script reloads the page's content every few seconds.
    is_live: bool,
    status: StatusCode,
    pub(crate) context: Context,
}

/// The parts of a page that depend on the visitor and the node.
#[derive(Default)]
pub(crate) struct Context {
    /// The node's name. Empty if the visitor is not authenticated, in which case the page has no navigation.
    pub(crate) node: String,
    pub(crate) theme: &'static str,
    pub(crate) has_session: bool,
    /// The cluster's overall health, and when it was sampled.
    pub(crate) sampled: Option<(Severity, Timestamp)>,
    /// Notices above the content.
    pub(crate) notices: Vec<Html>,
    /// The message that confirms a completed action. It stays when the page refreshes automatically.
    pub(crate) done: Option<Html>,
}

impl Page {
    pub(crate) fn new(section: &'static str, title: impl Into<String>) -> Self {
        Self {
            section,
            title: title.into(),
            kind: "",
            lead: "",
            badge: None,
            actions: Vec::new(),
            blocks: Vec::new(),
            is_live: true,
            status: StatusCode::OK,
            context: Context::default(),
        }
    }

    pub(crate) fn of_error(error: &Error) -> Self {
        let title = error.status.canonical_reason().unwrap_or("Error");
        let notice = Notice::new(
            Severity::Error,
            &phrase::capitalized(&error.diagnostic.text),
            "",
        );
        let notice = notice
            .fix(&error.diagnostic.code, &error.diagnostic.next)
            .verdict();
        Self::new("", title).with(notice).with_status(error.status)
    }

    pub(crate) fn object(
        section: &'static str,
        kind: &'static str,
        name: &str,
        badge: Html,
    ) -> Self {
        Self {
            kind,
            badge: Some(badge),
            ..Self::new(section, name)
        }
    }

    pub(crate) fn lead(self, lead: &'static str) -> Self {
        Self { lead, ..self }
    }

    pub(crate) fn actions(self, actions: Vec<Html>) -> Self {
        Self { actions, ..self }
    }

    pub(crate) fn with(mut self, block: impl Into<Html>) -> Self {
        self.blocks.push(block.into());
        self
    }

    pub(crate) fn with_all<T: Into<Html>>(self, blocks: impl IntoIterator<Item = T>) -> Self {
        blocks.into_iter().fold(self, Self::with)
    }

    /// Disables the page's automatic refresh.
    pub(crate) fn not_live(self) -> Self {
        Self {
            is_live: false,
            ..self
        }
    }

    /// Sets the HTTP status. A 4xx status disables the automatic refresh; after other errors, a refresh may succeed.
    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self {
            status,
            is_live: self.is_live && !status.is_client_error(),
            ..self
        }
    }

    pub(crate) fn respond(self) -> Response {
        respond(self.status, &self)
    }

    fn is_current(&self, section: &str) -> bool {
        self.section == section
    }

    /// Returns the cluster's health indicator. `None` on a page that does not refresh, where it would become outdated.
    fn verdict(&self) -> Option<(&'static str, &'static str)> {
        let (severity, _) = self.context.sampled.filter(|_| self.is_live)?;
        let text = match severity {
            Severity::Ok | Severity::Note => "Healthy",
            Severity::Warning => "Needs attention",
            Severity::Error => "Not healthy",
        };
        Some((
            if severity == Severity::Note {
                "ok"
            } else {
                level(severity)
            },
            text,
        ))
    }

    fn sampled_at(&self) -> Option<String> {
        self.context
            .sampled
            .filter(|_| self.is_live)
            .map(|(_, at)| phrase::time(at, at))
    }
}

pub(crate) fn respond(status: StatusCode, template: &impl Template) -> Response {
    match template.render() {
        Ok(text) => (status, axum::response::Html(text)).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// The response to a visitor who is not admitted.
pub(crate) fn error_page(error: &Error, theme: &'static str, has_session: bool) -> Response {
    let mut page = Page::of_error(error);
    (page.context.theme, page.context.has_session) = (theme, has_session);
    page.respond()
}

/// Returns the theme that the visitor has chosen, or an empty string.
pub(crate) fn theme(headers: &HeaderMap) -> &'static str {
    let chosen = cookie(headers, "pgcapture_theme");
    ["light", "dark"]
        .into_iter()
        .find(|it| Some(*it) == chosen)
        .unwrap_or_default()
}
