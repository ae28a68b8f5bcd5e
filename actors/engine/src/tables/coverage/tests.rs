//! Tests of table coverage for all kinds of tables and publications.

use super::{fixtures::*, *};

fn pattern(text: &str) -> TablePattern {
    TablePattern::parse(text).unwrap()
}

fn spec(tables: &[&str], excludes: &[&str]) -> TableSpec {
    TableSpec {
        tables: tables.iter().copied().map(pattern).collect(),
        excludes: excludes.iter().copied().map(pattern).collect(),
    }
}

fn partitioned(oid: u32, name: &str) -> Table {
    Table {
        kind: TableKind::Partitioned,
        ..table(oid, name)
    }
}

fn under(parent: u32, table: Table) -> Table {
    Table {
        parent: Some(parent),
        ..table
    }
}

fn keyless(table: Table) -> Table {
    Table {
        identity: Identity::default(),
        ..table
    }
}

fn full(table: Table) -> Table {
    let identity = Identity {
        setting: IdentitySetting::Full,
        ..Identity::default()
    };
    Table { identity, ..table }
}

fn addable(coverage: &Coverage) -> Vec<&str> {
    coverage.addable().map(|name| name.table.as_str()).collect()
}

fn captured(coverage: &Coverage) -> Vec<&str> {
    let captured = coverage.captured.iter();
    captured.map(|it| it.table.table.as_str()).collect()
}

fn unrequested(coverage: &Coverage) -> Vec<&str> {
    let tables = coverage.unrequested.iter();
    tables.map(|it| it.table.as_str()).collect()
}

/// `orders` is partitioned by year, and its partition `orders_1` by month.
fn orders() -> Vec<Table> {
    vec![
        partitioned(1, "orders"),
        under(1, partitioned(2, "orders_1")),
        under(2, table(3, "orders_1_a")),
        under(1, table(4, "orders_2")),
    ]
}

#[test]
fn a_partitioned_table_with_a_key_is_captured_as_a_whole() {
    let all = spec(&["public.*"], &[]);
    let found = evaluate(None, &all, &orders());
    assert_eq!(addable(&found), ["orders"]);
    assert!(found.split.is_empty());
    let found = evaluate(Some(&publication(&[1])), &all, &orders());
    assert_eq!(captured(&found), ["orders"]);
    assert_eq!(found.captured[0].label, Some(name("orders")));
    assert!(found.missing.is_empty() && found.unrequested.is_empty());
    let by_leaf = Publication {
        via_root: false,
        ..publication(&[1])
    };
    let found = evaluate(Some(&by_leaf), &all, &orders());
    assert_eq!(found.captured[0].label, None);
}

#[test]
fn an_excluded_partition_is_left_out() {
    let without = spec(&["orders"], &["orders_1_a"]);
    let found = evaluate(None, &without, &orders());
    assert_eq!(addable(&found), ["orders_2"]);
    assert_eq!(found.split.len(), 2);
    let why = SplitReason::Excluded(name("orders_1_a"));
    assert!(found.split.iter().all(|split| split.reason == why));
    // If the whole table is already published, a single partition cannot be excluded.
    let found = evaluate(Some(&publication(&[1])), &without, &orders());
    assert_eq!(
        (captured(&found), unrequested(&found)),
        (vec!["orders"], vec!["orders_1_a"])
    );
    // Excluding a partitioned table also excludes its partitions.
    let found = evaluate(None, &spec(&["public.*"], &["orders"]), &orders());
    assert_eq!(addable(&found), [""; 0]);
}

#[test]
fn individual_partitions_can_be_selected() {
    let one = spec(&["orders_2"], &[]);
    assert_eq!(addable(&evaluate(None, &one, &orders())), ["orders_2"]);
    let found = evaluate(Some(&publication(&[1])), &one, &orders());
    assert_eq!(
        (captured(&found), unrequested(&found)),
        (vec!["orders_2"], vec!["orders_1_a"])
    );
    assert_eq!(found.captured[0].label, Some(name("orders")));
}

/// Partitions created later would have no replica identity, and the application's UPDATE would fail
/// on them.
#[test]
fn a_partitioned_table_without_key_is_captured_partition_by_partition() {
    let tables = [
        full(partitioned(1, "log")),
        under(1, full(table(2, "log_1"))),
        under(1, keyless(table(3, "log_2"))),
    ];
    let found = evaluate(None, &spec(&["log"], &[]), &tables);
    assert_eq!(addable(&found), ["log_1"]);
    assert_eq!(found.split[0].reason, SplitReason::NoKey);
    let left_out = found
        .missing
        .iter()
        .find(|it| it.reason != MissingReason::NotPublished);
    let left_out = left_out.unwrap();
    assert_eq!(
        (&left_out.table, &left_out.reason),
        (&name("log_2"), &MissingReason::NoIdentity)
    );
    let help = "ALTER TABLE \"public\".\"log_2\" REPLICA IDENTITY FULL;";
    assert_eq!(left_out.help.as_deref(), Some(help));
    let found = evaluate(None, &spec(&["log"], &[]), &tables[..1]);
    assert_eq!(found.missing[0].reason, MissingReason::NoPartition);
    // A publication of inserts only needs no replica identity.
    let inserts = Publication {
        updates: false,
        deletes: false,
        ..publication(&[])
    };
    let found = evaluate(Some(&inserts), &spec(&["log"], &[]), &tables);
    assert_eq!(addable(&found), ["log"]);
}

#[test]
fn the_replica_identity_of_each_partition_is_checked() {
    let mut tables = orders();
    tables[2].identity.setting = IdentitySetting::Nothing;
    let found = evaluate(None, &spec(&["orders"], &[]), &tables);
    assert_eq!(addable(&found), ["orders_2"]);
    assert_eq!(
        found.split[0].reason,
        SplitReason::Identity(name("orders_1_a"))
    );
    let help = "ALTER TABLE \"public\".\"orders_1_a\" REPLICA IDENTITY DEFAULT;";
    let left_out = found
        .missing
        .iter()
        .find(|it| it.help.as_deref() == Some(help));
    assert_eq!(left_out.unwrap().reason, MissingReason::NoIdentity);
    // If the table is published anyway, the partition is reported as breaking the application's
    // writes.
    let found = evaluate(Some(&publication(&[1])), &spec(&["orders"], &[]), &tables);
    let harmed = vec![(name("orders_1_a"), Some(help.to_owned()))];
    assert_eq!(found.captured[0].write_blocked, harmed);
}

#[test]
fn every_uncapturable_table_has_a_reason_and_a_fix() {
    let named = |name: &str| format!("\"public\".\"{name}\"");
    let other = Some("app".to_owned());
    let tables = [
        Table {
            foreign_owner: other,
            ..table(1, "a")
        },
        Table {
            is_logged: false,
            ..table(2, "b")
        },
        Table {
            kind: TableKind::Foreign,
            ..table(3, "c")
        },
        keyless(table(4, "d")),
        table(5, "e"),
    ];
    let found = evaluate(Some(&publication(&[])), &spec(&["public.*"], &[]), &tables);
    let found: Vec<_> = found
        .missing
        .into_iter()
        .map(|it| (it.reason, it.help))
        .collect();
    let add = |name| {
        Some(format!(
            "ALTER PUBLICATION \"p\" ADD TABLE ONLY {};",
            named(name)
        ))
    };
    let alter = |name, what| Some(format!("ALTER TABLE {} {what};", named(name)));
    assert_eq!(
        found,
        [
            (MissingReason::OtherOwner("app".to_owned()), add("a")),
            (MissingReason::Unlogged, alter("b", "SET LOGGED")),
            (MissingReason::Foreign, None),
            (
                MissingReason::NoIdentity,
                alter("d", "REPLICA IDENTITY FULL")
            ),
            (MissingReason::NotPublished, add("e")),
        ]
    );
}

#[test]
fn generated_columns_make_an_identity_unusable_only_where_postgres_does() {
    let identity = |setting, primary, generated| Identity {
        setting,
        primary,
        generated,
        ..Identity::default()
    };
    let made = Generated::Stored;
    for (identity, usable, usable_when_published) in [
        (
            identity(IdentitySetting::Primary, Key::Usable, made),
            true,
            true,
        ),
        (
            identity(IdentitySetting::Primary, Key::Generated, made),
            false,
            true,
        ),
        (
            identity(IdentitySetting::Full, Key::Usable, made),
            false,
            true,
        ),
        (
            identity(IdentitySetting::Full, Key::Usable, Generated::Virtual),
            false,
            false,
        ),
        (
            identity(IdentitySetting::Full, Key::Missing, Generated::None),
            true,
            true,
        ),
        (
            identity(IdentitySetting::Chosen, Key::Usable, Generated::None),
            false,
            false,
        ),
        (
            identity(IdentitySetting::Nothing, Key::Usable, Generated::None),
            false,
            false,
        ),
    ] {
        assert_eq!(identity.is_usable(false), usable, "{identity:?}");
        assert_eq!(
            identity.is_usable(true),
            usable_when_published,
            "{identity:?}"
        );
    }
    let own = publication(&[]);
    let fix_sql = |identity: Identity, publication| identity.fix_sql(&name("t"), publication);
    let keyed = identity(IdentitySetting::Full, Key::Usable, made);
    let text = "ALTER TABLE \"public\".\"t\" REPLICA IDENTITY DEFAULT;";
    assert_eq!(fix_sql(keyed, None).as_deref(), Some(text));
    let key = identity(IdentitySetting::Primary, Key::Generated, made);
    assert_eq!(fix_sql(key.clone(), None), None);
    let text = "ALTER PUBLICATION \"p\" SET (publish_generated_columns = stored);";
    assert_eq!(fix_sql(key.clone(), Some(&own)).as_deref(), Some(text));
    let spare = Identity {
        candidate_index: Some("i".to_owned()),
        ..key
    };
    let text = "ALTER TABLE \"public\".\"t\" REPLICA IDENTITY USING INDEX \"i\";";
    assert_eq!(fix_sql(spare, None).as_deref(), Some(text));
}

#[test]
fn a_publication_is_used_unchanged_when_no_tables_are_specified() {
    let tables = [table(1, "a"), table(2, "b"), keyless(table(3, "c"))];
    let found = evaluate(Some(&publication(&[1])), &TableSpec::default(), &tables);
    assert_eq!((captured(&found), found.missing.len()), (vec!["a"], 0));
    let all = Publication {
        all_tables: true,
        excepted: BTreeSet::from([1]),
        ..publication(&[])
    };
    let found = evaluate(Some(&all), &TableSpec::default(), &tables);
    assert_eq!(captured(&found), ["b", "c"]);
    assert_eq!(found.captured[1].write_blocked.len(), 1);
    let schema = Publication {
        schemas: BTreeSet::from(["public".to_owned()]),
        ..publication(&[])
    };
    let found = evaluate(Some(&schema), &spec(&["a"], &[]), &tables);
    assert_eq!(
        (captured(&found), unrequested(&found)),
        (vec!["a"], vec!["b", "c"])
    );
}

#[test]
fn pgcapture_tables_are_added_along_with_the_selected_tables() {
    let own = |oid, table_name: &str| {
        let mut table = table(oid, table_name);
        table.name.schema = "pgcapture".to_owned();
        table
    };
    let tables = [own(1, "ddl_logs"), own(2, "sources"), table(3, "a")];
    let found = evaluate(None, &spec(&["*.*"], &["pgcapture.*"]), &tables);
    assert_eq!(addable(&found), ["ddl_logs", "a"]);
    let found = evaluate(None, &spec(&["pgcapture.*"], &[]), &tables);
    assert_eq!(found.unmatched, ["pgcapture.*"]);
}

#[test]
fn publication_changes_are_the_difference_between_members_and_selection() {
    let mut tables = orders();
    tables.extend([table(5, "a"), table(6, "b"), keyless(table(7, "c"))]);
    let change = |members: &[u32], tables_wanted: &[&str], excludes: &[&str]| {
        let wanted = spec(tables_wanted, excludes);
        let changes = changes(&publication(members), &wanted, &tables);
        let names = |tables: Vec<TableName>| -> Vec<_> {
            tables.into_iter().map(|name| name.table).collect()
        };
        (names(changes.add).join(" "), names(changes.drop).join(" "))
    };
    let pair = |add: &str, drop: &str| (add.to_owned(), drop.to_owned());
    assert_eq!(change(&[1, 5], &["public.*"], &[]), pair("b", ""));
    assert_eq!(change(&[1, 5], &["b"], &[]), pair("b", "orders a"));
    assert_eq!(
        change(&[1, 5], &["orders"], &["orders_2"]),
        pair("orders_1", "orders a")
    );
    // A published table without a replica identity is reported, but not dropped from the
    // publication.
    assert_eq!(change(&[7], &["c"], &[]), pair("", ""));
    assert_eq!(change(&[5], &[], &["a"]), pair("", ""));
    let changes = Changes {
        add: vec![name("a"), name("b")],
        drop: vec![name("c")],
    };
    assert_eq!(
        changes.statements("p"),
        [
            "ALTER PUBLICATION \"p\" ADD TABLE ONLY \"public\".\"a\", ONLY \"public\".\"b\"",
            "ALTER PUBLICATION \"p\" DROP TABLE ONLY \"public\".\"c\"",
        ]
    );
}

#[test]
fn a_table_is_unselected_only_if_its_rows_are_neither_requested_nor_published() {
    let unlogged = Table {
        is_logged: false,
        ..table(7, "unlogged")
    };
    let tables = [
        table(1, "wanted"),
        table(2, "wanted_but_excluded"),
        partitioned(3, "published"),
        under(3, table(4, "published_part")),
        partitioned(5, "other"),
        under(5, table(6, "other_part")),
        unlogged,
    ];
    let spec = spec(&["public.wanted*"], &["public.*excluded"]);
    let found = unselected(&publication(&[3]), &spec, &tables);
    assert_eq!(Vec::from_iter(found.iter().map(|it| it.oid)), [2, 6]);
}
