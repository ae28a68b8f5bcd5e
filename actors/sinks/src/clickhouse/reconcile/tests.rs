//! The decisions for sequences of schemas.

use pgcapture_engine::sink::settings::Format;
use proptest::prelude::*;

use super::*;
use crate::testing::{column, name, table, target};

const NOW: PgTime = PgTime(1_000);
const INT4: u32 = 23;
const TEXT: u32 = 25;
const MONEY: u32 = 790;

/// The layouts of a database.
struct Database {
    layouts: Vec<Layout>,
    config: Config,
    commit_time: PgTime,
    revision: u32,
}

impl Database {
    fn with(table: &Table) -> Self {
        let target = target("clickhouse://host/shop", Format::Json, &[]);
        let mut database = Self {
            layouts: Vec::new(),
            config: Config::parse(&target).unwrap(),
            commit_time: PgTime(2_000),
            revision: 0,
        };
        assert_eq!(database.follow(table).resync, None);
        database
    }

    fn plan(&self, table: &Table) -> Plan {
        let context = Context {
            config: &self.config,
            years: Years::From1To9999,
            now: NOW,
            commit_time: Some(self.commit_time),
        };
        reconcile(&Vec::from_iter(&self.layouts), table, &context)
    }

    /// Applies the plan for a schema, and checks that a repeat would do nothing.
    fn follow(&mut self, table: &Table) -> Plan {
        let plan = self.plan(table);
        let mut layout = plan.layout.clone();
        self.revision += 1;
        layout.revision = self.revision;
        if layout.id == 0 {
            layout.id = self.revision;
        }
        self.layouts
            .retain(|it| it.id != layout.id && it.name != layout.name);
        self.layouts.push(layout.clone());
        let repeat = self.plan(table);
        assert_eq!((repeat.layout, repeat.resync), (layout, None));
        plan
    }
}

/// `t (id int4 PRIMARY KEY, …)` with these names, numbers and types.
fn exact(columns: &[(&str, u32, u32)]) -> Table {
    let columns = [("id", 1, INT4)].iter().chain(columns);
    table("t", columns.map(|it| column(it.0, it.1, it.2)).collect())
}

fn from_catalog(columns: &[(&str, u32, u32)]) -> Table {
    Table {
        exactness: Exactness::Columns,
        ..exact(columns)
    }
}

fn slots(plan: &Plan) -> Vec<(&str, u32)> {
    plan.layout
        .slots
        .iter()
        .map(|it| (it.source.name.as_str(), it.id))
        .collect()
}

const AB: &[(&str, u32, u32)] = &[("a", 2, TEXT), ("b", 3, TEXT)];
const BA: &[(&str, u32, u32)] = &[("b", 2, TEXT), ("a", 3, TEXT)];

#[test]
fn a_statement_matches_columns_by_number() {
    let mut database = Database::with(&from_catalog(AB));
    let swapped = database.follow(&exact(BA));
    assert_eq!(
        (slots(&swapped), swapped.resync),
        (vec![("id", 1), ("b", 2), ("a", 3)], None)
    );
    let added_again = database.follow(&exact(&[("b", 2, TEXT), ("a", 4, TEXT)]));
    assert_eq!(slots(&added_again), [("id", 1), ("b", 2), ("a", 4)]);
    assert_eq!(added_again.resync, None);
}

/// Returns the table as it is in the source's next incarnation.
fn switched(table: Table) -> Table {
    Table {
        incarnation: 1,
        ..table
    }
}

#[test]
fn column_numbers_from_before_a_switchover_are_not_compared() {
    // The table keeps its OID, and its columns move up into the place of a dropped one.
    let before = exact(&[("a", 3, TEXT), ("b", 4, TEXT)]);
    let without_a = switched(exact(&[("b", 3, TEXT)]));
    let plan = Database::with(&before).follow(&without_a);
    assert_eq!(slots(&plan), [("id", 1), ("b", 3)]);
    assert_eq!((plan.layout.id, plan.resync), (1, Some(SWITCHED)));

    // Once a row has shown the new numbers, a statement needs no resync.
    let mut database = Database::with(&before);
    let plan = database.follow(&switched(from_catalog(AB)));
    assert_eq!(plan.resync, Some(SWITCHED));
    let plan = database.follow(&without_a);
    assert_eq!(
        (slots(&plan), plan.resync),
        (vec![("id", 1), ("b", 3)], None)
    );

    let unchanged = Database::with(&exact(AB)).follow(&switched(from_catalog(AB)));
    assert_eq!((unchanged.layout.incarnation, unchanged.resync), (1, None));
}

#[test]
fn an_oid_from_before_a_switchover_identifies_no_table() {
    for (is_renamed, resync) in [(false, None), (true, Some(REPLACED))] {
        let other = Table {
            name: name("other"),
            is_renamed,
            ..switched(exact(&[("c", 2, TEXT)]))
        };
        let plan = Database::with(&exact(AB)).follow(&other);
        assert_eq!((plan.layout.id, plan.resync), (0, resync));
    }
}

#[test]
fn a_catalog_that_was_read_after_a_statement_is_not_trusted() {
    let mut database = Database::with(&from_catalog(AB));
    database.commit_time = PgTime(NOW.0 - 1);
    assert_eq!(database.follow(&exact(AB)).resync, Some(UNCERTAIN));

    let mut database = Database::with(&Table {
        oid: 7,
        ..from_catalog(AB)
    });
    database.commit_time = PgTime(NOW.0 - 1);
    let renamed = Table {
        name: name("t_old"),
        ..exact(AB)
    };
    assert_eq!(database.follow(&renamed).resync, Some(REPLACED));
}

#[test]
fn a_catalog_with_the_same_names_and_types_alters_nothing() {
    let mut relabelled = from_catalog(AB);
    relabelled.columns[1].enum_labels = vec!["new".to_owned()];
    let mut stored = exact(AB);
    stored.columns[1].enum_labels = vec!["old".to_owned()];
    let mut unknown = from_catalog(&[("b", 0, TEXT), ("a", 0, 0)]);
    unknown.oid = 0;
    for (later, resync) in [
        (unknown, None),
        (relabelled, Some(RELABELLED)),
        (from_catalog(BA), Some(UNCERTAIN)),
        (
            Table {
                oid: 7,
                ..from_catalog(AB)
            },
            Some(REPLACED),
        ),
    ] {
        let mut database = Database::with(&stored);
        let before = database.layouts[0].clone();
        let plan = database.follow(&later);
        assert_eq!(plan.resync, resync);
        assert_eq!(
            Layout {
                noted: None,
                ..plan.layout
            },
            before
        );
    }
}

#[test]
fn without_statements_only_a_dropped_column_needs_no_resync() {
    for (columns, needs_resync) in [
        (&[("a", 2, TEXT)][..], false),
        (&[("a", 3, TEXT)], true),
        (&[("a", 2, TEXT), ("c", 3, TEXT)], true),
        (&[("a", 2, TEXT), ("b", 3, INT4)], true),
        (&[("a", 2, TEXT), ("b", 3, TEXT), ("c", 4, TEXT)], true),
    ] {
        let plan = Database::with(&from_catalog(AB)).follow(&from_catalog(columns));
        assert_eq!(plan.resync.is_some(), needs_resync, "{columns:?}");
    }
}

#[test]
fn without_statements_a_renamed_table_is_dumped_under_each_name() {
    let mut database = Database::with(&from_catalog(AB));
    let renamed = database.follow(&Table {
        name: name("u"),
        ..from_catalog(AB)
    });
    assert_eq!((renamed.layout.id, renamed.resync), (0, Some(REPLACED)));
    assert_eq!(database.follow(&from_catalog(AB)).resync, Some(REPLACED));
}

#[test]
fn an_added_column_needs_a_resync_unless_its_value_is_known() {
    for (default, existing, needs_resync) in [
        (None, None, false),
        (Some("5"), Some("5"), false),
        (Some("random()"), None, true),
        (Some("x"), Some("not a number"), true),
    ] {
        let mut later = exact(&[("n", 2, INT4)]);
        later.columns[1].default_expression = default.map(str::to_owned);
        later.columns[1].existing_rows_value = existing.map(str::to_owned);
        let plan = Database::with(&exact(&[])).follow(&later);
        assert_eq!(plan.resync.is_some(), needs_resync, "{default:?}");
    }
}

#[test]
fn a_default_whose_text_may_differ_from_the_streams_needs_a_resync() {
    for (oid, needs_resync) in [(TEXT, false), (MONEY, true), (20_001, true)] {
        let mut later = exact(&[("n", 2, oid)]);
        later.columns[1].existing_rows_value = Some("1".to_owned());
        let plan = Database::with(&exact(&[])).follow(&later);
        assert_eq!(plan.resync.is_some(), needs_resync, "{oid}");
    }
}

#[test]
fn a_column_that_was_not_selected_before_is_not_new() {
    let mut database = Database::with(&exact(&[]));
    let with_unselected = Table {
        last_number: 2,
        ..exact(&[])
    };
    assert_eq!(database.follow(&with_unselected).resync, None);
    assert!(database.follow(&exact(&[("a", 2, TEXT)])).resync.is_some());
    assert_eq!(database.follow(&exact(AB)).resync, None);
}

#[test]
fn another_mask_needs_a_resync() {
    let mut database = Database::with(&exact(AB));
    for mask in [Some("hash 1114 -1"), Some("hash 1184 -1"), None] {
        let mut later = exact(AB);
        later.columns[1].mask = mask.map(str::to_owned);
        assert_eq!(database.follow(&later).resync, Some(REMASKED), "{mask:?}");
    }
}

#[test]
fn the_stored_format_is_stable() {
    let json = concat!(
        r#"{"format":1,"id":1,"revision":1,"writer":"events/shop/1","#,
        r#""name":{"schema":"public","table":"t"},"oid":20000,"slots":[{"id":1,"#,
        r#""target":{"scalar":"Int32","is_array":false,"is_nullable":false},"is_text":false,"#,
        r#""source":{"name":"id","number":1,"type_oid":23,"base_type_oid":23,"type_modifier":-1}}],"#,
        r#""key":[1],"last_slot":1,"last_number":1,"observed_at":1000,"noted":null,"min_version":0}"#,
    );
    let stored: Layout = serde_json::from_str(json).unwrap();
    assert_eq!(Database::with(&from_catalog(&[])).layouts, [stored]);
}

fn any_table() -> impl Strategy<Value = Table> {
    let kinds = prop::sample::select(vec![
        (INT4, -1),
        (20, -1),
        (TEXT, -1),
        (1700, -1),
        (1700, 0x5_0006),
        (1700, 0x9_0005),
    ]);
    let columns = prop::collection::vec((kinds, 1..3_u32, any::<bool>()), 3);
    let names = Just(vec!["a", "b", "c", "d"]).prop_shuffle();
    let identity = (
        prop::sample::select(vec!["t", "u"]),
        1..3_u32,
        0..2_usize,
        any::<bool>(),
    );
    (columns, names, identity).prop_map(|(columns, names, (name, oid, key, is_exact))| {
        let mut number = 0;
        let columns = columns
            .into_iter()
            .zip(names)
            .map(|((kind, step, is_not_null), name)| {
                number += step;
                Column {
                    type_modifier: kind.1,
                    is_not_null,
                    ..column(name, number, kind.0)
                }
            });
        let exactness = if is_exact {
            Exactness::Exact
        } else {
            Exactness::Columns
        };
        Table {
            oid,
            key: vec![key],
            exactness,
            ..table(name, columns.collect())
        }
    })
}

proptest! {
    #[test]
    fn every_plan_fits_its_schema_and_is_final(tables in prop::collection::vec(any_table(), 2..6)) {
        let mut database = Database::with(&tables[0]);
        for table in &tables[1..] {
            let layout = database.follow(table).layout;
            prop_assert!(has_same_columns(&layout, table) && has_same_key(&layout, table));
            prop_assert!(layout.key_slots().all(|slot| !slot.target.is_nullable));
        }
    }
}

#[test]
fn a_statement_after_an_unrecorded_change_needs_a_resync() {
    let added_again = [("a", 2, TEXT), ("b", 4, TEXT)];
    for columns in [BA, &added_again] {
        let mut database = Database::with(&exact(AB));
        database.follow(&from_catalog(columns));
        assert_eq!(
            database.follow(&exact(AB)).resync,
            None,
            "an older statement"
        );
        let later = exact(&[columns, &[("z", 5, INT4)]].concat());
        assert_eq!(database.follow(&later).resync, Some(UNCERTAIN));
    }

    let mut database = Database::with(&exact(AB));
    database.follow(&Table {
        oid: 7,
        ..from_catalog(AB)
    });
    let renamed = Table {
        oid: 7,
        name: name("u"),
        ..exact(AB)
    };
    assert_eq!(database.follow(&renamed).resync, Some(REPLACED));
}
