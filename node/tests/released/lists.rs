//! Reads the lists of a release's public interfaces, and checks that every entry still exists.

use std::collections::BTreeMap;

/// Maps each item to its properties. The files have one item per line.
pub(crate) type List = BTreeMap<String, String>;

/// Parses a release's list.
pub(crate) fn list(text: &str) -> List {
    let lines = text.lines().map(|line| line.split_once('\t'));
    let lines = lines.zip(text.lines());
    lines
        .map(|(parts, line)| {
            let (thing, how) = parts.unwrap_or((line, ""));
            (thing.to_owned(), how.to_owned())
        })
        .collect()
}

/// Fails if an item of the release is missing or has changed. New items are allowed.
#[track_caller]
pub(crate) fn assert_compatible(released: &str, now: &List) {
    let removed: Vec<String> = list(released)
        .into_iter()
        .filter(|(thing, how)| now.get(thing) != Some(how))
        .map(|(thing, how)| format!("{thing}: {how:?}, now {:?}", now.get(&thing)))
        .collect();
    assert!(
        removed.is_empty(),
        "programs rely on it:\n{}",
        removed.join("\n")
    );
}
