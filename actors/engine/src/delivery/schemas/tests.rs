//! Tests of the schemas that a session sends.

use proptest::prelude::*;

use super::*;
use crate::apply::change::Value;

const INT: u32 = 23;

/// A table `public.t` with integer columns, of which the first is the key. A name that starts with
/// `g` is a generated column.
fn table(origin: Origin, columns: &[&str]) -> TableSchema {
    let column = |(name, number): (&&str, u32)| ColumnSchema {
        number,
        base_type_oid: INT + number,
        generated: name.starts_with('g'),
        key_position: u32::from(number == 1),
        ..unknown_column(name, INT)
    };
    TableSchema {
        oid: 7,
        origin: origin.into(),
        columns: columns.iter().zip(1..).map(column).collect(),
        ..unknown_table(TableName::public("t"))
    }
}

fn catalog(columns: &[&str]) -> Catalog {
    let schema = (!columns.is_empty()).then(|| table(Origin::Catalog, columns));
    [(TableName::public("t"), schema)].into()
}

fn row<'a>(operation: Operation, columns: &[&'a str], unchanged: &[&'a str]) -> Change<'a> {
    let field = |name: &&'a str| Field {
        name,
        type_oid: INT,
        is_key: *name == "id",
        value: Value::Null,
    };
    let fields: Vec<_> = columns.iter().map(field).collect();
    let (new, old) = match operation {
        Operation::Delete => (Vec::new(), fields),
        Operation::Insert | Operation::Update => (fields, Vec::new()),
    };
    Change {
        operation,
        schema: "public",
        table: "t",
        new,
        old,
        unchanged: unchanged.to_vec(),
    }
}

fn insert<'a>(columns: &[&'a str]) -> Change<'a> {
    row(Operation::Insert, columns, &[])
}

fn sent(tracker: &mut SchemaTracker, row: &Change<'_>, catalog: &Catalog) -> TableSchema {
    match tracker.row(row, catalog) {
        RowSchema::Send(schema) => schema,
        other @ (RowSchema::Known | RowSchema::NeedsCatalog) => panic!("{other:?}"),
    }
}

fn numbers(schema: &TableSchema) -> Vec<(&str, u32)> {
    let columns = schema.columns.iter();
    columns.map(|it| (it.name.as_str(), it.number)).collect()
}

fn record(tracker: &mut SchemaTracker, columns: &[&str]) -> Vec<TableSchema> {
    let recorded = Recorded {
        schemas: vec![table(Origin::Ddl, columns)],
        ..Recorded::default()
    };
    tracker.statement(recorded, |_, _| true)
}

#[test]
fn a_user_defined_type_of_another_database_describes_no_row() {
    let mut other = table(Origin::Catalog, &["id", "a"]);
    other.columns[1].type_oid = 20_000;
    forget_user_types(&mut other);
    let catalog = [(TableName::public("t"), Some(other))].into();
    let mut inserted = insert(&["id", "a"]);
    inserted.new[1].type_oid = 20_000;
    // A delete must still list the column, because a sink's rule may name it.
    for row in [inserted, row(Operation::Delete, &["id"], &[])] {
        let schema = sent(&mut SchemaTracker::default(), &row, &catalog);
        assert_eq!(numbers(&schema), [("id", 1), ("a", 0)]);
    }
}

#[test]
fn a_name_is_looked_up_again_once_its_table_appears_under_another_name() {
    let (mut tracker, row) = (SchemaTracker::default(), insert(&["id"]));
    sent(&mut tracker, &row, &catalog(&["id"]));
    let renamed = TableSchema {
        table: "old".to_owned(),
        ..table(Origin::Catalog, &["id"])
    };
    let later = [(TableName::public("old"), Some(renamed))].into();
    sent(
        &mut tracker,
        &Change {
            table: "old",
            ..insert(&["id"])
        },
        &later,
    );
    assert_eq!(tracker.row(&row, &Catalog::new()), RowSchema::NeedsCatalog);
}

#[test]
fn the_catalog_is_read_for_the_first_row_only() {
    let (mut tracker, none) = (SchemaTracker::default(), Catalog::new());
    let first = insert(&["id", "a"]);
    assert_eq!(tracker.row(&first, &none), RowSchema::NeedsCatalog);
    let schema = sent(&mut tracker, &first, &catalog(&["id", "a"]));
    assert_eq!(schema, table(Origin::Catalog, &["id", "a"]));
    for later in [
        first,
        row(Operation::Update, &["id"], &["a"]),
        row(Operation::Delete, &["id"], &[]),
    ] {
        assert_eq!(tracker.row(&later, &none), RowSchema::Known);
    }
    let other = insert(&["id", "b"]);
    assert_eq!(tracker.row(&other, &none), RowSchema::NeedsCatalog);
}

#[test]
fn a_newer_catalog_is_restricted_to_the_columns_of_the_row() {
    let mut tracker = SchemaTracker::default();
    let update = row(Operation::Update, &["id", "old_name", "c"], &["b"]);
    let newer = catalog(&["id", "new_name", "b", "c", "added"]);
    let schema = sent(&mut tracker, &update, &newer);
    let expected = [("id", 1), ("old_name", 0), ("b", 3), ("c", 4)];
    assert_eq!(numbers(&schema), expected);
}

#[test]
fn a_delete_from_a_dropped_table_has_a_partial_schema() {
    let mut tracker = SchemaTracker::default();
    let delete = row(Operation::Delete, &["id"], &[]);
    let schema = sent(&mut tracker, &delete, &catalog(&[]));
    assert_eq!((schema.oid, schema.partial), (0, true));
    assert_eq!(schema.columns[0].key_position, 1);
    assert!(!sent(&mut tracker, &insert(&["id"]), &catalog(&[])).partial);
}

#[test]
fn a_recorded_schema_is_sent_once_and_describes_later_rows() {
    let (mut tracker, none) = (SchemaTracker::default(), Catalog::new());
    let expected = table(Origin::Ddl, &["id", "a"]);
    assert_eq!(record(&mut tracker, &["id", "a", "g"]), [expected]);
    assert_eq!(record(&mut tracker, &["id", "a", "g"]), []);
    assert_eq!(tracker.row(&insert(&["id", "a"]), &none), RowSchema::Known);
    let with_generated = sent(&mut tracker, &insert(&["id", "a", "g"]), &none);
    assert_eq!(with_generated, table(Origin::Ddl, &["id", "a", "g"]));
    assert_eq!(record(&mut tracker, &["id", "a", "g"]), []);
}

#[test]
fn a_redelivered_row_is_not_described_by_a_later_statement() {
    let mut tracker = SchemaTracker::default();
    record(&mut tracker, &["id", "added"]);
    tracker.rewind();
    let older = tracker.row(&insert(&["id"]), &Catalog::new());
    assert_eq!(older, RowSchema::NeedsCatalog);
}

#[test]
fn a_redelivered_message_has_its_schema_again() {
    let (mut tracker, none) = (SchemaTracker::default(), Catalog::new());
    record(&mut tracker, &["id"]);
    tracker.rewind();
    let repeated = sent(&mut tracker, &insert(&["id"]), &none);
    assert_eq!(repeated, table(Origin::Catalog, &["id"]));
    assert_eq!(tracker.row(&insert(&["id"]), &none), RowSchema::Known);
    tracker.rewind();
    assert_eq!(record(&mut tracker, &["id"]), [table(Origin::Ddl, &["id"])]);
}

#[test]
fn enum_labels_outlast_a_concurrent_statement_on_the_table() {
    let mut tracker = SchemaTracker::default();
    record(&mut tracker, &["id", "a"]);
    let altered = Recorded {
        enums: [(INT + 2, vec!["new".to_owned()])].into(),
        ..Recorded::default()
    };
    let relabelled = tracker.statement(altered, |_, _| true);
    assert_eq!(relabelled[0].columns[1].enum_labels, ["new"]);
    let concurrent = record(&mut tracker, &["id", "a", "b"]);
    assert_eq!(concurrent[0].columns[1].enum_labels, ["new"]);
}

#[test]
fn a_renamed_table_is_not_sent_under_its_former_name() {
    let mut tracker = SchemaTracker::default();
    record(&mut tracker, &["id", "a"]);
    let renamed = TableSchema {
        table: "u".to_owned(),
        ..table(Origin::Ddl, &["id", "a"])
    };
    let statement = Recorded {
        schemas: vec![renamed],
        enums: [(INT + 2, vec!["new".to_owned()])].into(),
        ..Recorded::default()
    };
    let sent = tracker.statement(statement, |_, _| true);
    assert_eq!(sent.iter().map(|it| &it.table).collect::<Vec<_>>(), ["u"]);
}

#[test]
fn an_incomplete_record_discards_all_schemas() {
    let mut tracker = SchemaTracker::default();
    record(&mut tracker, &["id"]);
    let incomplete = Recorded {
        is_incomplete: true,
        ..Recorded::default()
    };
    assert_eq!(tracker.statement(incomplete, |_, _| true), []);
    assert!(!tracker.knows("public", "t"));
}

#[test]
fn a_partition_is_read_from_the_catalog_again_after_any_statement() {
    let mut tracker = SchemaTracker::default();
    let partition = TableSchema {
        partition: true,
        ..table(Origin::Catalog, &["id"])
    };
    let catalog = [(TableName::public("t"), Some(partition))].into();
    sent(&mut tracker, &insert(&["id"]), &catalog);
    tracker.statement(Recorded::default(), |_, _| true);
    assert!(!tracker.knows("public", "t"));
    assert_eq!(tracker.column_count, 0);
}

#[test]
fn the_tracked_columns_are_limited() {
    let mut tracker = SchemaTracker::default();
    let named = |number: usize| TableSchema {
        table: number.to_string(),
        ..table(Origin::Ddl, &["id"])
    };
    let recorded = Recorded {
        schemas: (0..=COLUMNS_MAX / 2).map(named).collect(),
        ..Recorded::default()
    };
    tracker.statement(recorded, |_, _| true);
    assert!(!tracker.knows("public", "0"));
    assert_eq!(tracker.column_count, 2);
}

fn names() -> impl Strategy<Value = Vec<&'static str>> {
    proptest::sample::subsequence(vec!["id", "a", "b", "c", "g"], 0..=5).prop_shuffle()
}

proptest! {
    #[test]
    fn the_schema_that_is_sent_with_a_row_describes_it(
        in_catalog in names(),
        in_row in names(),
        unchanged_count in 0..3_usize,
        is_delete: bool,
    ) {
        let (unchanged, present) = in_row.split_at(unchanged_count.min(in_row.len()));
        let change = match is_delete {
            true => row(Operation::Delete, &in_row, &[]),
            false => row(Operation::Update, present, unchanged),
        };
        let mut tracker = SchemaTracker::default();
        let schema = sent(&mut tracker, &change, &catalog(&in_catalog));
        prop_assert!(describes(&schema, &change), "{schema:?}");
    }
}

#[test]
fn a_statement_keeps_the_generated_columns_that_are_published() {
    let mut whole = table(Origin::Ddl, &["id", "a", "b"]);
    (whole.columns[1].generated, whole.columns[2].generated) = (true, true);
    let recorded = Recorded {
        published: [(whole.oid, 3)].into(),
        schemas: vec![whole],
        ..Recorded::default()
    };
    let sent = SchemaTracker::default().statement(recorded, |_, _| true);
    assert_eq!(numbers(&sent[0]), [("id", 1), ("b", 3)]);
}

#[test]
fn the_name_of_a_dropped_table_outlives_the_schemas() {
    let mut tracker = SchemaTracker::default();
    let drop = Recorded {
        statement: Statement::Drop(vec![TableName::public("t")]),
        ..Recorded::default()
    };
    tracker.statement(drop, |_, _| true);
    tracker.forget_schemas();
    let create = Recorded {
        statement: Statement::Create,
        schemas: vec![table(Origin::Catalog, &["id"])],
        ..Recorded::default()
    };
    assert!(tracker.statement(create, |_, _| true)[0].reuses_name);
}
