//! Splits a `pg_restore` script into the parts that the replica's role runs and the *guarded* entries.
//!
//! An entry is guarded if PostgreSQL may evaluate code of an object's owner while it runs the entry. The script is
//! tokenized, because an owner can put text that looks like a heading into a name, a literal or a function body.

use std::collections::BTreeMap;

use super::archive::ObjectId;
use crate::apply::ddl::{Kind, Tokens, split};

/// Identifies an entry of an archive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryKey {
    Object(ObjectId),
    /// The entry that attaches a table or an index, which has no OID. Both parts of the name are quoted.
    Attach(String),
}

/// How to run a guarded entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuardedEntry {
    /// The role that runs the entry.
    pub owner: String,
    /// Whether that role substitutes for the owner on the source.
    pub is_stand_in: bool,
    /// The privileges that the entry's statements require, as JSON.
    pub needs: String,
}

pub type GuardedEntries = BTreeMap<EntryKey, GuardedEntry>;

/// A part of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A statement that the replica's role runs.
    Direct(&'a str),
    /// The statements of a guarded entry. Each is one DDL command.
    Guarded(&'a GuardedEntry, Vec<&'a str>),
}

/// Maximum number of tokens in a label, including whitespace.
const LABEL_TOKENS_MAX: usize = 30;

impl Step<'_> {
    /// Returns the start of the statement, which names its object. It ends before any literal, which
    /// could be a secret.
    #[must_use]
    pub fn label(&self) -> String {
        let statement = match self {
            Self::Direct(statement) => statement,
            Self::Guarded(_, statements) => statements.first().copied().unwrap_or_default(),
        };
        let start = Tokens(statement)
            .take(LABEL_TOKENS_MAX)
            .take_while(|token| {
                let is_literal = token.kind == Kind::Quoted && !token.text.starts_with('"');
                !is_literal && !matches!(token.text, "(" | "AS")
            });
        let start: String = start.map(|token| token.text).collect();
        Vec::from_iter(start.split_whitespace()).join(" ")
    }
}

/// Splits the output of `pg_restore --verbose` for an archive with quoted identifiers. Drops the headings, so that
/// equal schemas give equal steps.
#[must_use]
pub fn steps<'a>(script: &'a str, guarded: &'a GuardedEntries) -> Vec<Step<'a>> {
    let mut steps = Vec::new();
    let mut entry = None;
    for text in split(script) {
        let (heading, statement) = without_heading(text);
        if statement.is_empty() {
            continue;
        }
        if let Some(object) = heading {
            entry = key(object, statement).and_then(|key| guarded.get(&key));
        }
        match (
            entry.filter(|_| !needs_replica_role(statement)),
            steps.last_mut(),
        ) {
            (None, _) => steps.push(Step::Direct(statement)),
            (Some(_), Some(Step::Guarded(_, statements))) if heading.is_none() => {
                statements.push(statement);
            }
            (Some(entry), _) => steps.push(Step::Guarded(entry, vec![statement])),
        }
    }
    steps
}

/// Splits off the leading comments, and returns the object of the last heading among them.
fn without_heading(text: &str) -> (Option<ObjectId>, &str) {
    let (mut heading, mut length) = (None, 0);
    for token in Tokens(text).take_while(|token| token.kind == Kind::Space) {
        heading = object_of(token.text).or(heading);
        length += token.text.len();
    }
    (heading, text.get(length..).unwrap_or_default())
}

/// Parses a comment such as `-- TOC entry 216 (class 1259 OID 16397)`.
fn object_of(comment: &str) -> Option<ObjectId> {
    let (_, ids) = comment
        .strip_prefix("-- TOC entry ")?
        .split_once(" (class ")?;
    let (catalog, oid) = ids.strip_suffix(')')?.split_once(" OID ")?;
    Some((catalog.parse().ok()?, oid.parse().ok()?))
}

fn key(object: ObjectId, statement: &str) -> Option<EntryKey> {
    if object != (0, 0) {
        return Some(EntryKey::Object(object));
    }
    let mut tokens = Tokens(statement);
    tokens.find(|token| token.text == "PARTITION")?;
    let name = tokens.skip(1).take_while(|token| token.kind != Kind::Space);
    Some(EntryKey::Attach(name.map(|token| token.text).collect()))
}

/// Returns whether a statement changes a setting for later entries or assigns an owner. Neither evaluates code.
fn needs_replica_role(statement: &str) -> bool {
    let words = Tokens(statement).filter(|token| token.kind == Kind::Word);
    let words = Vec::from_iter(words.map(|token| token.text));
    // The owner of a statistics object is not always quoted.
    matches!(
        words.as_slice(),
        ["SET", ..] | ["ALTER", .., "OWNER", "TO"] | ["ALTER", .., "OWNER", "TO", _]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarded(key: EntryKey) -> (GuardedEntries, GuardedEntry) {
        let entry = GuardedEntry {
            owner: "app".to_owned(),
            is_stand_in: false,
            needs: "[]".to_owned(),
        };
        ([(key, entry.clone())].into(), entry)
    }

    #[test]
    fn a_label_ends_before_the_definition() {
        for (label, rest) in [
            ("CREATE VIEW \"a(\".\"AS\"", " AS\n SELECT 1"),
            ("CREATE SERVER \"s\" OPTIONS", " (password 'secret')"),
            ("COMMENT ON TABLE \"t\" IS", " 'secret'"),
        ] {
            assert_eq!(Step::Direct(&format!("{label}{rest}")).label(), label);
        }
    }

    #[test]
    fn a_guarded_entry_excludes_its_owner_and_the_settings_of_the_next_entry() {
        let script = "--\n-- TOC entry 1 (class 2615 OID 2200)\n--\n\n\
            --\n-- TOC entry 2 (class 1259 OID 7)\n-- Name: t; Type: TABLE\n--\n\nCREATE TABLE \"t\" ();\n\
            ALTER TABLE \"t\" REPLICA IDENTITY FULL;\nALTER TABLE \"t\" OWNER TO \"app\";\nSET default_tablespace = '';\n\
            --\n-- TOC entry 3 (class 1259 OID 8)\n--\nCREATE TABLE \"u\" ();\n-- Completed on 2030-01-01\n";
        let (entries, entry) = guarded(EntryKey::Object((1259, 7)));
        let table = vec![
            "CREATE TABLE \"t\" ()",
            "ALTER TABLE \"t\" REPLICA IDENTITY FULL",
        ];
        let expected = [
            Step::Guarded(&entry, table),
            Step::Direct("ALTER TABLE \"t\" OWNER TO \"app\""),
            Step::Direct("SET default_tablespace = ''"),
            Step::Direct("CREATE TABLE \"u\" ()"),
        ];
        assert_eq!(steps(script, &entries), expected);
    }

    #[test]
    fn a_heading_inside_quotes_does_not_end_an_entry() {
        let (entries, entry) = guarded(EntryKey::Object((1255, 7)));
        for quote in ["'", "\"", "$_$"] {
            let statement =
                format!("CREATE {quote};\n-- TOC entry 3 (class 1259 OID 8)\nSELECT 1;{quote}");
            let script = format!("-- TOC entry 2 (class 1255 OID 7)\n{statement};\n");
            let expected = [Step::Guarded(&entry, vec![statement.as_str()])];
            assert_eq!(steps(&script, &entries), expected);
        }
    }

    #[test]
    fn an_attach_entry_is_found_by_the_name_of_the_partition() {
        let (entries, entry) = guarded(EntryKey::Attach(r#""s"."a ""b""#.to_owned()));
        let attach = r#"ALTER TABLE ONLY "s"."PARTITION" ATTACH PARTITION "s"."a ""b" DEFAULT"#;
        let other = r#"ALTER INDEX "s"."i" ATTACH PARTITION "s"."a ""#;
        let heading = "-- TOC entry 2 (class 0 OID 0)";
        let script = format!("{heading}\n{attach};\n{heading}\n{other};\n");
        let expected = [Step::Guarded(&entry, vec![attach]), Step::Direct(other)];
        assert_eq!(steps(&script, &entries), expected);
    }
}
