//! Tests of the statements that the planner produces for sequences of changes.

use super::*;
use crate::apply::{
    change::Field,
    table::{Column, Form},
};

/// Records each statement's SQL and row count, and its encoded values.
#[derive(Default)]
struct Script(Vec<(String, usize)>, Vec<Vec<u8>>);

impl StatementSink for Script {
    fn run(&mut self, statement: &Statement, _: &[usize], values: &[u8], row_count: usize) {
        self.0.push((statement.sql.clone(), row_count));
        self.1.push(values.to_vec());
    }

    fn copy(&mut self, statement: &Statement, rows: &[u8], row_count: usize) {
        self.0.push((statement.sql.clone(), row_count));
        self.1.push(rows.to_vec());
    }
}

fn table(name: &str) -> Table {
    let column = |name: &str, type_oid, array_oid| Column {
        name: name.to_owned(),
        type_oid,
        array_oid,
        type_name: "t".to_owned(),
        form: Form::Plain,
        ..Column::default()
    };
    Table {
        schema: "s".to_owned(),
        name: name.to_owned(),
        columns: vec![column("id", 23, 1007), column("v", 25, 1009)],
        key: vec!["id".to_owned()],
        ..Table::default()
    }
}

fn planner(tables: &[Table]) -> Planner {
    let mut planner = Planner::default();
    for table in tables {
        planner.register_table("s", &table.name, Some(table.clone()));
    }
    planner
}

/// Builds a change to the row with key `row`. `old` is the previous key, if the key changed.
fn change<'a>(
    table: &'a str,
    operation: Operation,
    old: Option<&'a [u8]>,
    row: &'a [u8],
) -> Change<'a> {
    let field = |name, type_oid, value| Field {
        name,
        type_oid,
        is_key: name == "id",
        value: Value::Binary(value),
    };
    let is_delete = operation == Operation::Delete;
    let (old, new) = match is_delete {
        true => (Some(row), None),
        false => (old, Some(row)),
    };
    let new = new.map(|id| vec![field("id", 23, id), field("v", 25, b"x")]);
    Change {
        operation,
        schema: "s",
        table,
        new: new.unwrap_or_default(),
        old: old.map(|id| vec![field("id", 23, id)]).unwrap_or_default(),
        unchanged: Vec::new(),
    }
}

fn script(planner: &mut Planner) -> Vec<(String, usize)> {
    let mut script = Script::default();
    planner.drain(&mut script);
    let word = |sql: &str| sql.split(' ').next().unwrap().to_owned();
    script
        .0
        .iter()
        .map(|(sql, rows)| (word(sql), *rows))
        .collect()
}

fn add(planner: &mut Planner, changes: &[(Operation, u8)]) {
    for (operation, id) in changes {
        let row = [0, 0, 0, *id];
        let added = planner.add(&change("a", *operation, None, &row));
        assert_eq!(added, AddOutcome::Accepted);
    }
}

use Operation::{Delete, Insert, Update};

fn expect(found: Vec<(String, usize)>, wanted: &[(&str, usize)]) {
    let found: Vec<_> = found
        .iter()
        .map(|(word, rows)| (word.as_str(), *rows))
        .collect();
    assert_eq!(found, wanted);
}

#[test]
fn changes_are_grouped_by_operation_and_stay_ordered_per_row() {
    let mut planner = planner(&[table("a")]);
    add(
        &mut planner,
        &[
            (Insert, 1),
            (Update, 9),
            (Insert, 2),
            (Update, 8),
            (Insert, 3),
            // Two updates of the same row are merged into the last one.
            (Update, 9),
            (Update, 7),
            // These must be written after the earlier changes to the same rows.
            (Update, 1),
            (Delete, 2),
            (Insert, 2),
        ],
    );
    let wanted = [("COPY", 3), ("UPDATE", 4), ("DELETE", 1), ("INSERT", 1)];
    expect(script(&mut planner), &wanted);
    expect(script(&mut planner), &[]);
}

#[test]
fn a_key_change_is_a_barrier_to_reordering() {
    let mut planner = planner(&[table("a")]);
    add(&mut planner, &[(Update, 1), (Update, 2), (Update, 3)]);
    let moved = change("a", Update, Some(&[0, 0, 0, 4]), &[0, 0, 0, 5]);
    assert_eq!(planner.add(&moved), AddOutcome::Accepted);
    add(&mut planner, &[(Update, 6), (Update, 7), (Update, 4)]);
    expect(
        script(&mut planner),
        &[("UPDATE", 3), ("UPDATE", 1), ("UPDATE", 3)],
    );
}

#[test]
fn changes_to_a_strict_table_keep_their_order() {
    let strict = Table {
        is_strict: true,
        ..table("a")
    };
    let mut planner = planner(&[strict]);
    let changes = [
        (Delete, 1),
        (Insert, 2),
        (Delete, 3),
        (Update, 4),
        (Update, 4),
    ];
    add(&mut planner, &changes);
    let wanted = ["DELETE", "INSERT", "DELETE", "UPDATE", "UPDATE"].map(|word| (word, 1));
    expect(script(&mut planner), &wanted);
}

#[test]
fn changes_are_not_reordered_across_a_table_with_triggers() {
    let with_triggers = Table {
        has_triggers: true,
        ..table("b")
    };
    let mut planner = planner(&[table("a"), with_triggers]);
    add(&mut planner, &[(Insert, 1)]);
    let triggering = change("b", Insert, None, &[0, 0, 0, 1]);
    assert_eq!(planner.add(&triggering), AddOutcome::DrainFirst);
    expect(script(&mut planner), &[("INSERT", 1)]);
    assert_eq!(planner.add(&triggering), AddOutcome::Accepted);
    let other = change("a", Insert, None, &[0, 0, 0, 2]);
    assert_eq!(planner.add(&other), AddOutcome::DrainFirst);
}

#[test]
fn a_change_that_does_not_match_the_replica_schema_is_reported() {
    let mut planner = planner(&[]);
    let insert = change("a", Insert, None, &[0, 0, 0, 1]);
    assert_eq!(planner.add(&insert), AddOutcome::NeedsTable);
    planner.register_table("s", "a", None);
    assert_eq!(
        planner.add(&insert),
        AddOutcome::SchemaMismatch(SchemaMismatch::TableMissing)
    );
    planner.clear_cache();
    let mut narrow = table("a");
    narrow.columns.pop();
    planner.register_table("s", "a", Some(narrow));
    let missing = SchemaMismatch::ColumnMissing("v".to_owned());
    assert_eq!(planner.add(&insert), AddOutcome::SchemaMismatch(missing));
}

#[test]
fn batched_rows_are_passed_as_column_arrays() {
    let mut planner = planner(&[table("a")]);
    add(&mut planner, &[(Delete, 1), (Delete, 2), (Delete, 3)]);
    let mut out = Script::default();
    planner.drain(&mut out);
    let [(sql, 3)] = out.0.as_slice() else {
        panic!("{:?}", out.0);
    };
    assert_eq!(
        sql,
        "DELETE FROM ONLY \"s\".\"a\" AS t USING unnest($1) AS v (p1) WHERE t.\"id\" = v.p1"
    );
    let head = [44, 1, 1, 23, 3, 1].map(i32::to_be_bytes).concat();
    let elements = [4, 1, 4, 2, 4, 3].map(i32::to_be_bytes).concat();
    assert_eq!(out.1, [[head, elements].concat()]);
}

#[test]
fn the_replica_key_is_used_when_a_change_marks_no_key_columns() {
    let mut planner = planner(&[table("a")]);
    let unmarked = |operation, old| {
        let mut change = change("a", operation, old, &[0, 0, 0, 1]);
        for field in change.new.iter_mut().chain(&mut change.old) {
            field.is_key = false;
        }
        change
    };
    for (change, end) in [
        (unmarked(Update, None), "SET \"v\" = $1 WHERE t.\"id\" = $2"),
        (
            unmarked(Update, Some(&[0, 0, 0, 9])),
            "SET \"id\" = $1, \"v\" = $2 WHERE t.\"id\" = $3",
        ),
        (unmarked(Delete, None), "WHERE t.\"id\" = $1"),
    ] {
        let mut out = Script::default();
        planner.write_one(&change, &mut out).unwrap();
        let [(sql, 1)] = out.0.as_slice() else {
            panic!("{:?}", out.0);
        };
        assert!(sql.ends_with(end), "{sql}");
    }
}
