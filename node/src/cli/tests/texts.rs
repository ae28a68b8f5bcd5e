//! Extracts the string literals from the source code, excluding tests, so that user-facing messages
//! can be checked.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// A string literal and the code that precedes it.
#[derive(Debug)]
pub(super) struct Literal {
    pub(super) text: String,
    pub(super) before: String,
    pub(super) file: String,
}

/// Amount of preceding code to keep, which shows what the literal is used for.
const BEFORE_BYTES: usize = 80;

/// The source directories, relative to this crate.
const FOLDERS: [&str; 8] = [
    "src",
    "api/src",
    "cluster/src",
    "cli/src",
    "devtools/src",
    "server/src",
    "config/src",
    "../actors/src",
];

/// Returns every string literal in `FOLDERS`.
pub(super) fn literals() -> Vec<Literal> {
    literals_in(&FOLDERS)
}

pub(super) fn literals_in(folders: &[&str]) -> Vec<Literal> {
    let node = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut folders = Vec::from_iter(folders.iter().map(|folder| node.join(folder)));
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let is_test = path.file_stem().is_some_and(|stem| stem == "tests");
            if is_test {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else {
                found.extend(read(&path));
            }
        }
    }
    found
}

fn read(path: &PathBuf) -> Vec<Literal> {
    let code = fs::read_to_string(path).unwrap();
    let code = code.split("#[cfg(test)]").next().unwrap_or_default();
    let file = path.display().to_string();
    split(code, &file)
}

fn split(code: &str, file: &str) -> Vec<Literal> {
    let mut found = Vec::new();
    let mut rest = code;
    let mut before = String::new();
    while let Some(at) = rest.find(['"', '\'', '/']) {
        before.push_str(&rest[..at]);
        let tail = &rest[at..];
        if tail.starts_with("//") {
            rest = tail.find('\n').map_or("", |end| &tail[end..]);
        } else if let Some(character) = ["'\"'", "'\\\"'", "'\\''", "'/'"]
            .into_iter()
            .find(|character| tail.starts_with(character))
        {
            rest = &tail[character.len()..];
        } else if let Some(quoted) = tail.strip_prefix('"') {
            let (text, length) = literal(quoted);
            let from = before.len().saturating_sub(BEFORE_BYTES);
            let from = (from..=before.len()).find(|at| before.is_char_boundary(*at));
            found.push(Literal {
                text,
                before: before.split_off(from.unwrap_or_default()),
                file: file.to_owned(),
            });
            before.clear();
            rest = &quoted[length..];
        } else {
            before.push_str(&tail[..1]);
            rest = &tail[1..];
        }
    }
    found
}

/// Parses a string literal. Returns its value and its length in the source.
fn literal(code: &str) -> (String, usize) {
    let mut text = String::new();
    let mut characters = code.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return (text, at + 1),
            '\\' => match characters.next() {
                // A line continuation skips the next line's indentation.
                Some((_, '\n')) => {
                    while characters
                        .next_if(|(_, next)| next.is_whitespace())
                        .is_some()
                    {}
                }
                Some((_, 'n')) => text.push('\n'),
                Some((_, other)) => text.push(other),
                None => {}
            },
            other => text.push(other),
        }
    }
    (text, code.len())
}

#[test]
fn literals_are_read_as_the_compiler_reads_them() {
    let code = "let a = 'x'; // \"no\"\nnext: \"go \\\n    on \\\"now\\\"\", c == '\"', \"b\"";
    let found = split(code, "f");
    let texts: Vec<_> = found.iter().map(|literal| literal.text.as_str()).collect();
    assert_eq!(texts, ["go on \"now\"", "b"]);
    assert!(found[0].before.ends_with("next: "), "{found:?}");
}
