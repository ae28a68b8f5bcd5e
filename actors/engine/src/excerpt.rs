//! Shortens and quotes user input for errors and suggested commands.

use std::{borrow::Cow, fmt::Display};

pub const EXCERPT_CHARS_MAX: usize = 300;

/// Returns the start of the first line, followed by `…` if there is more.
#[must_use]
pub fn excerpt(text: &str) -> Cow<'_, str> {
    let line = text.chars().take_while(|it| *it != '\n');
    let start: String = line.take(EXCERPT_CHARS_MAX).collect();
    if start.len() == text.len() {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(start + "…")
    }
}

/// Joins the first `count_max` items, and counts the rest.
#[must_use]
pub fn short_list(
    items: impl IntoIterator<Item: Display>,
    count_max: usize,
    separator: &str,
) -> String {
    let mut items = items.into_iter().fuse();
    let named = items.by_ref().take(count_max).map(|it| it.to_string());
    let named = named.collect::<Vec<_>>().join(separator);
    match items.count() {
        0 => named,
        more if separator == ", " => format!("{named} and {more} more"),
        // The items are clauses, and the count must not read as part of the last one.
        more => format!("{named}{separator}and {more} more"),
    }
}

/// Quotes an argument of a suggested command for the shell.
#[must_use]
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@,=+%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_list_counts_the_omitted_items() {
        assert_eq!(short_list(1..=2, 2, ", "), "1, 2");
        assert_eq!(short_list(1..=5, 2, ", "), "1, 2 and 3 more");
        assert_eq!(short_list(1..=5, 2, "; "), "1; 2; and 3 more");
    }

    #[test]
    fn only_long_and_multi_line_texts_are_shortened() {
        let longest = "ä".repeat(EXCERPT_CHARS_MAX);
        assert_eq!(excerpt(&longest), longest);
        assert_eq!(excerpt(&longest.repeat(2)), longest + "…");
        assert_eq!(excerpt("one\ntwo"), "one…");
    }
}
