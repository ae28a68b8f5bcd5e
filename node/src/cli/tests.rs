//! Checks that every command mentioned in an error message or the documentation parses.

mod texts;

use std::collections::BTreeSet;

use clap::error::ErrorKind;
use pgcapture_engine::{codes, metrics};

use super::*;

/// Extracts the command lines from a text: spans in backticks and, in plain text, the words from
/// the binary's name to the end of the clause. Prose about pgcapture itself is skipped.
fn commands(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (number, part) in text.split('`').enumerate() {
        for (at, name) in part.match_indices("pgcapture ") {
            let rest = &part[at + name.len()..];
            let is_quoted = number % 2 == 1;
            let end = rest.find([';', ',', ')', '\n']).unwrap_or(rest.len());
            let stops = [". ", "  "].into_iter().filter_map(|stop| rest.find(stop));
            let end = stops.fold(end, usize::min);
            let line = if is_quoted { rest } else { &rest[..end] };
            let noun = line.split_whitespace().next().unwrap_or_default();
            let is_known = Cli::command().find_subcommand(noun).is_some();
            if (is_quoted && !is_name(line)) || (!is_quoted && is_known) {
                found.push(line.trim_end_matches('.').to_owned());
            }
        }
    }
    found
}

/// Returns whether a line only names a command, with no arguments.
fn is_name(line: &str) -> bool {
    let mut command = Cli::command();
    line.split_whitespace().all(|word| {
        let next = command.find_subcommand(word).cloned();
        next.map(|next| command = next).is_some()
    })
}

/// Returns the parse error of a command line, if any. Placeholders are parsed literally, except for
/// those that need a typed value.
fn parse_error(line: &str) -> Option<String> {
    // A shell passes text in double quotes as one argument.
    let parts = line.split('"').enumerate();
    let joined: String = parts
        .map(|(number, part)| match number % 2 {
            0 => part.to_owned(),
            _ => part.replace(' ', "_"),
        })
        .collect();
    let words = joined.split_whitespace().map(|word| match word {
        "ID" | "PID" => "1",
        "SIZE" => "1GiB",
        "file:/path" => "file:/p",
        _ => word,
    });
    let error = Cli::try_parse_from(std::iter::once("pgcapture").chain(words)).err()?;
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    let first = error.to_string();
    let first = first.lines().next().unwrap_or_default();
    (!is_help).then(|| format!("pgcapture {line}: {first}"))
}

#[test]
fn commands_in_the_next_step_of_every_error_code_parse() {
    let lines = codes::all().flat_map(|known| {
        let lines = commands(known.next).into_iter();
        lines.map(|line| (known.code, line))
    });
    let mistakes =
        lines.filter_map(|(code, line)| Some(format!("{code}: {}", parse_error(&line)?)));
    let mistakes: Vec<_> = mistakes.collect();
    assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
}

#[test]
fn commands_in_the_docs_parse() {
    let pages = [
        include_str!("../../../README.md"),
        include_str!("../../../docs/cluster.md"),
        include_str!("../../../docs/consumers.md"),
        include_str!("../../../docs/python.md"),
        include_str!("../../../docs/doctor.md"),
        include_str!("../../../docs/dumps.md"),
        include_str!("../../../docs/install.md"),
        include_str!("../../../docs/lag.md"),
        include_str!("../../../docs/monitoring.md"),
        include_str!("../../../docs/postgres-failover.md"),
        include_str!("../../../docs/recovery.md"),
        include_str!("../../../docs/retention.md"),
        include_str!("../../../docs/security.md"),
        include_str!("../../../docs/sink-clickhouse.md"),
        include_str!("../../../docs/sink-files.md"),
        include_str!("../../../docs/sink-kafka.md"),
        include_str!("../../../docs/sink-webhooks.md"),
        include_str!("../../../docs/sinks.md"),
        include_str!("../../../docs/sources.md"),
        include_str!("../../../docs/upgrades.md"),
        include_str!("../../../docs/verify.md"),
    ];
    for page in pages {
        let page = page.replace("\\\n", " ");
        let blocks = page.split("```").skip(1).step_by(2).flat_map(str::lines);
        let lines = blocks.filter_map(|line| {
            let line = line.trim_start_matches("$ target/release/");
            line.strip_prefix("pgcapture ")
        });
        let lines = lines.map(|line| line.split(" #").next().unwrap_or_default().to_owned());
        let between = page.split("```").step_by(2).flat_map(commands);
        let lines: Vec<_> = lines.chain(between).collect();
        assert!(!lines.is_empty(), "{page}");
        let mistakes: Vec<_> = lines.iter().filter_map(|line| parse_error(line)).collect();
        assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
    }
}

/// Replaces format placeholders with a sample value. A placeholder directly after a word is a
/// colour code and is dropped.
fn filled(text: &str) -> String {
    let mut out = String::new();
    for (number, part) in text.split(['{', '}']).enumerate() {
        let is_word = out.ends_with(char::is_alphanumeric);
        match number % 2 {
            0 => out.push_str(part),
            _ if is_word => {}
            _ => out.push('1'),
        }
    }
    out
}

#[test]
fn commands_in_runtime_messages_parse() {
    let literals = texts::literals();
    assert!(literals.len() > 1_000, "{}", literals.len());
    let mistakes = literals.iter().flat_map(|literal| {
        let lines = commands(&filled(&literal.text)).into_iter();
        let mistakes = lines.filter_map(|line| parse_error(&line));
        mistakes.map(|mistake| format!("{}: {mistake}", literal.file))
    });
    let mistakes: Vec<_> = mistakes.collect();
    assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
}

#[test]
fn every_recorded_metric_is_documented() {
    let calls = ["counter!(", "counter(", "gauge!(", "gauge(", "histogram!("];
    let literals = texts::literals().into_iter();
    let counted = literals.filter(|literal| {
        let before = literal.before.trim_end();
        calls.iter().any(|call| before.ends_with(call))
    });
    let counted: BTreeSet<_> = counted.map(|literal| literal.text).collect();
    let known = metrics::GROUPS.iter().flat_map(|part| part.metrics);
    let known: BTreeSet<_> = known.map(|known| known.name.to_owned()).collect();
    assert_eq!(counted, known);
}

/// Prefixes of the SQL statements that messages ask the user to run.
const STATEMENTS: [&str; 7] = [
    "ALTER ",
    "COMMENT ON ",
    "CREATE PUBLICATION ",
    "DROP ",
    "GRANT ",
    "ROLLBACK PREPARED ",
    "SELECT pg_",
];

/// Returns the first statement that lacks its semicolon, for which psql would wait.
fn open_statement(text: &str) -> Option<String> {
    let starts = STATEMENTS
        .iter()
        .flat_map(|start| text.match_indices(start));
    let open = |(at, _): (usize, &str)| {
        let rest = &text[at..];
        let statement = rest.split(';').next().unwrap_or_default();
        let is_whole = statement.len() < rest.len()
            && ![". ", ", or ", ", then", " and "]
                .iter()
                .any(|end| statement.contains(end));
        (!is_whole).then(|| statement.to_owned())
    };
    starts.into_iter().find_map(open)
}

#[test]
fn suggested_sql_statements_can_be_pasted() {
    let known = codes::all().map(|known| (known.code.to_owned(), known.next.to_owned()));
    let literals = texts::literals().into_iter();
    let reported = literals.filter(|literal| {
        let before = literal.before.rsplit([';', '{']).next().unwrap_or_default();
        before.contains("next") || literal.text.contains("next: ")
    });
    let reported = reported.map(|literal| (literal.file, literal.text));
    let open = known.chain(reported);
    let open =
        open.filter_map(|(location, text)| Some(format!("{location}: {}", open_statement(&text)?)));
    let open: Vec<_> = open.collect();
    assert!(open.is_empty(), "{}", open.join("\n"));
}
