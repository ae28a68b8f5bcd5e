//! Turns rows of `pgcapture.ddl_logs` into the SQL to replay on a logical replica.
//!
//! A row written by our event triggers holds exactly one statement, with the `search_path` and role
//! that were in effect.
//!
//! The Go program's extension instead records the client's whole query string, once per DDL
//! statement in it, with no context. That string is replayed once, without the statements that must
//! not run twice or inside a transaction.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::change::{Change, Value};
use crate::{decode::charset::quote_escapes, tables::coverage::quote_ident};

/// The SQL to replay for a row of `pgcapture.ddl_logs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replay {
    /// The SQL has already been replayed, or does not apply to a replica.
    Nothing,
    Statement {
        sql: String,
        context: Context,
    },
    /// A client's whole query string, which may also contain DML.
    Message(String),
    /// The statement's text was not recorded.
    Unknown,
    /// The row has bytes that are not UTF-8, as a database with the encoding SQL_ASCII can.
    NotUtf8,
}

/// The columns of `pgcapture.ddl_logs` that decide what a replica runs, and as which role.
const REPLAYED_COLUMNS: [&str; 5] = ["query", "search_path", "role", "settings", "effects"];

/// The session state in which a statement ran on the source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    pub search_path: String,
    pub role: Option<String>,
    /// Settings that affect the statement's meaning, as a JSON object.
    pub settings: Option<String>,
}

impl Context {
    /// Removes the role, for a replica that does not have the source's owners. Expands `"$user"` in
    /// `search_path`, so that names resolve as they did on the source.
    #[must_use]
    pub fn without_role(mut self) -> Self {
        if let Some(role) = self.role.take() {
            self.search_path = self.search_path.replace("\"$user\"", &quote_ident(&role));
        }
        self
    }
}

/// Reads the `pgcapture.ddl_logs` rows of one source transaction.
#[derive(Clone, Debug, Default)]
pub struct DdlReader {
    previous_query: Option<String>,
}

impl DdlReader {
    /// Resets the reader for the next transaction.
    pub fn reset(&mut self) {
        self.previous_query = None;
    }

    /// Returns the SQL to replay for a newly inserted row.
    pub fn read(&mut self, change: &Change<'_>) -> Replay {
        if REPLAYED_COLUMNS
            .iter()
            .any(|it| change.has_invalid_text(it))
        {
            return Replay::NotUtf8;
        }
        let Some(query) = change.text("query") else {
            return Replay::Unknown;
        };
        if let Some(search_path) = change.text("search_path") {
            let is_known = change
                .new
                .iter()
                .any(|field| field.name == "statement" && field.value != Value::Null);
            return match is_known {
                false => Replay::Unknown,
                true => Replay::Statement {
                    sql: in_transaction(&query),
                    context: Context {
                        search_path: search_path.into_owned(),
                        role: change.text("role").map(Cow::into_owned),
                        settings: change.text("settings").map(Cow::into_owned),
                    },
                },
            };
        }
        if self.previous_query.as_deref() == Some(&*query) {
            return Replay::Nothing;
        }
        self.previous_query = Some(query.to_string());
        let statements = statements_to_run(&query);
        match statements.is_empty() {
            true => Replay::Nothing,
            false => Replay::Message(statements.join(";\n")),
        }
    }
}

/// Returns the session's login role from a row written by the Go program's extension.
#[must_use]
pub fn login_of(change: &Change<'_>) -> Option<String> {
    // The binary format of `jsonb` is a version byte followed by the JSON text.
    let activity = change.text("activity")?;
    let activity = quote_escapes(activity.trim_start_matches('\u{1}'));
    let activity: serde_json::Value = serde_json::from_str(&activity).ok()?;
    Some(activity.get("usename")?.as_str()?.to_owned())
}

/// Returns the row's command tags, such as `CREATE TABLE`. No other part of the statement may be
/// shown to users.
#[must_use]
pub fn tag_of(change: &Change<'_>) -> String {
    let tags = change.new.iter().find(|field| field.name == "tags");
    let array = match tags.map(|field| field.value) {
        Some(Value::Binary(array)) => array,
        // After `PGC-S20`, an earlier release has stored `{"CREATE TABLE",GRANT}`. Tags consist only of words.
        Some(Value::Text(array)) => {
            return String::from_utf8_lossy(array)
                .replace(['{', '}', '"'], "")
                .replace(',', ", ");
        }
        Some(Value::Null) | None => return "statement".to_owned(),
    };
    // A one-dimensional array has a 20-byte header, followed by length-prefixed elements.
    let mut rest = array.get(20..).unwrap_or_default();
    let mut words = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let Some((word, after)) = after.split_at_checked(length) else {
            break;
        };
        words.push(String::from_utf8_lossy(word));
        rest = after;
    }
    words.join(", ")
}

/// Replaces `SESSION_USER` after `TO` or `AUTHORIZATION` with `login`, the login role on the
/// source.
#[must_use]
pub fn with_login(statement: &str, login: &str) -> String {
    replace_tokens(statement, |[_, before], token| {
        let names_role = ["to", "authorization"]
            .iter()
            .any(|it| before.eq_ignore_ascii_case(it));
        (names_role && token.eq_ignore_ascii_case("session_user")).then(|| quote_ident(login))
    })
}

/// Returns whether a statement enables or disables all triggers of a table.
#[must_use]
pub fn switches_all_triggers(statement: &str) -> bool {
    let tokens = upper_tokens(statement);
    let mut pairs = tokens.windows(2);
    pairs.any(|it| it == ["TRIGGER", "ALL"] || it == ["TRIGGER", "USER"])
}

/// Returns whether a statement creates a materialized view with rows.
#[must_use]
pub fn fills_view(tag: &str, statement: &str) -> bool {
    tag == "CREATE MATERIALIZED VIEW" && without_data(statement) != statement
}

/// Rewrites a `CREATE MATERIALIZED VIEW` to end with `WITH NO DATA`.
#[must_use]
pub fn without_data(statement: &str) -> String {
    if upper_tokens(statement).ends_with(&["WITH", "NO", "DATA"].map(str::to_owned)) {
        return statement.to_owned();
    }
    let tokens = Vec::from_iter(Tokens(statement).filter(|token| token.kind != Kind::Space));
    let has_with_data = matches!(tokens.as_slice(), [.., with, data]
        if with.text.eq_ignore_ascii_case("with") && data.text.eq_ignore_ascii_case("data"));
    match statement
        .trim_end()
        .split_at_checked(statement.trim_end().len().saturating_sub("data".len()))
    {
        Some((before, _)) if has_with_data => format!("{before}NO DATA"),
        _ => format!("{statement}\nWITH NO DATA"),
    }
}

/// Replaces words and quoted tokens. `replacement` also receives the two preceding tokens, ignoring
/// whitespace and comments.
fn replace_tokens(
    statement: &str,
    replacement: impl Fn([&str; 2], &str) -> Option<String>,
) -> String {
    let mut result = String::with_capacity(statement.len());
    let mut before = ["", ""];
    for token in Tokens(statement) {
        let is_name = matches!(token.kind, Kind::Word | Kind::Quoted);
        let replaced = is_name.then(|| replacement(before, token.text)).flatten();
        result.push_str(replaced.as_deref().unwrap_or(token.text));
        if token.kind != Kind::Space {
            let [_, last] = before;
            before = [last, token.text];
        }
    }
    result
}

/// Splits a query string into the statements to replay. Omits transaction control, and omits
/// `REFRESH MATERIALIZED VIEW` because it would block all later changes.
fn statements_to_run(message: &str) -> Vec<String> {
    let mut to_run: Vec<String> = Vec::new();
    // A ROLLBACK discards the statements from this index on.
    let mut since_begin = 0;
    for statement in split(message) {
        let words = words(statement, 3);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            [] | ["REFRESH", "MATERIALIZED", ..] | ["SAVEPOINT" | "RELEASE", ..] => {}
            ["BEGIN" | "START" | "COMMIT" | "END", ..] | ["PREPARE", "TRANSACTION", ..] => {
                since_begin = to_run.len();
            }
            ["ROLLBACK" | "ABORT", ..] => to_run.truncate(since_begin),
            _ => to_run.push(in_transaction(statement)),
        }
    }
    to_run
}

/// Rewrites a statement so that it can run in the transaction that also stores the replica's
/// position. Removing `CONCURRENTLY` blocks only the replica's readers.
fn in_transaction(statement: &str) -> String {
    let first = words(statement, 1);
    let is_detach = || {
        words(statement, usize::MAX)
            .iter()
            .any(|word| word == "DETACH")
    };
    let mut result = String::with_capacity(statement.len());
    let mut before = "";
    for token in Tokens(statement) {
        let is_word = token.kind == Kind::Word;
        let is_concurrently = is_word && token.text.eq_ignore_ascii_case("concurrently");
        let after_index = before.eq_ignore_ascii_case("index");
        // `FINALIZE` completes an interrupted detach that was never recorded, so replay it as a
        // plain `DETACH`.
        let is_finalize = is_word
            && token.text.eq_ignore_ascii_case("finalize")
            && !before.eq_ignore_ascii_case("partition")
            && statement
                .trim_end()
                .to_ascii_lowercase()
                .ends_with("finalize");
        if is_concurrently && after_index
            || (is_concurrently || is_finalize) && first == ["ALTER"] && is_detach()
        {
            continue;
        }
        if token.kind != Kind::Space {
            before = token.text;
        }
        result.push_str(token.text);
    }
    result
}

/// Returns the first `count` words in upper case.
pub(super) fn words(statement: &str, count: usize) -> Vec<String> {
    let words = Tokens(statement).filter(|token| token.kind == Kind::Word);
    words
        .take(count)
        .map(|word| word.text.to_ascii_uppercase())
        .collect()
}

/// Returns the name that a word or a quoted identifier stands for.
pub(super) fn identifier(token: &str) -> String {
    // PostgreSQL truncates a longer name.
    const NAME_BYTES_MAX: usize = 63;
    let quoted = token.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
    let mut name = quoted.map_or_else(|| token.to_ascii_lowercase(), |it| it.replace("\"\"", "\""));
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}

/// Returns all tokens except whitespace and comments, in upper case.
pub(super) fn upper_tokens(statement: &str) -> Vec<String> {
    let tokens = Tokens(statement).filter(|token| token.kind != Kind::Space);
    Vec::from_iter(tokens.map(|token| token.text.to_ascii_uppercase()))
}

/// Splits a query string at semicolons, except those inside parentheses or `BEGIN ATOMIC` function
/// bodies.
pub(super) fn split(message: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    let (mut start, mut end) = (0, 0);
    let (mut parentheses, mut is_in_body) = (0_u32, false);
    let mut before = "";
    for token in Tokens(message) {
        end += token.text.len();
        match token.text {
            "(" => parentheses += 1,
            ")" => parentheses = parentheses.saturating_sub(1),
            ";" if parentheses == 0 && !is_in_body => {
                statements.push(message.get(start..end - 1).unwrap_or_default());
                start = end;
            }
            word if token.kind == Kind::Word => {
                let is = |name: &str| word.eq_ignore_ascii_case(name);
                // `ATOMIC` and `END` can also be column names, so check the preceding token.
                if is("atomic") && before.eq_ignore_ascii_case("begin") {
                    is_in_body = true;
                } else if is("end") && (before == ";" || before.eq_ignore_ascii_case("atomic")) {
                    is_in_body = false;
                }
            }
            _ => {}
        }
        if token.kind != Kind::Space {
            before = token.text;
        }
    }
    statements.push(message.get(start..).unwrap_or_default());
    statements
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Whitespace or a comment.
    Space,
    /// A keyword or an unquoted identifier.
    Word,
    /// A string literal or a quoted identifier.
    Quoted,
    /// Any other single character.
    Other,
}

pub(crate) struct Token<'a> {
    pub(crate) kind: Kind,
    pub(crate) text: &'a str,
}

/// A minimal SQL tokenizer that follows PostgreSQL's lexer closely enough to locate words. The
/// tokens cover the entire input.
pub(crate) struct Tokens<'a>(pub(crate) &'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let rest = self.0;
        let first = rest.chars().next()?;
        let (kind, length) = match first {
            _ if first.is_ascii_whitespace() || first == '\u{b}' => (Kind::Space, first.len_utf8()),
            '-' if rest.starts_with("--") => {
                (Kind::Space, rest.find(['\n', '\r']).unwrap_or(rest.len()))
            }
            '/' if rest.starts_with("/*") => (Kind::Space, comment(rest)),
            '\'' => (Kind::Quoted, quoted(rest, b'\'', false)),
            '"' => (Kind::Quoted, quoted(rest, b'"', false)),
            '$' => dollar(rest),
            'e' | 'E' if rest.get(1..2) == Some("'") => (
                Kind::Quoted,
                1 + quoted(rest.get(1..).unwrap_or_default(), b'\'', true),
            ),
            _ if is_name(first) => {
                let end = rest.find(|c: char| !is_name(c) && !c.is_ascii_digit() && c != '$');
                (Kind::Word, end.unwrap_or(rest.len()))
            }
            _ => (Kind::Other, first.len_utf8()),
        };
        let (text, rest) = rest.split_at_checked(length).unwrap_or((rest, ""));
        self.0 = rest;
        Some(Token { kind, text })
    }
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || !c.is_ascii()
}

/// Returns the length of the block comment at the start of `rest`. Block comments can be nested.
fn comment(rest: &str) -> usize {
    let (mut depth, mut at) = (0_u32, 0);
    while let Some(two) = rest.as_bytes().get(at..at + 2) {
        match two {
            b"/*" => (depth, at) = (depth + 1, at + 2),
            b"*/" => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    rest.len()
}

/// Returns the length of the quoted token at the start of `rest`. A doubled quote ends one token and starts
/// the next. An `E'…'` string stays one token, because its second part would lack the prefix.
fn quoted(rest: &str, quote: u8, has_escapes: bool) -> usize {
    let mut bytes = rest.bytes().enumerate().skip(1).peekable();
    while let Some((at, byte)) = bytes.next() {
        if byte == quote
            && bytes
                .next_if(|(_, next)| has_escapes && *next == quote)
                .is_none()
        {
            return at + 1;
        }
        if has_escapes && byte == b'\\' {
            bytes.next();
        }
    }
    rest.len()
}

/// Lexes a token that starts with `$`: a dollar-quoted string, or otherwise the single `$`
/// character, as in a parameter.
fn dollar(rest: &str) -> (Kind, usize) {
    let inner = rest.get(1..).unwrap_or_default();
    let tag = inner
        .find('$')
        .map(|end| (end, inner.get(..end).unwrap_or_default()));
    let is_tag = |tag: &str| {
        !tag.starts_with(|c: char| c.is_ascii_digit())
            && tag.chars().all(|c| is_name(c) || c.is_ascii_digit())
    };
    let Some((end, _)) = tag.filter(|(_, tag)| is_tag(tag)) else {
        return (Kind::Other, 1);
    };
    let (tag, body) = rest.split_at_checked(end + 2).unwrap_or((rest, ""));
    let length = body.find(tag).map_or(rest.len(), |at| at + 2 * tag.len());
    (Kind::Quoted, length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{apply::change::Field, decode::relations::Operation};

    fn row<'a>(fields: &[(&'a str, Option<&'a str>)]) -> Change<'a> {
        let field = |(name, value): &(&'a str, Option<&'a str>)| Field {
            name,
            type_oid: 25,
            is_key: false,
            value: value.map_or(Value::Null, |value| Value::Binary(value.as_bytes())),
        };
        Change {
            operation: Operation::Insert,
            schema: "pgcapture",
            table: "ddl_logs",
            new: fields.iter().map(field).collect(),
            old: Vec::new(),
            unchanged: Vec::new(),
        }
    }

    #[test]
    fn tags_are_read_in_both_formats() {
        let tag = |value| {
            let mut change = row(&[("tags", None)]);
            change.new[0].value = value;
            tag_of(&change)
        };
        let head = [1_u32, 0, 25, 2, 1, 12].map(u32::to_be_bytes).concat();
        let binary = [&head[..], b"CREATE TABLE\0\0\0\x05GRANT"].concat();
        assert_eq!(tag(Value::Binary(&binary)), "CREATE TABLE, GRANT");
        assert_eq!(
            tag(Value::Text(br#"{"CREATE TABLE",GRANT}"#)),
            "CREATE TABLE, GRANT"
        );
        assert_eq!(tag(Value::Text(b"{NOTICE}")), "NOTICE");
    }

    fn message(query: &str) -> Option<String> {
        match DdlReader::default().read(&row(&[("query", Some(query))])) {
            Replay::Message(sql) => Some(sql),
            Replay::Nothing => None,
            other @ (Replay::Statement { .. } | Replay::Unknown | Replay::NotUtf8) => {
                panic!("{other:?}")
            }
        }
    }

    #[test]
    fn go_extension_ddl_is_replayed_once_and_rewritten_to_run_in_a_transaction() {
        let mut reader = DdlReader::default();
        let created = row(&[("query", Some("CREATE TABLE a (); CREATE TABLE b ()"))]);
        assert!(matches!(reader.read(&created), Replay::Message(_)));
        assert_eq!(reader.read(&created), Replay::Nothing);
        reader.reset();
        assert!(matches!(reader.read(&created), Replay::Message(_)));
        for (query, run) in [
            ("refresh materialized view concurrently m;", None),
            (
                "BEGIN; CREATE TABLE a (); ROLLBACK; BEGIN; CREATE TABLE b (); COMMIT",
                Some(" CREATE TABLE b ()"),
            ),
            (
                "CREATE INDEX /* ; */ CONCURRENTLY i ON a (x)",
                Some("CREATE INDEX /* ; */  i ON a (x)"),
            ),
            (
                "ALTER TABLE a DETACH PARTITION b CONCURRENTLY",
                Some("ALTER TABLE a DETACH PARTITION b "),
            ),
            (
                "ALTER TABLE a DETACH PARTITION b FINALIZE",
                Some("ALTER TABLE a DETACH PARTITION b "),
            ),
        ] {
            assert_eq!(message(query).as_deref(), run, "{query}");
        }
    }

    #[test]
    fn a_query_is_split_into_statements_as_postgres_splits_it() {
        for whole in [
            "CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS $a$ BEGIN; $$;$$ END $a$",
            "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE 1 WHEN 1 THEN 2 END; SELECT t.end FROM t; END",
            "CREATE RULE r AS ON INSERT TO t DO (NOTIFY a; NOTIFY b)",
            "COMMENT ON TABLE t IS E'it\\'s; /*'",
            "COMMENT ON TABLE \"a;b\" IS 'it''s;'",
            "CREATE /* a /* nested; */ one; */ TABLE t ()",
            "CREATE TABLE t$1 (); -- no; more",
        ] {
            let parts = split(whole);
            let parts = parts.iter().filter(|part| !words(part, 1).is_empty());
            assert_eq!(parts.count(), 1, "{whole}");
        }
        assert_eq!(split("SELECT $1; b;c").len(), 3);
    }

    #[test]
    fn session_user_is_replaced_only_where_it_names_a_role() {
        assert_eq!(
            with_login("GRANT ALL ON t TO session_user", "app"),
            "GRANT ALL ON t TO \"app\""
        );
        let default = "ALTER TABLE t ALTER who SET DEFAULT session_user";
        assert_eq!(with_login(default, "app"), default);
    }

    #[test]
    fn a_recorded_statement_carries_its_search_path_and_role() {
        let path = ("search_path", Some("shop, public"));
        let known = row(&[
            ("query", Some("DROP INDEX CONCURRENTLY i")),
            path,
            ("role", Some("owner")),
            ("statement", Some("1")),
        ]);
        let expected = Replay::Statement {
            sql: "DROP INDEX  i".to_owned(),
            context: Context {
                search_path: "shop, public".to_owned(),
                role: Some("owner".to_owned()),
                settings: None,
            },
        };
        assert_eq!(DdlReader::default().read(&known), expected);
        let lost = row(&[("query", Some("-- f()")), path, ("statement", None)]);
        assert_eq!(DdlReader::default().read(&lost), Replay::Unknown);
    }

    #[test]
    fn a_row_with_an_invalid_byte_is_not_replayed() {
        let columns = REPLAYED_COLUMNS.map(|name| (name, Some("text")));
        for index in 0..columns.len() {
            let mut invalid = row(&columns);
            invalid.new[index].value = Value::Binary(b"caf\xe9");
            assert_eq!(DdlReader::default().read(&invalid), Replay::NotUtf8);
        }
    }
}
