//! Tests of renames, new keys and other statements.

use super::*;

/// A statement that renames a table which the session has not seen.
fn rename(from: &str, to: &str) -> CaptureMessage {
    let (former_schema, table) = from.split_once('.').unwrap();
    statement(TableSchema {
        former_name: Some(wire::Relation {
            schema: former_schema.to_owned(),
            table: table.to_owned(),
        }),
        ..schema(to, 9, &[("id", INT8), ("name", TEXT)])
    })
}

#[test]
fn a_statement_reports_the_rename_of_a_table_that_the_session_has_not_seen() {
    let (tables, mask) = (("tables", "public.*"), ("mask", "*.a.name=null"));
    for (pairs, follows, from, expected) in [
        (&[tables][..], false, "public.a", Some(true)),
        (&[tables], true, "public.a", None),
        (&[tables], true, "staging.b", Some(true)),
        (&[tables], true, ".b", Some(true)),
        (&[], true, ".b", None),
        (&[tables, mask], false, "staging.b", Some(false)),
        (&[mask], false, "public.detached", Some(false)),
    ] {
        let work = Session::with(pairs, follows, None).work([rename(from, "b")]);
        let is_approved = work[0].requests.first().map(|it| it.is_approved);
        assert_eq!(is_approved, expected, "{pairs:?} {follows} {from}");
    }
    let mut session = Session::new(&[mask]);
    assert!(session.work([rename("public.a", "b")]).is_empty());
    assert!(session.failure().message.contains("public.a was renamed"));
}

#[test]
fn the_rename_of_an_unseen_table_is_a_certain_move() {
    for follows in [true, false] {
        let work = Session::with(&[], follows, None).work([rename("public.a", "b")]);
        assert!(work[0].moved[0].is_certain);
        assert_eq!(work[0].moved[0].former_name, Some(TableName::public("a")));
    }
}

#[test]
fn a_move_from_an_unknown_schema_halts_if_it_may_escape_a_rule() {
    let mut session = Session::new(&[("mask", "app.b.name=null")]);
    assert!(session.work([rename(".b", "b")]).is_empty());
    assert!(session.failure().message.starts_with("public.b was moved"));
    for mask in [
        "*.b.name=null",
        "app.b.name=null, public.b.name=null",
        "app.other.name=null",
    ] {
        let mut session = Session::new(&[("mask", mask)]);
        assert_eq!(session.requests([rename(".b", "b")]), ["b"], "{mask}");
    }
}

#[test]
fn only_a_key_with_other_columns_needs_a_resync() {
    let keyed = |positions: [u32; 2]| {
        let mut table = users();
        [table.columns[0].key_position, table.columns[1].key_position] = positions;
        statement(table)
    };
    let mut session = Session::new(&[]);
    assert!(session.requests([keyed([0, 0]), keyed([1, 0])]).is_empty());
    assert_eq!(session.requests([keyed([0, 0]), keyed([2, 1])]), ["users"]);
}

#[test]
fn a_new_key_column_with_the_name_of_a_dropped_one_needs_a_resync() {
    let table = |columns: &[(&str, u32)], key_position| {
        let mut table = schema("t", 9, columns);
        table.columns[0].key_position = key_position;
        statement(table)
    };
    let steps = [
        table(&[("id", INT8), ("other", INT8)], 1),
        table(&[("other", INT8)], 0),
        table(&[("id", INT8)], 0),
        table(&[("id", INT8)], 1),
        table(&[("id", INT8), ("name", TEXT)], 1),
    ];
    assert_eq!(Session::new(&[]).requests(steps), ["t"]);
}

#[test]
fn a_key_type_that_prints_differently_needs_a_resync() {
    for (types, count) in [([1114, 1184], 1), ([650, 869], 1), ([23, INT8], 0)] {
        let steps = types.map(|oid| {
            let mut table = schema("t", 9, &[("id", oid)]);
            table.columns[0].base_type_oid = oid;
            statement(table)
        });
        assert_eq!(Session::new(&[]).requests(steps).len(), count, "{types:?}");
    }
}

#[test]
fn a_key_that_returns_needs_a_resync_only_if_rows_have_changed_without_it() {
    for follows in [false, true] {
        for rows in [0, 1] {
            let mut keyless = users();
            keyless.columns[0].key_position = 0;
            let mut session = Session::with(&[], follows, None);
            let mut steps = vec![statement(users()), statement(keyless)];
            steps.extend((0..rows).map(insert));
            steps.push(statement(users()));
            assert_eq!(
                session.requests(steps).len(),
                usize::from(rows > 0),
                "{follows}"
            );
        }
    }
}

#[test]
fn another_order_of_the_key_columns_needs_a_resync() {
    let steps = [[1, 2], [2, 1]].map(|positions| {
        let mut table = schema("t", 9, &[("a", INT8), ("b", INT8)]);
        for (column, position) in table.columns.iter_mut().zip(positions) {
            column.key_position = position;
        }
        statement(table)
    });
    assert_eq!(Session::new(&[]).requests(steps), ["t"]);
}

#[test]
fn truncating_the_recorded_statements_writes_nothing() {
    let mut message = truncate(&["ddl_logs", "users"]);
    message.truncate.as_mut().unwrap().relations[0].schema = OWN_SCHEMA.to_owned();
    assert_eq!(Session::new(&[]).batches([message]), ["Truncate users"]);
}

/// A row of `pgcapture.ddl_logs`.
pub(super) fn recorded(query: &str, schemas: Vec<TableSchema>) -> CaptureMessage {
    let mut message = change("", &format!("query={}", query.replace(' ', "\t")));
    let row = message.change.as_mut().unwrap();
    (row.schema, row.table) = (OWN_SCHEMA.to_owned(), "ddl_logs".to_owned());
    CaptureMessage { schemas, ..message }
}

#[test]
fn a_new_key_of_a_table_that_the_session_has_not_seen_needs_a_resync() {
    let add = ("ALTER TABLE t ADD PRIMARY KEY (id)", 1);
    for (steps, expected) in [
        (&[add][..], 1),
        (&[("ALTER TABLE t DROP CONSTRAINT t_pkey", 0), add], 1),
        (&[("ALTER TABLE t REPLICA IDENTITY USING INDEX i", 1)], 1),
        (&[("ALTER TABLE t RENAME n TO id", 1)], 1),
        (&[("ALTER TABLE t RENAME n TO name", 1)], 0),
        (
            &[("ALTER TABLE t ADD name text DEFAULT 'primary key'", 1)],
            0,
        ),
        (&[("CREATE TABLE t (id bigint, name text)", 0), add], 0),
    ] {
        let messages = steps.iter().map(|&(query, key_position)| {
            let mut table = schema("t", 9, &[("id", INT8), ("name", TEXT)]);
            table.columns[0].key_position = key_position;
            recorded(query, vec![table])
        });
        let requests = Session::new(&[]).requests(messages.clone());
        assert_eq!(requests.len(), expected, "{steps:?}");
        let requests = Session::with(&[], true, None).requests(messages);
        let is_followed = steps[0].0.contains("RENAME");
        assert_eq!(
            requests.len(),
            if is_followed { 0 } else { expected },
            "{steps:?}"
        );
    }
}

#[test]
fn a_schema_cannot_be_renamed_out_of_its_rules() {
    let mask = ("mask", "app.t.name=null");
    for (pairs, halts) in [
        (&[mask][..], true),
        (&[("mask", "app.t.name=null, shop.u.name=null")], true),
        (&[("mask", "app.t.name=null, shop.t.bio=null")], true),
        (&[("filter", "app.*: id > 1")], true),
        (&[("exclude_tables", "app.*")], true),
        (&[("exclude_tables", "*.t")], false),
        (&[mask, ("tables", "app.*")], false),
        (&[("mask", "*.t.name=null")], false),
        (&[("mask", "shop.t.name=null")], false),
    ] {
        let mut session = Session::new(pairs);
        session.push(recorded("ALTER SCHEMA app RENAME TO shop", Vec::new()));
        let result = session.collector.take(Duration::MAX);
        assert_eq!(result.is_err(), halts, "{pairs:?}");
    }
}

#[test]
fn a_type_that_the_source_no_longer_has_needs_a_resync() {
    let mut with_enum = users();
    (
        with_enum.columns[1].type_oid,
        with_enum.columns[1].base_type_oid,
    ) = (20_000, 0);
    let mut lost = Session::new(&[]);
    assert_eq!(lost.requests([statement(with_enum.clone())]), ["users"]);
    let mut following = Session::with(&[], true, None);
    assert_eq!(
        following.requests([statement(with_enum.clone())]),
        ["users"]
    );
    let mut known = Session::new(&[]);
    known.collector.add_types(vec![TypeLayout {
        oid: 20_000,
        kind: "e".to_owned(),
        ..TypeLayout::default()
    }]);
    assert!(known.requests([statement(with_enum)]).is_empty());
}

#[test]
fn a_rule_of_another_kind_does_not_replace_a_filter_or_a_column_list() {
    let mask = ("mask", "public.*.name=null");
    for (pairs, halts) in [
        (&[("filter", "app.b: id > 1"), mask][..], true),
        (&[("columns", "app.b.name"), mask], true),
        (&[("filter", "app.b: id > 1; public.*: id > 0")], true),
        (&[("filter", "app.b: id > 1; public.*: id > 1")], false),
    ] {
        let mut session = Session::new(pairs);
        session.push(rename("app.b", "b"));
        assert_eq!(
            session.collector.take(Duration::MAX).is_err(),
            halts,
            "{pairs:?}"
        );
    }
}

#[test]
fn an_enum_label_cannot_be_renamed_out_of_a_filter() {
    for (labels, filter, halts) in [
        ("'private' TO 'closed'", "mood <> 'private'", true),
        ("$x$private$x$ TO E'closed'", "mood <> 'private'", true),
        ("'it''s' TO 'closed'", "mood <> 'it''s'", true),
        ("'private' TO 'closed'", "mood <> 'closed'", false),
        (
            "'private' TO 'closed'",
            "mood NOT IN ('private', 'closed')",
            false,
        ),
    ] {
        let mut session = Session::new(&[("filter", &format!("t: {filter}"))]);
        session.push(recorded(
            &format!("ALTER TYPE app.mood RENAME VALUE {labels}"),
            Vec::new(),
        ));
        assert_eq!(
            session.collector.take(Duration::MAX).is_err(),
            halts,
            "{labels} {filter}"
        );
    }
}

fn keyless(mut table: TableSchema) -> TableSchema {
    table.columns[0].key_position = 0;
    table
}

#[test]
fn a_dropped_key_is_remembered_across_a_rename_and_a_row_with_the_later_key() {
    let renamed = TableSchema {
        table: "people".to_owned(),
        ..users()
    };
    let early_key = CaptureMessage {
        schemas: vec![users()],
        ..insert(1)
    };
    for (mut steps, expected) in [
        (vec![early_key, statement(users())], "users"),
        (
            vec![
                insert(1),
                statement(keyless(renamed.clone())),
                statement(renamed),
            ],
            "people",
        ),
    ] {
        steps.insert(0, statement(keyless(users())));
        assert_eq!(Session::with(&[], true, None).requests(steps), [expected]);
    }
}

#[test]
fn a_key_with_another_format_needs_a_resync_even_if_it_was_dropped_meanwhile() {
    let numeric = |precision: i32, scale: i32| (1700, (precision << 16) + scale + 4);
    for (before, after, count) in [
        ((1114, 3), (1114, -1), 1),
        ((1114, 0), (1114, 3), 0),
        ((1114, -1), (1184, -1), 1),
        ((1184, 6), (1184, -1), 0),
        (numeric(10, 0), (1700, -1), 1),
        (numeric(10, 2), numeric(12, 2), 0),
    ] {
        let [before, after] = [before, after].map(|(oid, modifier)| {
            let mut table = schema("t", 9, &[("id", oid)]);
            table.columns[0].type_modifier = modifier;
            table
        });
        let direct = vec![before.clone(), after.clone()];
        let dropped = vec![
            before.clone(),
            keyless(before),
            keyless(after.clone()),
            after,
        ];
        for steps in [direct, dropped] {
            let requests = Session::new(&[]).requests(steps.iter().cloned().map(statement));
            assert_eq!(requests.len(), count, "{steps:?}");
        }
    }
}

#[test]
fn a_table_that_is_excluded_by_name_cannot_be_renamed_into_the_sink() {
    for (excluded, halts) in [
        ("public.a", true),
        ("*.a", true),
        ("public.a*", false),
        ("app.a", false),
    ] {
        let mut session = Session::new(&[("exclude_tables", excluded)]);
        session.push(rename("public.a", "b"));
        assert_eq!(
            session.collector.take(Duration::MAX).is_err(),
            halts,
            "{excluded}"
        );
    }
}

/// A row of `pgcapture.ddl_logs` with these recorded effects.
fn with_effects(query: &str, effects: &str) -> CaptureMessage {
    let mut message = recorded(query, Vec::new());
    let row = message.change.as_mut().unwrap();
    row.new.extend(fields(&format!("effects={effects}")));
    message
}

#[test]
fn a_column_cannot_be_renamed_out_of_a_list_or_through_its_tables_type() {
    let (column, attribute) = (
        "ALTER TABLE t RENAME a TO b",
        "ALTER TYPE t RENAME ATTRIBUTE a TO b CASCADE",
    );
    for (rule, query, is_uncapturable, halts) in [
        (("columns", "*.t.a"), column, false, true),
        (("columns", "*.t.a, *.t.b"), column, false, false),
        (("mask", "*.typed.a=null"), column, false, false),
        (("mask", "*.typed.a=null"), attribute, false, true),
        (("mask", "*.typed.a=null"), attribute, true, false),
        (
            ("mask", "*.typed.a=null, *.other.b=null"),
            attribute,
            false,
            true,
        ),
        (
            ("mask", "*.typed.a=null, *.*.b=null"),
            attribute,
            false,
            false,
        ),
        (
            ("mask", "*.typed.a=null, *.typed.b=null"),
            attribute,
            false,
            false,
        ),
    ] {
        let effects = format!(
            r#"{{"objects":[{{"kind":"relation","schema":"public","name":"t","is_uncapturable":{is_uncapturable}}}]}}"#
        );
        let mut session = Session::new(&[rule]);
        session.push(with_effects(query, &effects));
        let code = session
            .collector
            .take(Duration::MAX)
            .err()
            .map(|it| it.code.code);
        assert_eq!(code, halts.then_some("PGC-K13"), "{rule:?} {query}");
    }
}

#[test]
fn a_detach_holds_the_named_parent_only_if_its_schemas_are_omitted() {
    for (schemas, count) in [(r#""schemas":[]"#, 0), (r#""schemas_incomplete":true"#, 1)] {
        let effects = format!(
            r#"{{"objects":[{{"kind":"relation","schema":"public","name":"mid"}}],{schemas}}}"#
        );
        let detach = with_effects("ALTER TABLE mid DETACH PARTITION leaf", &effects);
        assert_eq!(Session::new(&[]).requests([detach]).len(), count);
    }
}

#[test]
fn an_unknown_key_does_not_block_the_resync_that_a_sink_requests_itself() {
    for (follows_schemas, is_held) in [(true, false), (false, true)] {
        let table = schema("t", 9, &[("id", INT8)]);
        let add = recorded("ALTER TABLE t ADD PRIMARY KEY (id)", vec![table]);
        let work =
            Session::with(&[("mask", "*.users.name=null")], follows_schemas, None).work([add]);
        let request = work.iter().flat_map(|it| &it.requests).next().unwrap();
        assert_eq!((request.is_approved, request.is_held()), (false, is_held));
    }
}

#[test]
fn renaming_a_key_column_does_not_hide_rows_that_changed_without_the_key() {
    let mut renamed = users();
    renamed.columns[0].name = "user_id".to_owned();
    let steps = [
        statement(keyless(users())),
        insert(1),
        statement(keyless(renamed.clone())),
        statement(renamed),
    ];
    assert_eq!(Session::with(&[], true, None).requests(steps), ["users"]);
}
