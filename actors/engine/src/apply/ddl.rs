//! What a row of `pgcapture.ddl_logs` says to run.
//!
//! Rows of our own event triggers have one exact statement, and the `search_path` and the role that were in force.
//! The extension of the Go program writes the client's whole message instead, once for every DDL statement in it, and
//! nothing else: the message is run once, without what must not be run twice or not in a transaction.

use super::change::{Change, Field, Value};
use crate::coverage::quote_ident;

/// What to run for such a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replay {
    /// Nothing: it was run already, or is none of the replica's business.
    Nothing,
    /// One statement.
    Statement {
        /// Its text.
        sql: String,
        /// What was in force when it ran.
        context: Context,
    },
    /// All that a client sent at once, which may also change rows.
    Message(String),
    /// Nobody knows its text.
    Unknown,
}

/// What was in force when a statement ran.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// `search_path`.
    pub search_path: String,
    /// The role.
    pub role: Option<String>,
    /// Settings that change what a statement means, as a JSON object.
    pub settings: Option<String>,
}

impl Context {
    /// Returns the context for a database that does not have the source's owners: names are found as before.
    #[must_use]
    pub fn without_role(mut self) -> Self {
        if let Some(role) = self.role.take() {
            self.search_path = self.search_path.replace("\"$user\"", &quote_ident(&role));
        }
        self
    }
}

/// Reads the rows of one source transaction.
#[derive(Clone, Debug, Default)]
pub struct DdlReader {
    before: Option<String>,
}

impl DdlReader {
    /// Begins another transaction.
    pub fn reset(&mut self) {
        self.before = None;
    }

    /// Says what a new row means.
    pub fn read(&mut self, change: &Change<'_>) -> Replay {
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
                    sql: in_transaction(query),
                    context: Context {
                        search_path: search_path.to_owned(),
                        role: change.text("role").map(str::to_owned),
                        settings: change.text("settings").map(str::to_owned),
                    },
                },
            };
        }
        if self.before.as_deref() == Some(query) {
            return Replay::Nothing;
        }
        self.before = Some(query.to_owned());
        let statements = statements_to_run(query);
        match statements.is_empty() {
            true => Replay::Nothing,
            false => Replay::Message(statements.join(";\n")),
        }
    }
}

/// Returns the role that was logged in when the Go program's extension wrote a row.
#[must_use]
pub fn login_of(change: &Change<'_>) -> Option<String> {
    // The binary form of `jsonb` is its text after a version byte.
    let activity = change.text("activity")?.trim_start_matches('\u{1}');
    let activity: serde_json::Value = serde_json::from_str(activity).ok()?;
    Some(activity.get("usename")?.as_str()?.to_owned())
}

/// Returns the kind of statement that a row is about, such as `CREATE TABLE`: all that may be shown of it.
#[must_use]
pub fn tag_of(change: &Change<'_>) -> String {
    let tags = change.new.iter().find(|field| field.name == "tags");
    let Some(Field {
        value: Value::Binary(array),
        ..
    }) = tags
    else {
        return "statement".to_owned();
    };
    // After the head of an array of one dimension come its elements, each with its length.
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

/// Rewrites a statement for a replica without the source's owners: the role that runs it keeps what it would give away.
#[must_use]
pub fn without_owners(statement: &str) -> String {
    let words = words(statement, usize::MAX);
    let is_schema =
        matches!(words.as_slice(), [verb, kind, ..] if verb == "CREATE" && kind == "SCHEMA");
    // In `RENAME owner TO x` it is the name of a column.
    let may_give =
        words.first().is_some_and(|it| it == "ALTER") && !words.iter().any(|it| it == "RENAME");
    replace_tokens(statement, |[earlier, before], token| {
        let is = |word: &str, name: &str| word.eq_ignore_ascii_case(name);
        let is_owner = may_give && is(earlier, "owner") && is(before, "to");
        if is_schema && is(token, "authorization") && (is(before, "schema") || is(before, "exists"))
        {
            // The role's name follows, which is the schema's.
            return Some(String::new());
        }
        let is_named = !is(earlier, "schema") && !is(earlier, "exists");
        let is_authorized = is_schema && is(before, "authorization") && is_named;
        (is_owner || is_authorized).then(|| "CURRENT_USER".to_owned())
    })
}

/// Puts the role that was logged in on the source where a statement gives something to `SESSION_USER`.
#[must_use]
pub fn with_login(statement: &str, login: &str) -> String {
    replace_tokens(statement, |[_, before], token| {
        let names_role = ["to", "authorization"]
            .iter()
            .any(|it| before.eq_ignore_ascii_case(it));
        (names_role && token.eq_ignore_ascii_case("session_user")).then(|| quote_ident(login))
    })
}

/// Makes a `CREATE MATERIALIZED VIEW` that runs its query end with `WITH NO DATA`.
#[must_use]
pub fn without_data(statement: &str) -> String {
    let tokens = Vec::from_iter(Tokens(statement).filter(|token| token.kind != Kind::Space));
    let says_with_data = matches!(tokens.as_slice(), [.., with, data]
        if with.text.eq_ignore_ascii_case("with") && data.text.eq_ignore_ascii_case("data"));
    match statement
        .trim_end()
        .split_at_checked(statement.trim_end().len().saturating_sub("data".len()))
    {
        Some((before, _)) if says_with_data => format!("{before}NO DATA"),
        _ => format!("{statement}\nWITH NO DATA"),
    }
}

/// Replaces words and quoted names. `replacement` also gets the two tokens before, without spaces and comments.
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

/// Takes a message apart and leaves out the ends of transactions, and refreshes of materialized views, which would hold
/// up everything behind them.
fn statements_to_run(message: &str) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    // What a ROLLBACK takes back.
    let mut since_begin = 0;
    for statement in split(message) {
        let words = words(statement, 3);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            [] | ["REFRESH", "MATERIALIZED", ..] | ["SAVEPOINT" | "RELEASE", ..] => {}
            ["BEGIN" | "START" | "COMMIT" | "END", ..] | ["PREPARE", "TRANSACTION", ..] => {
                since_begin = kept.len();
            }
            ["ROLLBACK" | "ABORT", ..] => kept.truncate(since_begin),
            _ => kept.push(in_transaction(statement)),
        }
    }
    kept
}

/// Has a statement do its work inside a transaction, where the replica's position is kept with it. Only readers of the
/// replica wait for what `CONCURRENTLY` would spare them.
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
        let is_asked = is_word && token.text.eq_ignore_ascii_case("concurrently");
        let after_index = before.eq_ignore_ascii_case("index");
        // The interrupted detach that this one completes was not recorded.
        let is_finalize = is_word
            && token.text.eq_ignore_ascii_case("finalize")
            && !before.eq_ignore_ascii_case("partition")
            && statement
                .trim_end()
                .to_ascii_lowercase()
                .ends_with("finalize");
        if is_asked && after_index || (is_asked || is_finalize) && first == ["ALTER"] && is_detach()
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

/// Returns the first words, in upper case.
fn words(statement: &str, count: usize) -> Vec<String> {
    let words = Tokens(statement).filter(|token| token.kind == Kind::Word);
    words
        .take(count)
        .map(|word| word.text.to_ascii_uppercase())
        .collect()
}

/// Parts a message at its semicolons. Those inside of parentheses and of functions in standard SQL part nothing.
fn split(message: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    let (mut start, mut end) = (0, 0);
    let (mut parentheses, mut blocks) = (0_u32, 0_u32);
    let mut before = "";
    for token in Tokens(message) {
        end += token.text.len();
        match token.text {
            "(" => parentheses += 1,
            ")" => parentheses = parentheses.saturating_sub(1),
            ";" if parentheses == 0 && blocks == 0 => {
                statements.push(message.get(start..end - 1).unwrap_or_default());
                start = end;
            }
            word if token.kind == Kind::Word => {
                let is = |name: &str| word.eq_ignore_ascii_case(name);
                if is("atomic") && before.eq_ignore_ascii_case("begin") || blocks > 0 && is("case")
                {
                    blocks += 1;
                } else if is("end") {
                    blocks = blocks.saturating_sub(1);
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
enum Kind {
    /// Also comments.
    Space,
    /// A keyword or a name without quotes.
    Word,
    /// A string or a name in quotes.
    Quoted,
    /// A character of its own.
    Other,
}

struct Token<'a> {
    kind: Kind,
    text: &'a str,
}

/// Takes SQL apart as PostgreSQL's lexer does, as far as it matters where a word stands. All of the text is in the tokens.
struct Tokens<'a>(&'a str);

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

/// Comments lie inside each other.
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

/// A doubled quote goes on, which looks like two strings in a row and needs no care.
fn quoted(rest: &str, quote: u8, has_escapes: bool) -> usize {
    let mut bytes = rest.bytes().enumerate().skip(1);
    while let Some((at, byte)) = bytes.next() {
        if byte == quote {
            return at + 1;
        }
        if has_escapes && byte == b'\\' {
            bytes.next();
        }
    }
    rest.len()
}

/// A string between two equal tags; a parameter or a lone sign otherwise.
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
    use crate::relations::Operation;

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

    fn message(query: &str) -> Option<String> {
        match DdlReader::default().read(&row(&[("query", Some(query))])) {
            Replay::Message(sql) => Some(sql),
            Replay::Nothing => None,
            other @ (Replay::Statement { .. } | Replay::Unknown) => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_message_of_the_go_extension_is_run_once_and_without_what_holds_up() {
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
    fn a_message_is_parted_where_postgres_parts_it() {
        for whole in [
            "CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS $a$ BEGIN; $$;$$ END $a$",
            "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE 1 WHEN 1 THEN 2 END; SELECT 1; END",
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
    fn owners_are_left_out_and_the_login_is_named() {
        for (statement, rewritten) in [
            (
                "ALTER TABLE t ADD c int, owner /* x */ to \"A b\"",
                "ALTER TABLE t ADD c int, owner /* x */ to CURRENT_USER",
            ),
            (
                "CREATE SCHEMA s AUTHORIZATION a",
                "CREATE SCHEMA s AUTHORIZATION CURRENT_USER",
            ),
            ("CREATE SCHEMA AUTHORIZATION a", "CREATE SCHEMA  a"),
        ] {
            assert_eq!(without_owners(statement), rewritten);
        }
        for kept in [
            "ALTER TABLE t RENAME owner TO keeper",
            "GRANT SELECT ON owner TO reader",
            "COMMENT ON TABLE t IS 'OWNER TO a'",
        ] {
            assert_eq!(without_owners(kept), kept);
        }
        assert_eq!(
            with_login("GRANT ALL ON t TO session_user", "app"),
            "GRANT ALL ON t TO \"app\""
        );
        let default = "ALTER TABLE t ALTER who SET DEFAULT session_user";
        assert_eq!(with_login(default, "app"), default);
    }

    #[test]
    fn a_statement_of_ours_has_its_surroundings() {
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
}
