//! A rendered component, which a template includes without escaping it again.

use std::fmt;

use askama::{Template, filters::HtmlSafe};

pub(crate) struct Html(Box<dyn fmt::Display + Send + Sync>);

impl<T: Template + Send + Sync + 'static> From<T> for Html {
    fn from(template: T) -> Self {
        Self(Box::new(template))
    }
}

impl fmt::Display for Html {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl HtmlSafe for Html {}
