//! Tests the `dump` scenario's checks with constructed streams. The good stream must produce a copy
//! equal to its table, and every bad stream must be detected.

use pgcapture_chaos_tests::dump::{
    copy::Copy,
    table::{COLUMNS, Column, Image, Row},
};
use pgcapture_proto::pgcapture::{Change, Field, change::Operation, field::Value};

/// A table row with plain values instead of hashes.
#[derive(Clone, Copy)]
struct PlainRow {
    id: i64,
    version: i64,
    doc: &'static str,
}

const fn plain_row(id: i64, version: i64, doc: &'static str) -> PlainRow {
    PlainRow { id, version, doc }
}

impl PlainRow {
    fn value(&self, column: &str) -> Option<Vec<u8>> {
        match column {
            "id" => Some(self.id.to_be_bytes().to_vec()),
            "version" => Some(self.version.to_be_bytes().to_vec()),
            "doc" => Some(self.doc.as_bytes().to_vec()),
            "n" => Some(7_i32.to_be_bytes().to_vec()),
            _ => None,
        }
    }

    fn fields(&self) -> Vec<Field> {
        let field = |column: &Column| Field {
            name: column.name.to_owned(),
            oid: column.oid,
            value: self
                .value(column.name)
                .map(|bytes| Value::Binary(bytes.into())),
            ..Field::default()
        };
        COLUMNS.iter().map(field).collect()
    }

    /// Returns the row as the comparison reads it from the table.
    fn row(&self) -> Row {
        let mut image = Image::default();
        for (index, column) in COLUMNS.iter().enumerate() {
            image.add(index, self.value(column.name).as_deref());
        }
        image.finish().unwrap()
    }
}

fn of_table(op: Operation, new: Vec<Field>, old: Vec<Field>) -> Change {
    Change {
        op: op.into(),
        schema: "public".to_owned(),
        table: "dumped".to_owned(),
        new,
        old,
        ..Change::default()
    }
}

fn key(id: i64) -> Vec<Field> {
    let mut fields = plain_row(id, 0, "").fields();
    fields.truncate(1);
    fields
}

/// Returns the fields of an update that leaves both wide columns unchanged.
fn narrow(row: PlainRow) -> Vec<Field> {
    let mut fields = row.fields();
    fields.retain(|field| field.name != "doc" && field.name != "data");
    fields
}

/// Returns a dumped row.
pub(crate) fn dumped_row(id: i64) -> Change {
    of_table(Operation::Update, plain_row(id, 0, "").fields(), Vec::new())
}

/// A step of a stream.
#[derive(Clone)]
enum Step {
    Session,
    Change(Change),
    Existing(Change),
}

fn insert(row: PlainRow) -> Step {
    Step::Change(of_table(Operation::Insert, row.fields(), Vec::new()))
}

fn update(row: PlainRow) -> Step {
    Step::Change(of_table(Operation::Update, narrow(row), Vec::new()))
}

fn moved(from: i64, row: PlainRow) -> Step {
    Step::Change(of_table(Operation::Update, narrow(row), key(from)))
}

fn delete(id: i64) -> Step {
    Step::Change(of_table(Operation::Delete, Vec::new(), key(id)))
}

fn existing(row: PlainRow) -> Step {
    Step::Existing(of_table(Operation::Update, row.fields(), Vec::new()))
}

/// Applies a stream, compares the copy with `table` and returns the kinds of violations.
fn kinds(mut copy: Copy, steps: &[Step], table: &[PlainRow]) -> Vec<String> {
    copy.begin_session();
    for step in steps {
        match step {
            Step::Session => copy.begin_session(),
            Step::Change(change) => copy.apply(change, false),
            Step::Existing(change) => copy.apply(change, true),
        }
    }
    for row in table {
        copy.compare(&row.row());
    }
    copy.finish_comparison();
    let found = copy.findings.kinds();
    found.into_iter().map(str::to_owned).collect()
}

fn violation_kinds(steps: &[Step], table: &[PlainRow]) -> Vec<String> {
    kinds(Copy::default(), steps, table)
}

/// Returns a correct stream and the resulting table.
///
/// Row 1 changes before the dump reads it and row 2 afterwards. Row 3 moves to key 4, and row 5 is
/// deleted. Row 6 moves from an unread page to one that was already read, so only the sweep
/// delivers its wide column.
fn good() -> (Vec<Step>, Vec<PlainRow>) {
    let steps = vec![
        update(plain_row(1, 11, "one")),
        existing(plain_row(1, 11, "one")),
        existing(plain_row(2, 0, "two")),
        existing(plain_row(3, 0, "three")),
        existing(plain_row(5, 0, "five")),
        update(plain_row(2, 12, "two")),
        moved(3, plain_row(4, 13, "three")),
        delete(5),
        update(plain_row(6, 14, "six")),
        insert(plain_row(5, 15, "again")),
        existing(plain_row(6, 14, "six")),
        existing(plain_row(2, 12, "two")),
        existing(plain_row(4, 13, "three")),
    ];
    let table = vec![
        plain_row(1, 11, "one"),
        plain_row(2, 12, "two"),
        plain_row(4, 13, "three"),
        plain_row(5, 15, "again"),
        plain_row(6, 14, "six"),
    ];
    (steps, table)
}

#[test]
fn a_good_stream_reproduces_the_table() {
    let (steps, table) = good();
    assert_eq!(violation_kinds(&steps, &table), Vec::<String>::new());
}

#[test]
fn redelivery_after_a_disconnect_is_not_a_violation() {
    let (steps, table) = good();
    // The node lost all acknowledgements, so everything is redelivered. Try every disconnect point.
    for cut in 1..=steps.len() {
        let mut all = steps[..cut].to_vec();
        all.push(Step::Session);
        all.extend(steps.iter().cloned());
        assert_eq!(
            violation_kinds(&all, &table),
            Vec::<String>::new(),
            "cut at {cut}"
        );
    }
    // The dump had finished, so only changes are redelivered.
    let is_change = |step: &&Step| matches!(step, Step::Change(_));
    for from in 0..steps.len() {
        let mut all = steps.clone();
        all.push(Step::Session);
        all.extend(steps[from..].iter().filter(is_change).cloned());
        assert_eq!(
            violation_kinds(&all, &table),
            Vec::<String>::new(),
            "from {from}"
        );
    }
}

#[test]
fn a_requeued_range_may_be_redelivered_with_newer_rows() {
    let (mut steps, table) = good();
    let newer = existing(plain_row(2, 12, "two"));
    steps.extend([existing(plain_row(1, 11, "one")), newer]);
    assert_eq!(violation_kinds(&steps, &table), Vec::<String>::new());
}

#[test]
fn a_stale_row_after_a_newer_change_is_caught() {
    let (mut steps, table) = good();
    // Row 2 as it was before version 12.
    steps.push(existing(plain_row(2, 0, "two")));
    let found = violation_kinds(&steps, &table);
    assert!(found.contains(&"splice/row_behind_newer_change".to_owned()));
    assert!(found.contains(&"copy/row_outdated".to_owned()));
}

#[test]
fn a_row_that_comes_back_after_its_delete_is_caught() {
    let (mut steps, mut table) = good();
    steps.extend([delete(1), existing(plain_row(1, 11, "one"))]);
    table.remove(0);
    let found = violation_kinds(&steps, &table);
    assert!(found.contains(&"splice/row_behind_newer_change".to_owned()));
    assert!(found.contains(&"copy/row_too_many".to_owned()));
}

#[test]
fn a_row_that_reappears_under_its_old_key_is_caught() {
    let (mut steps, table) = good();
    steps.push(existing(plain_row(3, 0, "three")));
    let found = violation_kinds(&steps, &table);
    assert!(found.contains(&"splice/row_behind_newer_change".to_owned()));
    assert!(found.contains(&"copy/row_too_many".to_owned()));
}

#[test]
fn a_change_after_a_row_that_already_includes_it_is_caught() {
    let (mut steps, table) = good();
    // The dumped row already has version 12.
    steps.insert(5, existing(plain_row(2, 12, "two")));
    let found = violation_kinds(&steps, &table);
    assert_eq!(found, ["splice/change_after_newer_row"]);
}

#[test]
fn a_moved_row_that_no_range_and_no_sweep_saw_is_caught() {
    let (mut steps, table) = good();
    steps.remove(10);
    assert_eq!(violation_kinds(&steps, &table), ["copy/row_incomplete"]);
}

#[test]
fn an_incomplete_range_is_caught() {
    let (mut steps, table) = good();
    // An earlier update of row 1 was delivered, so only its wide column is missing.
    steps.remove(1);
    assert_eq!(violation_kinds(&steps, &table), ["copy/row_incomplete"]);
    steps.remove(0);
    assert_eq!(violation_kinds(&steps, &table), ["copy/row_missing"]);
}

#[test]
fn a_value_that_differs_in_one_byte_is_caught() {
    let (mut steps, table) = good();
    steps.push(existing(plain_row(1, 11, "onf")));
    assert_eq!(violation_kinds(&steps, &table), ["copy/row_different"]);
}

#[test]
fn a_row_for_a_uri_that_requested_no_dump_is_caught() {
    let steps = [
        update(plain_row(1, 11, "one")),
        existing(plain_row(1, 11, "one")),
    ];
    let found = kinds(Copy::bystander(), &steps, &[]);
    assert_eq!(found, ["isolation/row_of_another_uri"]);
}

#[test]
fn a_row_of_a_table_that_was_not_asked_for_is_caught() {
    let (mut steps, table) = good();
    let other = Change {
        table: "bystander".to_owned(),
        ..of_table(Operation::Update, key(1), Vec::new())
    };
    steps.push(Step::Existing(other));
    assert_eq!(
        violation_kinds(&steps, &table),
        ["isolation/row_not_asked_for"]
    );
}

#[test]
fn rows_whose_shape_differs_from_the_changes_are_caught() {
    let whole = plain_row(1, 20, "one");
    let mut text = whole.fields();
    text[3].value = Some(Value::Text("one".to_owned()));
    let mut typed = whole.fields();
    typed[2].oid = 20;
    let mut swapped = whole.fields();
    swapped.swap(5, 6);
    let update = Operation::Update;
    let cases = [
        (
            of_table(Operation::Insert, whole.fields(), Vec::new()),
            "existing_row",
        ),
        (of_table(update, whole.fields(), key(1)), "existing_row"),
        (
            of_table(update, narrow(whole), Vec::new()),
            "column_missing",
        ),
        (of_table(update, text, Vec::new()), "not_binary"),
        (of_table(update, typed, Vec::new()), "type"),
        (of_table(update, swapped, Vec::new()), "column_out_of_place"),
        (
            of_table(update, whole.fields()[1..].to_vec(), Vec::new()),
            "row_without_key",
        ),
    ];
    for (change, kind) in cases {
        let mut copy = Copy::default();
        copy.begin_session();
        copy.apply(&change, true);
        let kind = format!("shape/{kind}");
        assert!(
            copy.findings.count(&kind) > 0,
            "{kind}: {:?}",
            copy.findings
        );
    }
}
