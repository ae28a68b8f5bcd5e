//! Tests of rules that `sink set` removes while the sink has a backlog.

use super::*;
use crate::{
    cluster::{OPTION_VALUE_BYTES_MAX, Options},
    sink::former_rules::{FormerRules, SourceNames},
};

const REMOVED_AT: i64 = 2_000_000_000_000_000;

/// Removes all rules from `stored`, while the source has only this table.
fn remove_rules(stored: &mut Options, table: &str, columns: &[(&str, u32)]) {
    let source = SourceNames {
        captured: vec![TableName::public(table)],
        schemas: vec![schema(table, 1, columns)],
        read_at: PgTime::from_unix_micros(REMOVED_AT),
    };
    let changes = FormerRules::retain(stored, &options(&[]), &source);
    stored.retain(|name, _| name.starts_with("internal."));
    stored.extend(changes.into_iter().map(|(name, it)| (name, it.unwrap())));
}

fn session(stored: &Options) -> Session {
    let mut session = Session::new(&[]);
    session.collector.options.settings.former_rules = FormerRules::parse(stored).unwrap();
    session.collector.hash_key = None;
    session
}

fn written(session: &mut Session, micros: i64) -> String {
    let message = CaptureMessage {
        commit_time: PgTime::from_unix_micros(micros).0.cast_unsigned(),
        ..insert(1)
    };
    session.batches([message]).concat()
}

#[test]
fn the_rules_of_a_renamed_table_apply_only_to_earlier_changes() {
    for (rule, expected) in [
        (("mask", "public.users.name='a,b'"), "Insert 1,a,b,x"),
        (("mask", "*.us*.name='-'"), "Insert 1,-,x"),
        (("exclude_columns", "public.users.name"), "Insert 1,x"),
        (("columns", "public.users.bio"), "Insert 1,x"),
        (("filter", "users: id > 0; users: id IN (2, 3)"), ""),
        // A rule that would halt the sink is omitted, and the others stay.
        (
            (
                "exclude_columns",
                "*.users.id, public.users.no, *.users.bio",
            ),
            "Insert 1,ann",
        ),
    ] {
        let mut stored = options(&[rule]);
        remove_rules(&mut stored, "people", &[("id", INT8)]);
        let mut session = session(&stored);
        assert_eq!(written(&mut session, REMOVED_AT), expected, "{rule:?}");
        assert_eq!(written(&mut session, REMOVED_AT + 1), "Insert 1,ann,x");
    }
}

#[test]
fn only_the_rule_of_a_missing_column_is_retained() {
    let mut stored = options(&[("mask", "*.*.name='-', *.*.bio='-'")]);
    remove_rules(&mut stored, "users", &[("id", INT8), ("bio", TEXT)]);
    assert_eq!(written(&mut session(&stored), REMOVED_AT), "Insert 1,-,x");
}

#[test]
fn a_hash_without_its_key_becomes_null() {
    let mut stored = options(&[("mask", "*.users.name=hash")]);
    remove_rules(&mut stored, "people", &[("id", INT8)]);
    assert_eq!(
        written(&mut session(&stored), REMOVED_AT),
        Session::new(&[]).events("", "id=1 name=NULL bio=x")
    );
}

#[test]
fn later_removals_keep_earlier_rules_up_to_the_limit() {
    let mut stored = options(&[("mask", "*.users.name='-'")]);
    remove_rules(&mut stored, "people", &[("id", INT8)]);
    let longest = format!("a.b.c='{}'", "x".repeat(OPTION_VALUE_BYTES_MAX - 8));
    for (mask, expected) in [("a.b.c=null", "Insert 1,-,x"), (&longest, "Insert 1,ann,x")] {
        stored.insert("mask".to_owned(), mask.to_owned());
        remove_rules(&mut stored, "people", &[("id", INT8)]);
        assert!(stored.values().all(|it| it.len() <= OPTION_VALUE_BYTES_MAX));
        assert_eq!(written(&mut session(&stored), REMOVED_AT), expected);
    }
}
