//! Formats an error and its causes on one line, because an error's `Display` does not include its
//! source.

use std::error::Error;

#[must_use]
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Some wrappers display their source, and also return it.
        let part = format!(": {error}");
        if !text.ends_with(&part) {
            text.push_str(&part);
        }
        cause = error.source();
    }
    text
}
