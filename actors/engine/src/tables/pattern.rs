//! Table name patterns: parsing, matching and conversion to SQL `LIKE` patterns.
//!
//! A pattern is `schema.table`, where `*` matches any characters. A pattern without a dot matches a
//! table in any schema. As in SQL, a part in double quotes is a literal name: `"my.app".*`.
//!
//! A name that contains a dot may also be written unquoted. `my.app.orders` matches both table
//! `orders` in schema `my.app` and table `app.orders` in schema `my`.
//!
//! Sources, sessions and dumps all select tables with these patterns.

use std::fmt;

use crate::excerpt::excerpt;

/// Two names of 63 bytes cannot have more dot-separated pieces than this.
const PIECES_MAX: usize = 128;

/// Twice the length of two quoted names in which every character needs escaping.
const PATTERN_BYTES_MAX: usize = 512;

/// A table name pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TablePattern {
    text: String,
    /// The possible `(schema, table)` splits, one for each dot that could be the separator.
    splits: Vec<(Part, Part)>,
}

/// The text is not a valid table pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{}\" is not a table pattern; expected schema.table, where * matches any characters and a \
     double-quoted part is matched literally, in at most {PATTERN_BYTES_MAX} bytes",
    excerpt(.0)
)]
pub struct ParsePatternError(pub String);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    /// Contains a `*`.
    Glob(String),
    /// A literal name.
    Name(String),
}

impl Part {
    fn plain(text: &str) -> Self {
        if text.contains('*') {
            Self::Glob(text.to_owned())
        } else {
            Self::Name(text.to_owned())
        }
    }

    fn matches(&self, name: &str) -> bool {
        match self {
            Self::Glob(pattern) => glob(pattern, name),
            Self::Name(wanted) => wanted == name,
        }
    }

    fn like(&self) -> String {
        let escaped = |text: &str| {
            text.replace('\\', r"\\")
                .replace('%', r"\%")
                .replace('_', r"\_")
        };
        match self {
            Self::Glob(pattern) => escaped(pattern).replace('*', "%"),
            Self::Name(name) => escaped(name),
        }
    }

    fn name(&self) -> Option<&str> {
        match self {
            Self::Glob(_) => None,
            Self::Name(name) => Some(name),
        }
    }
}

impl TablePattern {
    /// Parses a pattern.
    ///
    /// # Errors
    ///
    /// Returns [`ParsePatternError`] if a part is empty, a quote is unterminated or the text is too long.
    pub fn parse(text: &str) -> Result<Self, ParsePatternError> {
        let rejected = || ParsePatternError(text.to_owned());
        let pieces = pieces(text)
            .filter(|pieces| pieces.len() <= PIECES_MAX && text.len() <= PATTERN_BYTES_MAX)
            .ok_or_else(rejected)?;
        let mut splits: Vec<_> = (1..pieces.len())
            .filter_map(|dot| {
                let (schema, table) = pieces.split_at(dot);
                Some((joined(schema)?, joined(table)?))
            })
            .collect();
        if let [table] = pieces.as_slice() {
            splits.push((Part::Glob("*".to_owned()), table.part()));
        }
        if splits.is_empty() {
            return Err(rejected());
        }
        Ok(Self {
            text: text.to_owned(),
            splits,
        })
    }

    /// Parses a pattern without failing. An invalid pattern matches nothing.
    #[must_use]
    pub fn lenient(text: &str) -> Self {
        Self::parse(text).unwrap_or_else(|ParsePatternError(text)| Self {
            text,
            splits: Vec::new(),
        })
    }

    #[must_use]
    pub fn matches(&self, schema: &str, table: &str) -> bool {
        let mut ways = self.splits.iter();
        ways.any(|way| way.0.matches(schema) && way.1.matches(table))
    }

    /// Returns whether the pattern matches a table of this name in some schema.
    pub(crate) fn matches_table(&self, table: &str) -> bool {
        self.splits.iter().any(|way| way.1.matches(table))
    }

    /// Returns the table parts that apply in this schema. Each matches itself as a name.
    pub(crate) fn tables_in(&self, schema: &str) -> impl Iterator<Item = &str> {
        let ways = self.splits.iter().filter(|way| way.0.matches(schema));
        ways.map(|(_, Part::Glob(table) | Part::Name(table))| table.as_str())
    }

    /// Returns `(schema, table)` pairs of SQL `LIKE` patterns that together match the same tables.
    pub fn likes(&self) -> impl Iterator<Item = (String, String)> {
        self.splits.iter().map(|way| (way.0.like(), way.1.like()))
    }

    /// Returns the literal `(schema, table)` names in the pattern. The schema is `None` if it has a
    /// wildcard or was omitted.
    pub fn names(&self) -> impl Iterator<Item = (Option<&str>, &str)> {
        let ways = self.splits.iter();
        ways.filter_map(|(schema, table)| Some((schema.name(), table.name()?)))
    }
}

impl fmt::Display for TablePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the pattern that matches exactly this table.
#[must_use]
pub fn literal(schema: &str, table: &str) -> String {
    let part = |name: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        match !name.is_empty() && name.bytes().all(is_plain) {
            true => name.to_owned(),
            false => format!("\"{}\"", name.replace('"', "\"\"")),
        }
    };
    format!("{}.{}", part(schema), part(table))
}

/// The text between two dots.
#[derive(Debug)]
enum Piece<'a> {
    Plain(&'a str),
    Quoted(String),
}

impl Piece<'_> {
    fn part(&self) -> Part {
        match self {
            Self::Plain(text) => Part::plain(text),
            Self::Quoted(name) => Part::Name(name.clone()),
        }
    }
}

/// Splits `text` at the dots outside quotes. Returns `None` if a piece is empty or a quote is
/// unterminated.
fn pieces(text: &str) -> Option<Vec<Piece<'_>>> {
    let mut pieces = Vec::new();
    let mut rest = text;
    loop {
        let after = if let Some(quoted) = rest.strip_prefix('"') {
            let (name, after) = quoted_name(quoted)?;
            pieces.push(Piece::Quoted(name));
            after
        } else {
            let (piece, after) = rest.split_at(rest.find('.').unwrap_or(rest.len()));
            if piece.is_empty() {
                return None;
            }
            pieces.push(Piece::Plain(piece));
            after
        };
        if after.is_empty() {
            return Some(pieces);
        }
        rest = after.strip_prefix('.')?;
    }
}

/// Parses a name up to its closing quote and returns it with the remaining text. A doubled quote
/// stands for one quote.
fn quoted_name(text: &str) -> Option<(String, &str)> {
    let (mut name, mut rest) = (String::new(), text);
    loop {
        let (before, after) = rest.split_once('"')?;
        name.push_str(before);
        match after.strip_prefix('"') {
            Some(more) => {
                name.push('"');
                rest = more;
            }
            None if name.is_empty() => return None,
            None => return Some((name, after)),
        }
    }
}

/// Joins unquoted pieces into one name with dots. A quoted piece cannot be joined with others.
fn joined(pieces: &[Piece<'_>]) -> Option<Part> {
    if let [piece] = pieces {
        return Some(piece.part());
    }
    let plain = pieces.iter().map(|piece| match piece {
        Piece::Plain(text) => Some(*text),
        Piece::Quoted(_) => None,
    });
    let plain: Vec<_> = plain.collect::<Option<_>>()?;
    Some(Part::plain(&plain.join(".")))
}

/// Matches `text` against a pattern in which `*` matches any characters. Only the last `*` is ever
/// retried, so the time is linear in practice and never exponential.
fn glob(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let Some(mut text) = text.strip_prefix(prefix) else {
        return false;
    };
    let mut parts: Vec<&str> = rest.split('*').collect();
    let suffix = parts.pop().unwrap_or_default();
    for part in parts {
        let Some((_, after)) = text.split_once(part) else {
            return false;
        };
        text = after;
    }
    text.ends_with(suffix)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn patterns_match_by_schema_and_name() {
        for (pattern, schema, name, wanted) in [
            ("public.*", "public", "orders", true),
            ("public.*", "public2", "orders", false),
            ("orders", "any", "orders", true),
            ("*.order*", "a", "orders_2", true),
            ("*.*_log", "a", "audit_log", true),
            ("*.*_log", "a", "audit_logs", false),
            ("a.x*y*z", "a", "xyz", true),
            ("a.x*y*z", "a", "xz", false),
            ("a.ab*ba", "a", "aba", false),
            ("a.b", "a", "b.c", false),
            ("my.app.*", "my.app", "orders", true),
            ("my.app.*", "my", "app.orders", true),
            ("my.app.*", "my", "orders", false),
            ("*.a.b", "s", "a.b", true),
            ("\"my.app\".*", "my.app", "orders", true),
            ("\"my.app\".*", "my", "app.orders", false),
            ("\"my.app\".\"a\"\"b*\"", "my.app", "a\"b*", true),
            ("\"my.app\".\"a\"\"b*\"", "my.app", "a\"bc", false),
            ("\"a.b\"", "any", "a.b", true),
            ("a.b.\"c\"", "a.b", "c", true),
            ("We\"ird", "any", "We\"ird", true),
            ("s.\"t\"", "s", "t", true),
        ] {
            let found = TablePattern::parse(pattern).unwrap();
            assert_eq!(
                found.matches(schema, name),
                wanted,
                "{pattern} {schema}.{name}"
            );
        }
    }

    #[test]
    fn malformed_patterns_are_rejected() {
        for text in [
            "",
            ".",
            "a.",
            ".b",
            "a..b",
            "\"a",
            "\"\".b",
            "\"a\"b",
            "\"a\".b.\"c\"",
        ] {
            assert!(TablePattern::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_literal_pattern_matches_its_table_alone() {
        for (schema, table, written) in [
            ("public", "Orders_2", "public.Orders_2"),
            ("my.app", "a*", "\"my.app\".\"a*\""),
            ("s", "a\"b", "s.\"a\"\"b\""),
        ] {
            let pattern = literal(schema, table);
            assert_eq!(pattern, written);
            let names: Vec<_> = TablePattern::parse(&pattern)
                .unwrap()
                .names()
                .map(|(schema, table)| (schema.map(str::to_owned), table.to_owned()))
                .collect();
            assert_eq!(names, [(Some(schema.to_owned()), table.to_owned())]);
        }
    }

    #[test]
    fn a_pattern_returns_its_literal_names() {
        let names = |text: &str| {
            let pattern = TablePattern::parse(text).unwrap();
            let names = pattern.names();
            let names = names.map(|(schema, table)| (schema.map(str::to_owned), table.to_owned()));
            names.collect::<Vec<_>>()
        };
        assert_eq!(names("public.*"), []);
        assert_eq!(names("orders"), [(None, "orders".to_owned())]);
        assert_eq!(names("a.b.c").len(), 2);
    }
}
