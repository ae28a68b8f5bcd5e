//! Tests of how `TableWatch` responds to migrations and to changes by administrators.

use super::*;
use crate::tables::coverage::{
    Identity, Key, TableKind, TableSpec, evaluate,
    fixtures::{self, name},
};

/// The publication's OID. Tables with a smaller OID are older than the publication.
const PUBLICATION: u32 = 50;

/// A database with one publication.
struct Fixture {
    publication: Publication,
    filtered: BTreeMap<u32, u32>,
    /// Tables that have left the publication and joined it again.
    rejoined: BTreeSet<u32>,
    waiting: BTreeSet<u32>,
    tables: Vec<Table>,
    selection: TableSpec,
    is_ours: bool,
    watch: TableWatch,
}

fn names(tables: &[&str]) -> Vec<TableName> {
    tables.iter().copied().map(name).collect()
}

impl Fixture {
    /// Creates a pgcapture-owned publication that selects all tables in `public`.
    fn new(tables: &[(u32, &str)]) -> Self {
        let members: Vec<_> = tables.iter().map(|(oid, _)| *oid).collect();
        let mut harness = Self {
            publication: Publication {
                oid: PUBLICATION,
                ..fixtures::publication(&members)
            },
            filtered: BTreeMap::new(),
            rejoined: BTreeSet::new(),
            waiting: BTreeSet::new(),
            tables: Vec::new(),
            selection: TableSpec::new(&["public.*".to_owned()], &[]),
            is_ours: true,
            watch: TableWatch::default(),
        };
        for (oid, name) in tables {
            harness.make(*oid, name);
        }
        harness
    }

    /// Creates an administrator's publication, all of whose tables are captured.
    fn curated(tables: &[(u32, &str)]) -> Self {
        Self {
            selection: TableSpec::default(),
            is_ours: false,
            ..Self::new(tables)
        }
    }

    fn make(&mut self, oid: u32, table: &str) {
        self.tables.push(fixtures::table(oid, table));
    }

    fn table(&mut self, oid: u32) -> &mut Table {
        let mut tables = self.tables.iter_mut();
        tables.find(|table| table.oid == oid).unwrap()
    }

    fn drop(&mut self, oid: u32) {
        self.tables.retain(|table| table.oid != oid);
        self.publication.members.remove(&oid);
    }

    /// Polls once and adds the returned tables to the publication.
    fn poll(&mut self) -> Outcome {
        let coverage = evaluate(Some(&self.publication), &self.selection, &self.tables);
        let entry = |oid: &u32| {
            (
                *oid,
                oid + if self.rejoined.contains(oid) {
                    2_000
                } else {
                    1_000
                },
            )
        };
        let outcome = self.watch.poll(&PublicationSnapshot {
            publication: &self.publication,
            filtered: &self.filtered,
            entries: &self.publication.members.iter().map(entry).collect(),
            waiting: &self.waiting,
            tables: &self.tables,
            selection: &self.selection,
            coverage: &coverage,
            is_ours: self.is_ours,
        });
        let added = self.tables.iter();
        let added = added.filter(|table| outcome.add.contains(&table.name));
        self.publication
            .members
            .extend(added.map(|table| table.oid));
        outcome
    }

    /// Replaces the watch with one that knows only the stored baseline.
    fn restart(&mut self, has_triggers: bool) {
        let json = serde_json::to_string(&self.watch.baseline_to_store(has_triggers)).unwrap();
        self.watch = TableWatch::default();
        self.watch
            .resume(BTreeSet::new(), serde_json::from_str(&json).unwrap());
    }

    fn missing(&mut self) -> Vec<TableName> {
        let missing = self.poll().missing.into_iter();
        missing.map(|missing| missing.table).collect()
    }
}

#[test]
fn a_table_replaced_by_a_migration_is_captured() {
    let mut harness = Fixture::new(&[(10, "orders"), (11, "users")]);
    assert_eq!(harness.poll(), Outcome::default());
    harness.drop(10);
    harness.make(60, "orders");
    // The replacement table may exist for hours under a name that is not selected.
    harness.selection = TableSpec::new(
        &["public.orders".to_owned(), "public.users".to_owned()],
        &[],
    );
    harness.make(61, "_users_new");
    assert_eq!(harness.poll().add, names(&["orders"]));
    harness.table(11).name = name("users_old");
    harness.table(61).name = name("users");
    assert_eq!(harness.poll().add, names(&["users"]));
    assert_eq!(harness.poll(), Outcome::default());
}

#[test]
fn a_table_removed_from_the_publication_is_reported_and_not_added_back() {
    let mut harness = Fixture::new(&[(10, "a"), (11, "c")]);
    harness.poll();
    harness.publication.members.remove(&11);
    for _ in 0..2 {
        let outcome = harness.poll();
        assert_eq!(outcome.add, []);
        let [missing] = outcome.missing.as_slice() else {
            panic!("one table is missing: {outcome:?}")
        };
        let help = "ALTER PUBLICATION \"p\" ADD TABLE ONLY \"public\".\"c\";";
        assert_eq!(
            (&missing.table, missing.help.as_deref()),
            (&name("c"), Some(help))
        );
    }
    // A watch that starts now reports the table too.
    harness.watch = TableWatch::default();
    assert_eq!(harness.missing(), names(&["c"]));
    harness.publication.members.insert(11);
    assert_eq!(harness.poll().joined, names(&["c"]));
    harness.watch.mark_reported();
    assert_eq!(harness.poll(), Outcome::default());
}

#[test]
fn tables_created_after_the_source_are_captured() {
    let mut harness = Fixture::new(&[(10, "a")]);
    harness.make(11, "left_before");
    harness.make(60, "made_while_nobody_watched");
    assert_eq!(harness.poll().add, names(&["made_while_nobody_watched"]));
    harness.make(61, "made_now");
    let outcome = harness.poll();
    assert_eq!(outcome.add, names(&["made_now"]));
    assert_eq!(outcome.missing.len(), 1);
    // A new source has no deliberately excluded tables. This table must have lacked a key until
    // just now.
    harness.watch = TableWatch::default();
    harness.watch.begin_new();
    assert_eq!(harness.poll().add, names(&["left_before"]));
}

#[test]
fn an_older_table_is_added_when_the_event_triggers_could_not_publish_it() {
    let mut harness = Fixture::new(&[(10, "a")]);
    harness.make(11, "detached");
    assert_eq!(harness.poll().add, []);
    harness.waiting.insert(11);
    assert_eq!(harness.poll().add, names(&["detached"]));
    harness.publication.members.remove(&11);
    harness
        .watch
        .refused(&names(&["detached"]), &harness.tables);
    assert_eq!(harness.poll().add, []);
}

#[test]
fn an_older_table_is_added_if_it_was_renamed_just_before_the_first_poll() {
    let mut harness = Fixture::new(&[(10, "a")]);
    harness.make(11, "renamed");
    harness.make(12, "left_out");
    harness.watch.resume([11].into(), None);
    assert_eq!(harness.poll().add, names(&["renamed"]));
}

#[test]
fn a_table_is_captured_once_it_has_a_key_and_not_when_it_is_refused() {
    let mut harness = Fixture::new(&[(10, "a")]);
    harness.make(11, "keyless");
    harness.table(11).identity = Identity::default();
    assert_eq!(harness.poll().add, []);
    harness.table(11).identity.primary = Key::Usable;
    assert_eq!(harness.poll().add, names(&["keyless"]));
    harness.make(60, "refused");
    assert_eq!(harness.poll().add, names(&["refused"]));
    harness.publication.members.remove(&60);
    harness.watch.refused(&names(&["refused"]), &harness.tables);
    assert_eq!(harness.missing(), names(&["refused"]));
}

#[test]
fn only_plain_tables_of_our_publication_get_a_full_identity() {
    let mut harness = Fixture::new(&[(10, "a"), (11, "keyed"), (12, "generated"), (13, "foreign")]);
    harness.make(60, "unpublished");
    for oid in [10, 12, 13, 60] {
        harness.table(oid).identity = Identity::default();
    }
    harness.table(12).identity.generated = Generated::Stored;
    harness.table(13).foreign_owner = Some("other".to_owned());
    assert_eq!(harness.poll().keyless, names(&["a"]));
    harness.table(11).identity.setting = IdentitySetting::Nothing;
    assert_eq!(harness.poll().keyless, names(&["a"]));
    harness.is_ours = false;
    assert_eq!(harness.poll().keyless, []);
}

#[test]
fn an_administrators_publication_is_watched_and_never_changed() {
    let mut harness = Fixture::curated(&[(10, "orders"), (11, "users")]);
    harness.make(60, "salaries");
    harness.publication.updates = false;
    harness.filtered.insert(11, 1);
    // Omissions at the first poll count as intentional.
    assert_eq!(harness.poll(), Outcome::default());
    harness.drop(10);
    harness.make(61, "orders");
    for _ in 0..2 {
        let outcome = harness.poll();
        assert_eq!(outcome.add, []);
        assert_eq!(outcome.missing.len(), 1, "{outcome:?}");
        assert_eq!(outcome.missing[0].table, name("orders"));
    }
    harness.publication.members.insert(61);
    harness.publication.deletes = false;
    assert_eq!(harness.poll().partial.operations, ["UPDATE", "DELETE"]);
    assert_eq!(harness.poll().partial.operations, ["UPDATE", "DELETE"]);
    harness.publication.deletes = true;
    assert_eq!(harness.poll().joined, names(&["orders", "users"]));
    harness.watch.mark_reported();
    assert_eq!(harness.poll(), Outcome::default());
    // A dropped table is not reported.
    harness.drop(61);
    assert_eq!(harness.poll(), Outcome::default());
}

#[test]
fn omissions_of_a_managed_publication_are_reported_until_fixed() {
    let mut harness = Fixture::new(&[(10, "a")]);
    harness.publication.updates = false;
    harness.filtered.insert(10, 1);
    for _ in 0..2 {
        let partial = harness.poll().partial;
        assert_eq!(
            partial.fix_sql("p"),
            "ALTER PUBLICATION \"p\" SET (publish = 'insert, update, delete, truncate'); \
             BEGIN; ALTER PUBLICATION \"p\" DROP TABLE \"public\".\"a\"; \
             ALTER PUBLICATION \"p\" ADD TABLE ONLY \"public\".\"a\"; COMMIT;"
        );
    }
    harness.publication.updates = true;
    harness.filtered.clear();
    assert!(harness.poll().partial.is_whole());
}

#[test]
fn disabled_publish_via_partition_root_is_reported_until_restored() {
    let mut harness = Fixture::new(&[(10, "orders")]);
    assert_eq!(harness.poll().restore_via_root, None);
    harness.publication.via_root = false;
    assert_eq!(harness.poll().restore_via_root, None, "no partitions");
    harness.table(10).kind = TableKind::Partitioned;
    for _ in 0..2 {
        let statement = "ALTER PUBLICATION \"p\" SET (publish_via_partition_root = true);";
        assert_eq!(harness.poll().restore_via_root.as_deref(), Some(statement));
    }
    harness.publication.via_root = true;
    assert_eq!(harness.poll().restore_via_root, None);
}

#[test]
fn a_table_that_a_user_publishes_is_listed_until_the_stream_has_reported_it() {
    for mut fixture in [Fixture::new(&[(1, "a")]), Fixture::curated(&[(1, "a")])] {
        fixture.make(2, "older");
        assert!(fixture.poll().joined.is_empty());
        fixture.make(60, "new");
        fixture.publication.members.extend([2, 60]);
        for _ in 0..2 {
            assert_eq!(fixture.poll().joined, names(&["new", "older"]));
        }
        fixture.watch.mark_reported();
        assert!(fixture.poll().joined.is_empty());
    }
}

#[test]
fn a_partition_that_was_published_with_its_parent_has_not_joined() {
    let mut fixture = Fixture::new(&[(1, "parent")]);
    fixture.tables[0].kind = TableKind::Partitioned;
    fixture.make(2, "leaf");
    fixture.tables[1].parent = Some(1);
    fixture.poll();
    fixture.selection = TableSpec::new(&["public.other".to_owned()], &[]);
    assert!(fixture.poll().joined.is_empty());
    fixture.publication.members = [2].into();
    assert!(fixture.poll().joined.is_empty());
}

#[test]
fn a_removed_filter_and_a_restored_operation_are_listed_like_a_published_table() {
    let mut fixture = Fixture::curated(&[(1, "a"), (2, "b")]);
    fixture.filtered.insert(2, 1);
    fixture.publication.deletes = false;
    assert!(fixture.poll().joined.is_empty());
    fixture.filtered.clear();
    assert_eq!(fixture.poll().joined, names(&["b"]));
    fixture.publication.deletes = true;
    assert_eq!(fixture.poll().joined, names(&["a", "b"]));
}

#[test]
fn each_change_of_publish_via_partition_root_lists_the_names_that_changes_now_carry() {
    let mut fixture = Fixture::new(&[(1, "parent"), (3, "plain")]);
    fixture.table(1).kind = TableKind::Partitioned;
    fixture.make(2, "leaf");
    fixture.table(2).parent = Some(1);
    assert!(fixture.poll().relabelled.is_empty());
    for (via_root, name) in [(false, "leaf"), (true, "parent")] {
        fixture.publication.via_root = via_root;
        for _ in 0..2 {
            assert_eq!(fixture.poll().relabelled, names(&[name]));
        }
        fixture.watch.mark_reported();
        assert!(fixture.poll().relabelled.is_empty());
    }
}

#[test]
fn a_partition_is_new_until_it_is_reported_unless_its_rows_keep_their_name_or_its_table_joins() {
    for (via_root, expected) in [(true, vec![2, 3, 60]), (false, vec![3, 60])] {
        let mut it = Fixture::curated(&[(1, "root"), (2, "published")]);
        it.publication.via_root = via_root;
        for (oid, table) in [(3, "staged"), (4, "old"), (5, "late_root"), (6, "late")] {
            it.make(oid, table);
        }
        for (parent, partition) in [(1, 4), (5, 6)] {
            it.table(parent).kind = TableKind::Partitioned;
            it.table(partition).parent = Some(parent);
        }
        let new_partitions = |it: &mut Fixture| {
            Vec::from_iter(it.poll().new_partitions.into_iter().map(|(oid, _)| oid))
        };
        assert!(new_partitions(&mut it).is_empty());

        it.make(60, "created");
        for partition in [2, 3, 60] {
            it.table(partition).parent = Some(1);
        }
        it.publication.members.insert(5);
        assert_eq!(new_partitions(&mut it), expected);
        assert_eq!(new_partitions(&mut it), expected);
        it.watch.mark_reported();
        assert!(new_partitions(&mut it).is_empty());
    }
}

#[test]
fn a_replaced_filter_is_listed_and_so_is_a_partition_that_stays_published_without_its_filter() {
    let mut fixture = Fixture::curated(&[(1, "parent"), (2, "leaf")]);
    fixture.table(1).kind = TableKind::Partitioned;
    fixture.table(2).parent = Some(1);
    fixture.filtered.insert(2, 1);
    fixture.poll();
    fixture.filtered.insert(2, 2);
    assert_eq!(fixture.poll().joined, names(&["leaf"]));
    fixture.watch.mark_reported();
    assert_eq!(fixture.poll().joined, []);
    fixture.filtered.clear();
    fixture.publication.members.remove(&2);
    let outcome = fixture.poll();
    assert_eq!(outcome.joined, names(&["leaf"]));
    assert_eq!(outcome.missing, []);
}

#[test]
fn a_partition_is_listed_when_its_parent_leaves_and_it_stays() {
    let mut fixture = Fixture::curated(&[(1, "parent"), (2, "leaf")]);
    fixture.publication.via_root = true;
    fixture.table(1).kind = TableKind::Partitioned;
    fixture.table(2).parent = Some(1);
    fixture.poll();
    assert_eq!(fixture.poll().relabelled, []);
    fixture.publication.members.remove(&1);
    assert_eq!(fixture.poll().relabelled, names(&["leaf"]));
}

#[test]
fn tables_with_generated_columns_are_listed_when_the_publication_starts_to_send_them() {
    let mut fixture = Fixture::curated(&[(1, "plain"), (2, "computed")]);
    fixture.table(2).identity.generated = Generated::Stored;
    fixture.publication.generated = false;
    fixture.poll();
    fixture.publication.generated = true;
    assert_eq!(fixture.poll().relabelled, names(&["computed"]));
    fixture.watch.mark_reported();
    assert_eq!(fixture.poll().relabelled, []);
}

#[test]
fn a_table_that_left_and_joined_again_between_two_polls_is_listed() {
    let mut fixture = Fixture::curated(&[(1, "a"), (2, "b")]);
    fixture.poll();
    fixture.rejoined.insert(2);
    assert_eq!(fixture.poll().joined, names(&["b"]));
}

#[test]
fn a_new_table_is_not_listed_if_the_node_or_its_schema_publishes_it() {
    let mut fixture = Fixture::new(&[(1, "a")]);
    fixture.poll();
    fixture.make(60, "added");
    assert_eq!(fixture.poll().add, names(&["added"]));
    assert_eq!(fixture.poll().joined, []);
    fixture.publication.schemas.insert("public".to_owned());
    fixture.make(61, "published_from_the_start");
    assert_eq!(fixture.poll().joined, []);
}

#[test]
fn changes_of_the_tables_are_found_after_a_restart() {
    let mut fixture = Fixture::curated(&[(1, "root"), (2, "filtered"), (3, "same")]);
    fixture.table(1).kind = TableKind::Partitioned;
    fixture.filtered.insert(2, 1);
    for (oid, table) in [(4, "joined"), (5, "attached"), (u32::MAX, "leaf")] {
        fixture.make(oid, table);
    }
    fixture.table(u32::MAX).parent = Some(1);
    fixture.poll();
    fixture.restart(false);
    assert_eq!(fixture.poll(), Outcome::default());
    fixture.restart(false);
    fixture.filtered.clear();
    fixture.publication.members.insert(4);
    fixture.table(5).parent = Some(1);
    let outcome = fixture.poll();
    assert_eq!(outcome.joined, names(&["filtered", "joined"]));
    assert_eq!(outcome.new_partitions, [(5, name("attached"))]);
    assert_eq!(fixture.watch.baseline_to_store(false), None);
}

#[test]
fn with_event_triggers_a_restart_finds_the_changes_that_they_do_not_report() {
    let mut fixture = Fixture::curated(&[(1, "parent"), (2, "leaf")]);
    fixture.table(1).kind = TableKind::Partitioned;
    fixture.table(2).parent = Some(1);
    fixture.publication.via_root = false;
    fixture.poll();
    fixture.restart(true);
    fixture.publication.via_root = true;
    assert_eq!(fixture.poll().relabelled, names(&["parent"]));
    fixture.watch.mark_reported();
    fixture.restart(true);
    fixture.publication.members.remove(&1);
    assert_eq!(fixture.poll().relabelled, names(&["leaf"]));
    fixture.watch.mark_reported();
    let stored = fixture.watch.baseline_to_store(true);
    fixture.make(60, "new");
    fixture.poll();
    assert_eq!(fixture.watch.baseline_to_store(true), stored);
}

#[test]
fn the_baseline_of_another_publication_is_ignored() {
    let mut fixture = Fixture::curated(&[(1, "a")]);
    fixture.poll();
    fixture.restart(false);
    fixture.publication.oid += 1;
    fixture.rejoined.insert(1);
    assert_eq!(fixture.poll(), Outcome::default());
}

#[test]
fn an_older_table_that_becomes_capturable_during_a_restart_is_added() {
    let mut fixture = Fixture::new(&[(1, "a"), (2, "removed")]);
    for (oid, table) in [(3, "moved"), (4, "keyless"), (5, "left_out")] {
        fixture.make(oid, table);
    }
    fixture.table(3).name.schema = "staging".to_owned();
    fixture.table(4).identity = Identity::default();
    fixture.poll();
    fixture.restart(true);
    fixture.publication.members.remove(&2);
    fixture.table(3).name = name("moved");
    fixture.table(4).identity.primary = Key::Usable;
    let mut added = fixture.poll().add;
    added.sort();
    assert_eq!(added, names(&["keyless", "moved"]));
}
