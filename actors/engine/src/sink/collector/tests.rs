//! Tests of the events and batches that a sink gets from its session's messages.

mod filters;
mod former_rules;
mod statements;

use bytes::{BufMut as _, Bytes};
use pgcapture_proto::pgcapture::{self as wire, CaptureBatch, Field, TableSchema, field};
use pgcapture_values::text;
use prost::Message as _;

use super::*;
use crate::delivery::capture_frame::push_mark;
use crate::sink::{
    cells::Cells,
    frames,
    settings::Settings,
    table::Exactness,
    testing::{INT8, TEXT, options, schema},
};

/// `public.users (id, name, bio)`.
fn users() -> TableSchema {
    schema("users", 1, &[("id", INT8), ("name", TEXT), ("bio", TEXT)])
}

/// Builds fields from text such as `id=1 name=ann`.
fn fields(row: &str) -> Vec<Field> {
    let field = |(name, value): (&str, &str)| {
        let bytes = match name {
            "id" => value.parse::<i64>().unwrap().to_be_bytes().to_vec(),
            _ => value.into(),
        };
        Field {
            name: name.to_owned(),
            oid: if name == "id" { INT8 } else { TEXT },
            key: name == "id",
            value: (value != "NULL").then(|| field::Value::Binary(bytes.into())),
        }
    };
    row.split(' ')
        .filter_map(|it| it.split_once('='))
        .map(field)
        .collect()
}

/// A change of `users`: an insert without `old`, a delete without `new`. `old` is `-` for an update
/// that has no old row.
fn change(old: &str, new: &str) -> CaptureMessage {
    let op = match (old, new) {
        ("", _) => 0,
        (_, "") => 2,
        _ => 1,
    };
    let change = wire::Change {
        op,
        schema: "public".to_owned(),
        table: "users".to_owned(),
        old: fields(old),
        new: fields(new),
        unchanged: (op == 1 && !new.contains("bio"))
            .then(|| "bio".to_owned())
            .into_iter()
            .collect(),
    };
    CaptureMessage {
        change: Some(change),
        ..CaptureMessage::default()
    }
}

fn insert(id: i64) -> CaptureMessage {
    change("", &format!("id={id} name=ann bio=x"))
}

fn statement(schema: TableSchema) -> CaptureMessage {
    CaptureMessage {
        schemas: vec![schema],
        ..CaptureMessage::default()
    }
}

fn truncate(tables: &[&str]) -> CaptureMessage {
    let relations = tables.iter().map(|table| wire::Relation {
        schema: "public".to_owned(),
        table: (*table).to_owned(),
    });
    let truncate = wire::Truncate {
        relations: relations.collect(),
        ..Default::default()
    };
    CaptureMessage {
        truncate: Some(truncate),
        ..CaptureMessage::default()
    }
}

fn logical(prefix: &str, content: &'static str) -> CaptureMessage {
    let logical = wire::LogicalMessage {
        prefix: prefix.to_owned(),
        content: content.into(),
        ..Default::default()
    };
    CaptureMessage {
        logical: Some(logical),
        ..CaptureMessage::default()
    }
}

fn describe(event: &Event) -> String {
    let cells = |table: &Table, cells: &Cells| {
        let values = table
            .columns
            .iter()
            .zip(cells.iter())
            .map(|(column, cell)| {
                let mut out = String::new();
                match table.value(column, cell) {
                    None => out.push('?'),
                    Some(value) => text::write(&table.types, value, &mut out),
                }
                out
            });
        values.collect::<Vec<_>>().join(",")
    };
    match &event.body {
        Body::Row(row) => format!("{:?} {}", row.operation, cells(&row.table, row.cells())),
        Body::Message { prefix, .. } => format!("Message {prefix}"),
        Body::Truncate(name) => format!("Truncate {}", name.table),
        Body::Schema(table) => format!("Schema {}", table.name.table),
        Body::DumpEnd(name) => format!("DumpEnd {}", name.table),
    }
}

/// A collector that has the schema of `users`. Its messages have the LSNs 1, 2, 3 and so on.
struct Session {
    collector: Collector,
    lsn: u64,
}

impl Session {
    fn with(pairs: &[(&str, &str)], follows_schemas: bool, position: Option<u64>) -> Self {
        let collecting = Collecting {
            settings: Settings::parse(&options(pairs)).unwrap(),
            batching: Batching {
                rows: 4,
                bytes: 10_000,
                flush_interval: Duration::from_secs(5),
            },
            follows_schemas,
            fills_unchanged: follows_schemas,
            mask_key: Some(b"key".to_vec()),
        };
        let position = position.map(|lsn| Checkpoint::new(Lsn(lsn), 1));
        let mut collector = Collector::new(collecting, position);
        collector.tables.set(&users(), Carrier::Other);
        Self { collector, lsn: 0 }
    }

    fn new(pairs: &[(&str, &str)]) -> Self {
        Self::with(pairs, false, None)
    }

    fn push(&mut self, mut message: CaptureMessage) {
        message.checkpoint.get_or_insert_with(|| {
            self.lsn += 1;
            wire::Checkpoint {
                lsn: self.lsn,
                seq: 1,
                data: Bytes::new(),
            }
        });
        let batch = CaptureMessage {
            batch: Some(CaptureBatch {
                messages: vec![message],
            }),
            ..CaptureMessage::default()
        };
        let mut frame = vec![0];
        frame.put_u32(batch.encoded_len().try_into().unwrap());
        frame.extend(batch.encode_to_vec());
        let delivery = frames::parse(&frame.into()).unwrap();
        self.collector.push(&delivery, Duration::ZERO);
    }

    fn work(&mut self, messages: impl IntoIterator<Item = CaptureMessage>) -> Vec<Work> {
        messages.into_iter().for_each(|message| self.push(message));
        std::iter::from_fn(|| self.collector.take(Duration::MAX).ok().flatten()).collect()
    }

    /// Returns the batches, with `; ` between their events.
    fn batches(&mut self, messages: impl IntoIterator<Item = CaptureMessage>) -> Vec<String> {
        let work = self
            .work(messages)
            .into_iter()
            .filter(|it| !it.batch.events.is_empty());
        let batches = work.map(|it| it.batch.events.iter().map(describe).collect::<Vec<_>>());
        batches.map(|events| events.join("; ")).collect()
    }

    fn events(&mut self, old: &str, new: &str) -> String {
        self.batches([change(old, new)]).concat()
    }

    fn requests(&mut self, messages: impl IntoIterator<Item = CaptureMessage>) -> Vec<String> {
        let requests = self
            .work(messages)
            .into_iter()
            .flat_map(|work| work.requests);
        let name = |it: Request| it.table.map_or("*".to_owned(), |name| name.table);
        requests.map(name).collect()
    }

    fn failure(&mut self) -> SinkError {
        self.collector.take(Duration::MAX).unwrap_err()
    }
}

#[test]
fn a_changed_key_is_a_delete_and_an_insert_in_one_batch() {
    let messages = [
        insert(1),
        insert(2),
        insert(3),
        change("id=1", "id=9 name=bob"),
        insert(4),
    ];
    let batches = Session::new(&[]).batches(messages);
    assert!(
        batches[0].ends_with("Insert 3,ann,x; Delete 1,?,?; Insert 9,bob,?"),
        "{batches:?}"
    );
    assert_eq!(batches[1], "Insert 4,ann,x");
}

#[test]
fn an_old_row_is_whole_only_if_the_stream_proves_it() {
    let mut session = Session::new(&[]);
    assert_eq!(session.events("id=1", ""), "Delete 1,?,?");
    assert_eq!(session.events("id=1 bio=x", ""), "Delete 1,,x");
    session.push(statement(TableSchema {
        full_identity: true,
        ..users()
    }));
    assert_eq!(session.events("id=1", ""), "Delete 1,?,?");
}

#[test]
fn changes_in_the_target_are_skipped_but_acknowledged() {
    let mut session = Session::with(&[], false, Some(2));
    let work = session.work([insert(1), truncate(&["users"]), insert(3)]);
    let [
        Work {
            batch,
            ack: Some(ack),
            ..
        },
    ] = &work[..]
    else {
        panic!("{work:?}");
    };
    assert_eq!(
        batch.events.iter().map(describe).collect::<Vec<_>>(),
        ["Insert 3,ann,x"]
    );
    assert_eq!(
        (batch.position, ack.kind),
        (Some(ack.checkpoint), AckKind::UpTo)
    );
}

#[test]
fn a_dump_range_that_is_older_than_the_target_is_rejected() {
    let dumped = |range, position, data: &'static [u8]| CaptureMessage {
        checkpoint: Some(wire::Checkpoint {
            lsn: 0,
            seq: range,
            data: data.into(),
        }),
        dump_position: position,
        ..change("-", "id=1 name=ann bio=x")
    };
    let mut session = Session::with(&[], false, Some(50));
    let rows = [
        dumped(7, 50, &[0, 0, 0, 1]),
        dumped(7, 50, &[1]),
        dumped(8, 51, &[1]),
    ];
    let mut mark = bytes::BytesMut::new();
    let dump_id = "d-4".to_owned();
    push_mark(
        &mut mark,
        wire::DumpMark {
            dump_id,
            ..Default::default()
        },
    );
    session
        .collector
        .push(&frames::parse(&mark.freeze()).unwrap(), Duration::ZERO);
    let work = session.work(rows);
    assert_eq!(session.collector.take_rejected_ranges(), [7]);
    let [event] = &work[0].batch.events[..] else {
        panic!("{work:?}");
    };
    assert_eq!(describe(event), "Read 1,ann,x");
    let versions = [
        Checkpoint::new(Lsn(50), 1_000_000),
        dump_version(DumpId(3), Lsn(51)),
        event.version,
        dump_version(DumpId(5), Lsn(51)),
        Checkpoint::new(Lsn(51), 0),
    ];
    assert!(versions.is_sorted_by(|a, b| a < b), "{versions:?}");
    assert_eq!(work[0].batch.position, Some(Checkpoint::new(Lsn(50), 1)));
    assert_eq!(work[0].ack.unwrap().kind, AckKind::UpToRow(ALL_ROWS));
}

#[test]
fn a_batch_is_due_after_the_flush_interval_or_when_it_is_full() {
    let mut session = Session::new(&[]);
    session.push(insert(1));
    assert!(
        session
            .collector
            .take(Duration::from_secs(4))
            .unwrap()
            .is_none()
    );
    assert!(
        session
            .collector
            .take(Duration::from_secs(5))
            .unwrap()
            .is_some()
    );
    session.push(change(
        "",
        &format!("id=1 name=ann bio={}", "x".repeat(10_000)),
    ));
    assert!(!session.collector.has_room());
    assert!(session.collector.take(Duration::ZERO).unwrap().is_some());
    assert!(session.collector.has_room());
}

#[test]
fn statements_and_new_schemas_end_the_batch() {
    let narrower = TableSchema {
        origin: Origin::Catalog.into(),
        ..schema("users", 1, &[("id", INT8)])
    };
    let messages = [
        insert(1),
        truncate(&["users", "other"]),
        insert(2),
        statement(users()),
        insert(3),
        CaptureMessage {
            schemas: vec![narrower],
            ..change("", "id=4")
        },
    ];
    assert_eq!(
        Session::with(&[("tables", "users")], true, None).batches(messages),
        [
            "Insert 1,ann,x",
            "Truncate users",
            "Insert 2,ann,x",
            "Schema users",
            "Insert 3,ann,x",
            "Insert 4"
        ]
    );
}

#[test]
fn a_catalog_schema_of_a_delete_is_trusted_only_for_the_key() {
    let mut session = Session::new(&[]);
    let schemas = vec![TableSchema {
        origin: Origin::Catalog.into(),
        ..users()
    }];
    let work = session.work([
        CaptureMessage {
            schemas,
            ..change("id=1", "")
        },
        insert(2),
    ]);
    let exactness = work
        .iter()
        .flat_map(|it| &it.batch.events)
        .map(|event| match &event.body {
            Body::Row(row) => Some(row.table.exactness),
            Body::Message { .. } | Body::Truncate(_) | Body::Schema(_) | Body::DumpEnd(_) => None,
        });
    assert_eq!(
        exactness.flatten().collect::<Vec<_>>(),
        [Exactness::Key, Exactness::Columns]
    );
}

#[test]
fn a_row_that_leaves_the_filter_is_deleted() {
    let mut session = Session::new(&[("filter", "public.users: name = 'ann'; users: id < 10")]);
    for (old, new, expected) in [
        ("", "id=1 name=ann bio=x", "Insert 1,ann,x"),
        ("", "id=1 name=bob bio=x", ""),
        ("", "id=1 name=NULL bio=x", ""),
        ("-", "id=1 name=ann", "Update 1,ann,?"),
        ("-", "id=1 name=bob", "Delete 1,?,?"),
        ("-", "id=11 name=bob", ""),
        ("id=1", "id=11 name=ann", "Delete 1,?,?"),
        ("id=11", "id=1 name=ann bio=x", "Insert 1,ann,x"),
        ("id=1 name=bob", "id=1 name=cat bio=x", ""),
        ("id=1 name=bob", "id=1 name=ann bio=x", "Insert 1,ann,x"),
        ("id=1", "", "Delete 1,?,?"),
        ("id=1 name=bob", "", ""),
    ] {
        assert_eq!(session.events(old, new), expected, "{old} -> {new}");
    }
}

#[test]
fn a_rejected_row_halts_after_the_earlier_rows_or_becomes_a_dead_letter() {
    for policy in [("filter", "users: bio = 'x'"), ("unchanged", "reject")] {
        let messages = || [insert(1), change("-", "id=1 name=ann"), insert(2)];
        let mut session = Session::new(&[policy]);
        let work = session.work(messages());
        assert_eq!(
            (work.len(), work[0].ack.unwrap().checkpoint.lsn),
            (1, Lsn(1))
        );
        assert!(session.failure().message.contains("REPLICA IDENTITY FULL"));
        let work = Session::new(&[policy, ("dead_letter", "file:///x")]).work(messages());
        assert_eq!(
            (work[0].dead_letters.len(), work[0].batch.events.len()),
            (1, 2)
        );
    }
}

#[test]
fn columns_are_selected_and_masked_after_the_filter() {
    // HMAC-SHA256 of "ann" and of "1", with the key "key".
    let ann = "9d77c3180ff81edfbc099a7e91843e415e1f4b0e1aa641c00fba6bd4b0d4dd91";
    let one = "6da91fb91517be1f5cdcf3af91d7d40c717dd638a306157606fb2e584f7ae926";
    for (name, value, expected) in [
        ("columns", "public.users.bio", "Insert 1,x".to_owned()),
        ("columns", "public.other.bio", "Insert 1,ann,x".to_owned()),
        (
            "exclude_columns",
            "*.*.name, *.*.none",
            "Insert 1,x".to_owned(),
        ),
        ("mask", "public.users.name=null", "Insert 1,,x".to_owned()),
        (
            "mask",
            "public.users.\"name\"='a,b=''c'''",
            "Insert 1,a,b='c',x".to_owned(),
        ),
        (
            "mask",
            "public.users.name=hash, public.users.id=hash",
            format!("Insert {one},{ann},x"),
        ),
    ] {
        let rules = [
            (name, value),
            ("mask_key", "env:K"),
            ("filter", "users: name = 'ann'"),
        ];
        assert_eq!(
            Session::new(&rules).batches([insert(1)]),
            [expected],
            "{value}"
        );
    }
    let mut session = Session::new(&[("mask", "public.users.name=hash"), ("mask_key", "env:K")]);
    assert_eq!(
        session.events("id=1 name=ann", ""),
        format!("Delete 1,{ann},")
    );
}

#[test]
fn a_rule_that_cannot_apply_halts_the_sink() {
    for (name, value, hint) in [
        ("mask", "public.users.email=null", "no column \"email\""),
        (
            "exclude_columns",
            "public.users.email",
            "no column \"email\"",
        ),
        ("filter", "users: email = 'a'", "no column \"email\""),
        ("mask", "public.users.id=null", "key column"),
        ("exclude_columns", "*.*.id", "key column"),
    ] {
        let mut session = Session::new(&[(name, value)]);
        assert!(session.work([insert(1)]).is_empty());
        let error = session.failure();
        assert!(
            error.code.code == "PGC-K13" && error.message.contains(hint),
            "{error}"
        );
    }
}

#[test]
fn a_truncate_follows_the_policy() {
    let messages = || [insert(1), truncate(&["users"])];
    assert_eq!(
        Session::new(&[("truncate", "ignore")]).batches(messages()),
        ["Insert 1,ann,x"]
    );
    let mut session = Session::new(&[("truncate", "halt")]);
    assert_eq!(
        session.work(messages())[0].ack.unwrap().checkpoint.lsn,
        Lsn(1)
    );
    assert_eq!(session.failure().code.code, "PGC-K14");
}

#[test]
fn only_the_applications_messages_are_forwarded_and_only_on_request() {
    let messages = || [logical("outbox", "a"), logical("pgcapture.other", "b")];
    assert_eq!(Session::new(&[]).batches(messages()), [""; 0]);
    assert_eq!(
        Session::new(&[("messages", "true")]).batches(messages()),
        ["Message outbox"]
    );
}

#[test]
fn gaps_and_rewritten_tables_need_a_resync() {
    let gap = CaptureMessage {
        gap: Some(wire::Gap {
            to_lsn: 90,
            ..Default::default()
        }),
        ..CaptureMessage::default()
    };
    let work = Session::new(&[("resync", "manual")]).work([gap]);
    let request = &work[0].requests[0];
    assert_eq!(
        (&request.table, request.after, request.is_approved),
        (&None, Lsn(90), false)
    );
    let stale = logical("pgcapture.table_stale", "public\0users_2030\0");
    let work = Session::new(&[("tables", "users")]).work([stale]);
    assert_eq!(work[0].rewritten[0].0.name, TableName::public("users_2030"));
}

#[test]
fn a_gap_starts_a_dump_only_once_its_end_is_known() {
    for (to_lsn, is_approved) in [(0, false), (90, true)] {
        let gap = CaptureMessage {
            gap: Some(wire::Gap {
                to_lsn,
                ..Default::default()
            }),
            ..CaptureMessage::default()
        };
        let work = Session::new(&[]).work([gap]);
        assert_eq!(work[0].requests[0].is_approved, is_approved);
    }
}

#[test]
fn a_rename_that_would_escape_a_rule_halts_the_sink() {
    let renamed = || {
        statement(TableSchema {
            table: "users_old".to_owned(),
            ..users()
        })
    };
    for rule in [
        ("mask", "public.users.name=null"),
        ("filter", "users: id > 0"),
    ] {
        let mut session = Session::new(&[rule]);
        assert!(session.work([renamed()]).is_empty());
        assert!(
            session
                .failure()
                .message
                .contains("public.users was renamed")
        );
    }
    let mut session = Session::new(&[("mask", "public.users*.name=null")]);
    assert_eq!(session.requests([renamed()]), ["users_old"]);
}

#[test]
fn a_renamed_or_replaced_table_needs_a_resync_unless_the_sink_follows_schemas() {
    let renamed = TableSchema {
        table: "people".to_owned(),
        ..users()
    };
    let replaced = TableSchema { oid: 2, ..users() };
    for (schema, name) in [(renamed, "people"), (replaced, "users")] {
        assert_eq!(
            Session::new(&[]).requests([statement(schema.clone())]),
            [name]
        );
        let work = Session::with(&[], true, None).work([statement(schema)]);
        assert!(work[0].requests.is_empty());
        assert_eq!(work[0].moved[0].name, TableName::public(name));
    }
}

#[test]
fn only_a_vanished_enum_label_needs_a_resync() {
    let labelled = |labels: &[&str]| {
        let mut schema = schema("moods", 5, &[("id", INT8), ("mood", 20_000)]);
        schema.columns[1].enum_labels = labels.iter().map(|it| (*it).to_owned()).collect();
        statement(schema)
    };
    let mut session = Session::new(&[]);
    assert_eq!(
        session.requests([labelled(&["a"]), labelled(&["a", "b"])]),
        [""; 0]
    );
    assert_eq!(session.requests([labelled(&["c", "b"])]), ["moods"]);
}

#[test]
fn rules_that_match_no_column_or_not_a_new_table_are_found() {
    let pairs = [
        ("mask", "*.users.name=null"),
        ("exclude_columns", "*.*.pasword"),
    ];
    let rules = Settings::parse(&options(&pairs)).unwrap().rules;
    assert_eq!(rules.unmatched_columns(&[users()]), ["*.*.pasword"]);
    let rules = Settings::parse(&options(&pairs[..1])).unwrap().rules;
    assert!(rules.is_exempt(&TableName::public("users_2030")));
    assert!(!rules.is_exempt(&TableName::public("users")));
    assert!(!Rules::default().is_exempt(&TableName::public("users")));
}

#[test]
fn an_unknown_enum_label_fails_the_check_but_not_a_running_sink() {
    let mut moods = schema("moods", 5, &[("id", INT8), ("mood", 20_000)]);
    moods.columns[1].enum_labels = vec!["sad".to_owned()];
    let mut session = Session::new(&[("filter", "moods: mood not in ('sad', 'glad')")]);
    assert!(session.collector.preview(&moods).is_ok());
    let error = session.collector.check(&moods).unwrap_err();
    assert!(error.message.contains("no label 'glad'"), "{error}");
    moods.columns[1].enum_labels.push("glad".to_owned());
    assert!(session.collector.check(&moods).is_ok());
}

#[test]
fn a_row_that_may_enter_the_filter_without_its_values_is_reported() {
    let (by_name, by_key) = (
        ("filter", "users: name = 'ann'"),
        ("filter", "users: id < 10"),
    );
    let without_bio = ("exclude_columns", "*.*.bio");
    for (pairs, old, new, is_reported) in [
        (&[by_name][..], "-", "id=1 name=ann", true),
        (&[by_name], "id=2", "id=1 name=ann", true),
        (&[by_name], "-", "id=1 name=ann bio=x", false),
        (&[by_name], "id=1 name=bob bio=x", "id=1 name=ann", false),
        (&[by_name, without_bio], "-", "id=1 name=ann", false),
        (&[by_key], "-", "id=1 name=ann", false),
        (&[by_key], "id=11", "id=1 name=ann", true),
        (&[], "-", "id=1 name=ann", false),
    ] {
        let work = Session::new(pairs).work([change(old, new)]);
        assert_eq!(
            work[0].incomplete.len(),
            usize::from(is_reported),
            "{pairs:?} {old} {new}"
        );
        let work = Session::with(pairs, true, None).work([change(old, new)]);
        assert!(work[0].incomplete.is_empty());
    }
}

#[test]
fn an_insert_without_its_toasted_values_is_reported() {
    let mut insert = change("", "id=1 name=ann");
    insert.change.as_mut().unwrap().unchanged = vec!["bio".to_owned()];
    assert_eq!(Session::new(&[]).work([insert])[0].incomplete.len(), 1);
}

/// An insert whose `bio` is an array of `count` numbers with 10,000 zeros each.
fn insert_numbers(session: &mut Session, count: i32) -> CaptureMessage {
    let columns = [("id", INT8), ("name", TEXT), ("bio", 1231)];
    let tables = &mut session.collector.tables;
    tables.set(&schema("users", 1, &columns), Carrier::Other);
    let header = [1, 0, 1700, count, 1].map(i32::to_be_bytes).concat();
    let number = [0, 10, 1, 2_500, 0, 0, 1].map(i16::to_be_bytes).concat();
    let array = [header, number.repeat(count.try_into().unwrap())].concat();
    let mut message = insert(1);
    let bio = &mut message.change.as_mut().unwrap().new[2];
    (bio.oid, bio.value) = (1231, Some(field::Value::Binary(array.into())));
    message
}

#[test]
fn the_text_of_numbers_counts_towards_the_size_of_a_batch() {
    let mut session = Session::new(&[]);
    let message = insert_numbers(&mut session, 2);
    assert_eq!(session.batches(vec![message; 3]).len(), 3);
}

#[test]
fn a_row_whose_text_is_too_long_is_rejected_unless_the_sink_omits_the_column() {
    let run = |pairs: &[(&str, &str)]| {
        let mut session = Session::new(pairs);
        let message = insert_numbers(&mut session, 200);
        (session.work([message]).pop(), session)
    };
    let hashed = [("mask", "public.users.bio=hash"), ("mask_key", "env:K")];
    for (pairs, value) in [(&[][..], "\\x0000000100000000000006a4"), (&hashed, "?")] {
        let error = run(pairs).1.failure();
        assert_eq!(error.code.code, "PGC-K12");
        assert!(error.message.contains("the column \"bio\""), "{error}");
        assert!(error.message.ends_with("2 times as large"), "{error}");
        let (work, _) = run(&[pairs, &[("dead_letter", "file:///dead")]].concat());
        let work = work.unwrap();
        let letter = describe(&work.dead_letters[0].event);
        assert!(letter.starts_with(&format!("Insert 1,ann,{value}")));
        assert!(work.batch.events.is_empty());
    }
    let mut session = Session::new(&[]);
    session.collector.limit_batch_bytes(2 << 20);
    let message = insert_numbers(&mut session, 200);
    assert_eq!(session.batches(vec![message]).len(), 1);
    for (option, count) in [
        (("exclude_columns", "public.users.bio"), 1),
        (("mask", "public.users.bio=null"), 1),
        (("filter", "public.users: id > 1"), 0),
    ] {
        assert_eq!(run(&[option]).0.unwrap().batch.events.len(), count);
    }
}
