//! Tests that no value of a row outside the filter is written.

use super::*;

#[test]
fn a_delete_that_the_filter_cannot_decide_has_only_its_key() {
    let partial = TableSchema {
        partial: true,
        ..schema("users", 1, &[("id", INT8), ("name", TEXT)])
    };
    let delete = CaptureMessage {
        schemas: vec![partial],
        ..change("id=1 name=ann", "")
    };
    let mut session = Session::new(&[("filter", "users: bio IS NOT NULL")]);
    assert_eq!(session.batches([delete]), ["Delete 1,?"]);
}

#[test]
fn an_update_outside_the_filter_is_a_delete_even_if_its_text_is_too_long() {
    let mut session = Session::new(&[("filter", "users: name = 'bob'")]);
    let mut update = insert_numbers(&mut session, 200);
    update.change.as_mut().unwrap().op = 1;
    assert_eq!(session.batches([update]), ["Delete 1,?,?"]);
}

#[test]
fn a_dump_row_is_not_written_if_the_filters_label_no_longer_exists() {
    let mut table = users();
    table.columns[1].enum_labels = vec!["ann".to_owned()];
    let row = CaptureMessage {
        schemas: vec![table],
        dump_position: 5,
        ..insert(1)
    };
    let mut session = Session::new(&[("filter", "users: name <> 'bob'")]);
    assert!(session.batches([row]).is_empty());
    assert!(session.failure().message.contains("no label 'bob'"));
}

#[test]
fn a_default_is_hashed_only_if_its_text_is_that_of_later_rows() {
    for (type_oid, is_known) in [(TEXT, true), (790, false)] {
        let mut table = schema("users", 1, &[("id", INT8), ("pay", type_oid)]);
        table.columns[1].existing_rows_value = Some("0".to_owned());
        let mut session = Session::new(&[("mask", "*.*.pay=hash"), ("mask_key", "env:K")]);
        let column = &session.collector.preview(&table).unwrap().columns[1];
        assert_eq!(column.existing_rows_value.is_some(), is_known);
        assert_eq!(column.hides_existing_rows_value, !is_known);
    }
}

#[test]
fn an_old_row_with_only_an_unchanged_key_had_nulls() {
    let full = TableSchema {
        full_identity: true,
        ..users()
    };
    let update = CaptureMessage {
        schemas: vec![full],
        ..change("id=1", "id=1 name=ann bio=x")
    };
    let mut session = Session::new(&[("filter", "users: name IS NOT NULL")]);
    assert_eq!(session.batches([update]), ["Insert 1,ann,x"]);
}

#[test]
fn an_undecided_delete_without_a_key_makes_the_table_stale() {
    let mut partial = schema("users", 1, &[("name", TEXT)]);
    (partial.partial, partial.columns[0].key_position) = (true, 0);
    let first = CaptureMessage {
        schemas: vec![partial],
        ..change("name=ann", "")
    };
    let work = Session::new(&[("filter", "users: bio = 'x'")]).work([first]);
    assert!(work[0].batch.events.is_empty());
    assert!(work[0].requests[0].reason.contains("lacks a column"));
    assert!(!work[0].requests[0].is_approved);
}

#[test]
fn another_column_with_the_name_of_a_filters_column_needs_a_resync() {
    let table = |names: [&str; 2]| {
        statement(schema(
            "users",
            1,
            &[("id", INT8), (names[0], TEXT), (names[1], TEXT)],
        ))
    };
    for (steps, count) in [
        (vec![table(["old", "bio"]), table(["old", "name"])], 1),
        (vec![table(["bio", "name"])], 1),
        (vec![table(["name", "other"])], 0),
    ] {
        let mut session = Session::new(&[("filter", "users: name = 'ann'")]);
        assert_eq!(session.requests(steps).len(), count);
    }
}
