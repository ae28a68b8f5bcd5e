//! Tests of rules that `sink set` removes while the sink has a backlog.

use super::*;
use crate::{
    cluster::{OPTION_VALUE_BYTES_MAX, Options},
    sink::former_rules::{FormerRules, SourceNames},
};

const REMOVED_AT: i64 = 2_000_000_000_000_000;

/// Removes all rules from `stored`, while the source has only this table.
fn remove_rules(stored: &mut Options, table: &str, columns: &[(&str, u32)]) {
    assert!(remove_at(stored, schema(table, 1, columns), REMOVED_AT).is_empty());
}

/// Returns the forgotten rules.
fn remove_at(stored: &mut Options, table: TableSchema, micros: i64) -> Vec<String> {
    let source = SourceNames {
        captured: vec![TableName::public(&table.table)],
        schemas: vec![table],
        read_at: PgTime::from_unix_micros(micros),
    };
    let removal = FormerRules::retain(stored, &options(&[]), &source);
    stored.retain(|name, _| name.starts_with("internal."));
    stored.extend(
        removal
            .changes
            .into_iter()
            .map(|(name, it)| (name, it.unwrap())),
    );
    removal.forgotten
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
fn a_filter_on_a_dropped_column_is_retained() {
    for (filter, expected) in [
        ("users: id > 1 OR name = 'bob'", ""),
        ("users: id > 1", "Insert 1,ann,x"),
    ] {
        let mut stored = options(&[("filter", filter)]);
        remove_rules(&mut stored, "users", &[("id", INT8)]);
        assert_eq!(written(&mut session(&stored), REMOVED_AT), expected);
    }
}

#[test]
fn a_former_column_list_does_not_widen_the_current_one() {
    let mut stored = options(&[("columns", "public.users.name")]);
    remove_rules(&mut stored, "people", &[("id", INT8)]);
    let mut session = session(&stored);
    session.collector.options.settings.rules =
        Rules::parse(&options(&[("columns", "*.*.bio")])).unwrap();
    assert_eq!(written(&mut session, REMOVED_AT), "Insert 1,x");
}

#[test]
fn a_hash_without_its_key_halts_the_sink() {
    let mut stored = options(&[("mask", "*.users.id=hash")]);
    remove_rules(&mut stored, "people", &[("id", INT8)]);
    let mut session = session(&stored);
    assert_eq!(written(&mut session, REMOVED_AT), "");
    assert!(session.failure().message.contains("set mask_key"));
}

#[test]
fn later_removals_keep_earlier_rules_and_their_times_up_to_the_limit() {
    let mut stored = options(&[("mask", "*.users.name='-'")]);
    remove_rules(&mut stored, "people", &[("id", INT8)]);
    stored.insert("mask".to_owned(), "a.b.c=null".to_owned());
    assert!(remove_at(&mut stored, users(), REMOVED_AT + 9).is_empty());
    let mut session = session(&stored);
    assert_eq!(written(&mut session, REMOVED_AT), "Insert 1,-,x");
    assert_eq!(written(&mut session, REMOVED_AT + 1), "Insert 1,ann,x");

    let long = format!("a.b.c='{}'", "x".repeat(OPTION_VALUE_BYTES_MAX - 60));
    stored.insert("mask".to_owned(), long);
    assert_eq!(
        remove_at(&mut stored, users(), REMOVED_AT + 10),
        ["*.users.name='-'"]
    );
}

#[test]
fn a_pending_rename_of_a_schema_needs_a_successor_of_the_removed_rule() {
    for (successor, halts) in [("shop.t.name=null", false), ("shop.t.bio=null", true)] {
        let mut stored = options(&[("mask", "app.t.name=null")]);
        remove_rules(&mut stored, "people", &[("id", INT8)]);
        let mut session = session(&stored);
        session.collector.options.settings.rules =
            Rules::parse(&options(&[("mask", successor)])).unwrap();
        session.push(CaptureMessage {
            commit_time: PgTime::from_unix_micros(REMOVED_AT).0.cast_unsigned(),
            ..statements::recorded("ALTER SCHEMA app RENAME TO shop", Vec::new())
        });
        let error = session.collector.take(Duration::MAX).err();
        let is_unreplaced = error.map(|it| it.message.contains("no rule replaces"));
        assert_eq!(is_unreplaced, halts.then_some(true), "{successor}");
    }
}
