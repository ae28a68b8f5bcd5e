//! Tests of how `TableWatch` responds to migrations and to changes by administrators.

use super::*;
use crate::tables::coverage::{
    Identity, Key, TableKind,
    fixtures::{self, name},
    judge,
};

/// The publication's OID. Tables with a smaller OID are older than the publication.
const PUBLICATION: u32 = 50;

/// A database with one publication.
struct World {
    publication: Publication,
    filtered: BTreeSet<u32>,
    waiting: BTreeSet<u32>,
    tables: Vec<Table>,
    wish: Wish,
    is_ours: bool,
    watch: TableWatch,
}

fn names(tables: &[&str]) -> Vec<TableName> {
    tables.iter().copied().map(name).collect()
}

impl World {
    /// Creates a pgcapture-owned publication that selects all tables in `public`.
    fn new(tables: &[(u32, &str)]) -> Self {
        let members: Vec<_> = tables.iter().map(|(oid, _)| *oid).collect();
        let mut world = Self {
            publication: Publication {
                oid: PUBLICATION,
                ..fixtures::publication(&members)
            },
            filtered: BTreeSet::new(),
            waiting: BTreeSet::new(),
            tables: Vec::new(),
            wish: Wish::new(&["public.*".to_owned()], &[]),
            is_ours: true,
            watch: TableWatch::default(),
        };
        for (oid, name) in tables {
            world.make(*oid, name);
        }
        world
    }

    /// Creates an administrator's publication, all of whose tables are captured.
    fn curated(tables: &[(u32, &str)]) -> Self {
        Self {
            wish: Wish::default(),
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
    fn look(&mut self) -> Outcome {
        let coverage = judge(Some(&self.publication), &self.wish, &self.tables);
        let outcome = self.watch.look(&Found {
            publication: &self.publication,
            filtered: &self.filtered,
            waiting: &self.waiting,
            tables: &self.tables,
            wish: &self.wish,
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

    fn missing(&mut self) -> Vec<TableName> {
        let missing = self.look().missing.into_iter();
        missing.map(|missing| missing.table).collect()
    }
}

#[test]
fn what_a_migration_puts_in_the_place_of_a_table_is_captured() {
    let mut world = World::new(&[(10, "orders"), (11, "users")]);
    assert_eq!(world.look(), Outcome::default());
    world.drop(10);
    world.make(60, "orders");
    // The replacement table may exist for hours under a name that is not selected.
    world.wish = Wish::new(
        &["public.orders".to_owned(), "public.users".to_owned()],
        &[],
    );
    world.make(61, "_users_new");
    assert_eq!(world.look().add, names(&["orders"]));
    world.table(11).name = name("users_old");
    world.table(61).name = name("users");
    assert_eq!(world.look().add, names(&["users"]));
    assert_eq!(world.look(), Outcome::default());
}

#[test]
fn what_somebody_took_out_stays_out_and_is_shown() {
    let mut world = World::new(&[(10, "a"), (11, "c")]);
    world.look();
    world.publication.members.remove(&11);
    for _ in 0..2 {
        let outcome = world.look();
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
    world.watch = TableWatch::default();
    assert_eq!(world.missing(), names(&["c"]));
    world.publication.members.insert(11);
    assert_eq!(world.look(), Outcome::default());
}

#[test]
fn tables_that_came_after_the_source_are_captured() {
    let mut world = World::new(&[(10, "a")]);
    world.make(11, "left_before");
    world.make(60, "made_while_nobody_watched");
    assert_eq!(world.look().add, names(&["made_while_nobody_watched"]));
    world.make(61, "made_now");
    let outcome = world.look();
    assert_eq!(outcome.add, names(&["made_now"]));
    assert_eq!(outcome.missing.len(), 1);
    // A new source has no deliberately excluded tables. This table must have lacked a key until
    // just now.
    world.watch = TableWatch::default();
    world.watch.begin_new();
    assert_eq!(world.look().add, names(&["left_before"]));
}

#[test]
fn an_older_table_is_added_when_the_event_triggers_could_not_publish_it() {
    let mut world = World::new(&[(10, "a")]);
    world.make(11, "detached");
    assert_eq!(world.look().add, []);
    world.waiting.insert(11);
    assert_eq!(world.look().add, names(&["detached"]));
    world.publication.members.remove(&11);
    world.watch.refused(&names(&["detached"]), &world.tables);
    assert_eq!(world.look().add, []);
}

#[test]
fn a_table_is_captured_once_it_has_a_key_and_not_when_it_is_refused() {
    let mut world = World::new(&[(10, "a")]);
    world.make(11, "keyless");
    world.table(11).identity = Identity::default();
    assert_eq!(world.look().add, []);
    world.table(11).identity.primary = Key::Usable;
    assert_eq!(world.look().add, names(&["keyless"]));
    world.make(60, "refused");
    assert_eq!(world.look().add, names(&["refused"]));
    world.publication.members.remove(&60);
    world.watch.refused(&names(&["refused"]), &world.tables);
    assert_eq!(world.missing(), names(&["refused"]));
}

#[test]
fn an_administrators_publication_is_watched_and_never_changed() {
    let mut world = World::curated(&[(10, "orders"), (11, "users")]);
    world.make(60, "salaries");
    world.publication.updates = false;
    world.filtered.insert(11);
    // Omissions at the first poll count as intentional.
    assert_eq!(world.look(), Outcome::default());
    world.drop(10);
    world.make(61, "orders");
    for _ in 0..2 {
        let outcome = world.look();
        assert_eq!(outcome.add, []);
        assert_eq!(outcome.missing.len(), 1, "{outcome:?}");
        assert_eq!(outcome.missing[0].table, name("orders"));
    }
    world.publication.members.insert(61);
    world.publication.deletes = false;
    assert_eq!(world.look().partial.operations, ["UPDATE", "DELETE"]);
    assert_eq!(world.look().partial.operations, ["UPDATE", "DELETE"]);
    world.publication.deletes = true;
    assert_eq!(world.look(), Outcome::default());
    // A dropped table is not reported.
    world.drop(61);
    assert_eq!(world.look(), Outcome::default());
}

#[test]
fn what_our_publication_leaves_out_is_shown_until_it_comes() {
    let mut world = World::new(&[(10, "a")]);
    world.publication.updates = false;
    world.filtered.insert(10);
    for _ in 0..2 {
        let partial = world.look().partial;
        assert_eq!(
            partial.remedy("p"),
            "ALTER PUBLICATION \"p\" SET (publish = 'insert, update, delete, truncate'); \
             BEGIN; ALTER PUBLICATION \"p\" DROP TABLE \"public\".\"a\"; \
             ALTER PUBLICATION \"p\" ADD TABLE ONLY \"public\".\"a\"; COMMIT;"
        );
    }
    world.publication.updates = true;
    world.filtered.clear();
    assert!(world.look().partial.is_whole());
}

#[test]
fn rows_of_partitions_that_come_under_other_names_are_shown_until_they_do_no_more() {
    let mut world = World::new(&[(10, "orders")]);
    assert_eq!(world.look().names_back, None);
    world.publication.via_root = false;
    assert_eq!(world.look().names_back, None, "no partitions");
    world.table(10).kind = TableKind::Partitioned;
    for _ in 0..2 {
        let statement = "ALTER PUBLICATION \"p\" SET (publish_via_partition_root = true);";
        assert_eq!(world.look().names_back.as_deref(), Some(statement));
    }
    world.publication.via_root = true;
    assert_eq!(world.look().names_back, None);
}
