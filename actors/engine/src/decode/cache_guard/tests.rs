//! Tests of where the cache guard restarts scripted pgoutput sessions.

use super::*;

const V14: u32 = 140_023;
const V15: u32 = 150_018;
const DDL_LOG: u32 = 1;
const ROOT: u32 = 2;

fn relation(oid: u32, schema: &str, name: &str) -> Vec<u8> {
    let rest = format!("{schema}\0{name}\0d\0\x01\0query\0\0\0\0\x19\0\0\0\0");
    [b"R", &oid.to_be_bytes()[..], rest.as_bytes()].concat()
}

fn insert(oid: u32, text: &str) -> Vec<u8> {
    let length = (text.len() as u32).to_be_bytes();
    [
        b"I",
        &oid.to_be_bytes()[..],
        b"N\0\x01b",
        &length,
        text.as_bytes(),
    ]
    .concat()
}

fn root_row() -> Vec<Vec<u8>> {
    vec![
        relation(ROOT, "app", "events"),
        relation(3, "app", "events_1"),
        insert(ROOT, ""),
    ]
}

fn ddl(text: &str) -> Vec<Vec<u8>> {
    vec![
        relation(DDL_LOG, "pgcapture", "ddl_logs"),
        insert(DDL_LOG, text),
    ]
}

/// Feeds the guard a transaction whose changes have LSN `first`. Returns the LSN of the resulting
/// restart or check, if any.
fn run(guard: &mut CacheGuard, first: u64, commit: u64, changes: &[Vec<u8>]) -> Option<u64> {
    let (at, end) = (commit.to_be_bytes(), (commit + 1).to_be_bytes());
    let begin = [b"B", &at[..], &[0; 12]].concat();
    let commit = [b"C\0", &at[..], &end, &[0; 8]].concat();
    let mut messages = [&begin].into_iter().chain(changes).chain([&commit]);
    messages.find_map(|message| match guard.observe(Lsn(first), message) {
        Action::Restart(at) | Action::CheckSuspects(at) => Some(at.0),
        Action::Decode | Action::CompleteOldRow(_) => None,
    })
}

#[test]
fn only_statements_that_leave_the_cache_stale_cause_a_restart() {
    for (statement, on_14, on_15) in [
        ("ALTER TABLE app.events RENAME TO x", true, true),
        ("alter table \"events\" rename /* now */ to x", true, true),
        ("ALTER TABLE events REPLICA IDENTITY FULL", true, true),
        ("ALTER TABLE other SET SCHEMA app", true, true),
        ("ALTER INDEX i ATTACH PARTITION j", true, true),
        ("-- not recorded, with tag ALTER TABLE", true, true),
        ("-- notice that mentions ALTER TABLE", false, false),
        ("ALTER TABLE other ATTACH PARTITION x DEFAULT", true, false),
        ("ALTER TABLE other\nDETACH\tPARTITION x", true, false),
        ("ALTER SCHEMA app RENAME TO x", true, true),
        ("ALTER TABLE events_old RENAME TO x", false, false),
        ("ALTER TABLE events RENAME a TO b", false, false),
        ("ALTER TABLE other ADD PRIMARY KEY (id)", false, false),
        (
            "CREATE TABLE x (id int PRIMARY KEY REFERENCES events)",
            false,
            false,
        ),
    ] {
        for (version, restarts) in [(V14, on_14), (V15, on_15)] {
            let mut guard = CacheGuard::default();
            guard.begin_session(version, Lsn(1));
            assert_eq!(run(&mut guard, 5, 10, &root_row()), None);
            let restart = run(&mut guard, 15, 20, &ddl(statement));
            assert_eq!(restart, restarts.then_some(20), "{version}: {statement}");
        }
    }
}

#[test]
fn a_session_that_starts_at_the_statement_is_restarted_after_its_commit() {
    let mut guard = CacheGuard::default();
    let rename = [root_row(), ddl("ALTER TABLE events RENAME TO x")].concat();
    guard.begin_session(V15, Lsn(20));
    assert_eq!(run(&mut guard, 15, 20, &rename), Some(21));
    assert!(guard.take_misnamed().is_empty());
    guard.begin_session(V15, Lsn(20));
    let written_again = [rename, vec![insert(ROOT, "")]].concat();
    assert_eq!(run(&mut guard, 15, 20, &written_again), Some(21));
    assert_eq!(guard.take_misnamed(), ["app.events"]);
}

#[test]
fn the_tables_of_a_transaction_that_was_open_across_a_rename_are_suspects() {
    let mut guard = CacheGuard::default();
    let rename = ddl("ALTER SCHEMA app RENAME TO x");
    guard.begin_session(V14, Lsn(1));
    assert_eq!(run(&mut guard, 15, 20, &rename), Some(20));
    guard.begin_session(V14, Lsn(20));
    assert_eq!(run(&mut guard, 15, 20, &rename), Some(21));
    let row = [relation(7, "app", "t"), insert(7, "")];
    guard.begin_session(V14, Lsn(21));
    assert_eq!(run(&mut guard, 12, 30, &row), Some(31));
    let (schema, name) = ("app".to_owned(), "t".to_owned());
    assert_eq!(
        guard.take_suspects(),
        [Suspect {
            oid: 7,
            schema,
            name
        }]
    );
    guard.begin_session(V14, Lsn(31));
    assert_eq!(run(&mut guard, 25, 40, &row), None);
}

#[test]
fn only_the_end_of_unobserved_wal_is_a_boundary_so_restarts_do_not_cause_more_restarts() {
    let mut guard = CacheGuard::default();
    guard.begin_session(V15, Lsn(20));
    assert_eq!(run(&mut guard, 12, 20, &root_row()), Some(21));
    guard.begin_session(V15, Lsn(21));
    assert_eq!(run(&mut guard, 20, 30, &root_row()), None);
    guard.skip_to(Lsn(50));
    guard.begin_session(V15, Lsn(40));
    assert_eq!(run(&mut guard, 39, 41, &root_row()), Some(42));
    assert_eq!(guard.take_suspects().len(), 1);
    assert_eq!(run(&mut guard, 42, 45, &root_row()), None);
    let truncate = [b"T\0\0\0\x01\0", &ROOT.to_be_bytes()[..]].concat();
    let truncate = [relation(ROOT, "app", "events"), truncate];
    assert_eq!(run(&mut guard, 49, 60, &truncate), Some(61));
}
