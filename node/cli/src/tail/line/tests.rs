//! Tests of `tail` line formatting, including the markers for omitted values.

use pgcapture_proto::pgcapture::{Checkpoint, Gap, change::Operation, field};
use serde_json::{Value, json};

use super::*;

fn text(name: &str, value: &str) -> Field {
    Field {
        name: name.to_owned(),
        oid: 25,
        value: Some(field::Value::Binary(value.as_bytes().to_vec().into())),
        ..Field::default()
    }
}

fn message(op: Operation, new: Vec<Field>, old: Vec<Field>) -> CaptureMessage {
    CaptureMessage {
        checkpoint: Some(Checkpoint {
            lsn: 0x16_B374_D848,
            seq: 31,
            ..Checkpoint::default()
        }),
        change: Some(Change {
            op: op.into(),
            schema: "public".to_owned(),
            table: "orders".to_owned(),
            new,
            old,
            ..Change::default()
        }),
        commit_time: 1_500_000,
        ..CaptureMessage::default()
    }
}

fn line(lines: &mut Lines, message: &CaptureMessage) -> String {
    let mut out = String::new();
    assert!(lines.write(&mut out, message));
    out
}

#[test]
fn a_change_is_one_line() {
    let mut lines = Lines::new(Some(Template::standard()), None);
    let insert = message(
        Operation::Insert,
        vec![text("id", "7"), text("note", "a \"b\"")],
        vec![],
    );
    assert_eq!(
        line(&mut lines, &insert),
        "2000-01-01T00:00:01.500Z INSERT public.orders id=7 {\"id\":\"7\",\"note\":\"a \\\"b\\\"\"}\n"
    );
}

#[test]
fn a_column_that_an_old_node_left_out_is_marked_unchanged() {
    let mut lines = Lines::new(Some(Template::parse("%j\\n").unwrap()), None);
    let insert = message(
        Operation::Insert,
        vec![
            text("id", "7"),
            text("note", "long enough to be stored apart"),
            text("gone", "short"),
            text("x", "1"),
        ],
        vec![],
    );
    line(&mut lines, &insert);
    let update = message(
        Operation::Update,
        vec![text("id", "7"), text("x", "2")],
        vec![],
    );
    assert_eq!(
        line(&mut lines, &update),
        "{\"id\":\"7\",\"x\":\"2\",\"note\":<unchanged-toast>}\n"
    );
    let mut lines = Lines::new(None, None);
    line(&mut lines, &insert);
    let json: Value = serde_json::from_str(&line(&mut lines, &update)).unwrap();
    assert_eq!(json["new"]["note"], json!({"unchanged": true}));
    assert_eq!(json["unchanged"], json!(["note"]));
    assert_eq!(json["checkpoint"], "16/B374D848|1f");
}

/// A field that the node has marked as part of the key.
fn key(name: &str, value: &str) -> Field {
    Field {
        key: true,
        ..text(name, value)
    }
}

#[test]
fn metadata_sent_by_the_node_is_used_instead_of_heuristics() {
    let mut lines = Lines::new(None, None);
    let mut read = |message: &CaptureMessage| -> Value {
        serde_json::from_str(&line(&mut lines, message)).unwrap()
    };
    let long = "long enough to be stored apart";
    let fields = || vec![text("id", "7"), key("b", "1"), key("a", "2")];
    let insert = [fields(), vec![text("dropped", long), text("doc", long)]].concat();
    let both = json!({"b": "1", "a": "2"});
    assert_eq!(
        read(&message(Operation::Insert, insert, vec![]))["key"],
        both
    );
    let mut update = message(Operation::Update, fields(), vec![]);
    update.change.as_mut().unwrap().unchanged = vec!["doc".to_owned()];
    let printed = read(&update);
    assert_eq!(
        (&printed["key"], &printed["unchanged"]),
        (&both, &json!(["doc"]))
    );
    assert_eq!(printed["new"].get("dropped"), None);
    // With REPLICA IDENTITY FULL, the old row has all columns.
    let delete = read(&message(Operation::Delete, vec![], fields()));
    assert_eq!(
        (&delete["key"], delete["old"].as_object().unwrap().len()),
        (&both, 3)
    );
}

#[test]
fn control_characters_from_the_database_are_escaped() {
    let evil = "\u{1b}[2J\n\u{9b}1m\u{202e}\r";
    let mut hostile = message(Operation::Insert, vec![key(evil, evil)], vec![]);
    hostile.change.as_mut().unwrap().table = evil.to_owned();
    for template in [Some(Template::standard()), None] {
        let is_json = template.is_none();
        let printed = line(&mut Lines::new(template, None), &hostile);
        let (last, rest) = printed.split_at(printed.len() - 1);
        assert_eq!(last.matches('\n').count(), 0, "{last:?}");
        assert_eq!(plain(last), last);
        assert_eq!(rest, "\n");
        if is_json {
            let printed: Value = serde_json::from_str(last).unwrap();
            assert_eq!(
                (&printed["table"], &printed["new"][evil]),
                (&json!(evil), &json!(evil))
            );
        }
    }
}

#[test]
fn a_long_value_is_truncated_with_a_note() {
    let template = || Some(Template::parse("%j").unwrap());
    let wide = message(
        Operation::Insert,
        vec![text("doc", &"ä".repeat(5_000))],
        vec![],
    );
    let cut = line(&mut Lines::new(template(), Some(VALUE_CHARS_MAX)), &wide);
    assert!(
        cut.ends_with("ä…<5002 characters; --full shows them>}"),
        "{cut}"
    );
    assert!(cut.chars().count() < VALUE_CHARS_MAX + 100);
    let whole = line(&mut Lines::new(template(), None), &wide);
    assert_eq!(whole.chars().count(), 5_010);
}

#[test]
fn key_columns_are_inferred_from_a_delete() {
    let mut lines = Lines::new(
        Some(Template::parse("%o %k %c %l %s %% %T\\n").unwrap()),
        None,
    );
    let delete = message(Operation::Delete, vec![], vec![text("sku", "a")]);
    assert_eq!(
        line(&mut lines, &delete),
        "DELETE sku=a 16/B374D848|1f 16/B374D848 31 % public.orders\n"
    );
    let insert = message(
        Operation::Insert,
        vec![text("id", "7"), text("sku", "b")],
        vec![],
    );
    assert!(line(&mut lines, &insert).starts_with("INSERT sku=b "));
}

#[test]
fn a_gap_is_shown_whatever_the_format() {
    let mut lines = Lines::new(Some(Template::parse("%j").unwrap()), None);
    let gap = CaptureMessage {
        gap: Some(Gap {
            from_lsn: 1,
            reason: "slot_lost".to_owned(),
            ..Gap::default()
        }),
        ..CaptureMessage::default()
    };
    assert_eq!(line(&mut lines, &gap), "- GAP 0/1..? slot_lost \n");
}

#[test]
fn terminal_controls_in_documents_are_escaped() {
    let mut lines = Lines::new(Some(Template::parse("%k").unwrap()), None);
    let document = Field {
        oid: 114,
        ..text("id", "\"\u{202e}\u{9b}\"")
    };
    let insert = message(Operation::Insert, vec![document], Vec::new());
    assert_eq!(
        line(&mut lines, &insert).trim_end(),
        "id=\"\\u202e\\u009b\""
    );
}
