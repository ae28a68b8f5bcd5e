//! Reads the lists of the released surface, and checks that what they name is kept.

use std::collections::BTreeMap;

/// Things and how they are, one a line.
pub(crate) type List = BTreeMap<String, String>;

/// Reads a list of the released version.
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

/// Fails when something of the released version is gone or another one now; what is new does not matter.
#[track_caller]
pub(crate) fn assert_kept(released: &str, now: &List) {
    let gone: Vec<String> = list(released)
        .into_iter()
        .filter(|(thing, how)| now.get(thing) != Some(how))
        .map(|(thing, how)| format!("{thing}: {how:?}, now {:?}", now.get(&thing)))
        .collect();
    assert!(gone.is_empty(), "programs rely on it:\n{}", gone.join("\n"));
}
