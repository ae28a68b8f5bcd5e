//! Tests of the schema objects that an initial copy creates on the replica.

use pgcapture_engine::tables::pattern::TablePattern;
use tokio::sync::watch;

use super::world::{Harness, rows};
use crate::support::server::Sql as _;

const SCHEMA: &str = "\
    CREATE SCHEMA app; CREATE TYPE app.mood AS ENUM ('ok', 'sad'); \
    CREATE DOMAIN app.positive AS int CHECK (value > 0); \
    CREATE TYPE app.place AS (x app.positive, mood app.mood); \
    CREATE FUNCTION app.is_known(app.mood) RETURNS bool LANGUAGE plpgsql IMMUTABLE \
      AS $$ BEGIN RETURN true; END $$; \
    CREATE TABLE app.\"My Orders\" (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, \
      mood app.mood CHECK (app.is_known(mood)), moods app.mood[], place app.place, \
      amount numeric(10, 2), huge text, twice bigint GENERATED ALWAYS AS (id * 2) STORED); \
    CREATE TABLE lines (id serial PRIMARY KEY, order_id bigint REFERENCES app.\"My Orders\", note text); \
    CREATE INDEX lines_lower ON lines (lower(note)); \
    CREATE TABLE events (id bigint, at date, PRIMARY KEY (id, at)) PARTITION BY RANGE (at); \
    CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM ('2020-01-01') TO ('2021-01-01'); \
    CREATE TABLE events_2 PARTITION OF events FOR VALUES FROM ('2021-01-01') TO ('2022-01-01'); \
    CREATE TABLE empty_one (); CREATE TABLE secret (id int REFERENCES lines); CREATE VIEW seen AS SELECT * FROM secret; \
    INSERT INTO app.\"My Orders\" (mood, moods, place, amount, huge) \
      SELECT 'sad', '{ok,sad}', (i, 'ok')::app.place, i / 7.0, (SELECT string_agg(md5((i * j)::text), '') \
      FROM generate_series(1, 300) j) FROM generate_series(1, 50) i; \
    INSERT INTO lines (order_id, note) SELECT i, E'a\\tb\\\\' || i FROM generate_series(1, 50) i; \
    INSERT INTO events SELECT i, date '2020-06-01' + i FROM generate_series(1, 400) i; \
    CREATE PUBLICATION p FOR TABLE app.\"My Orders\", lines, events, empty_one";

const TABLES: [&str; 5] = [
    "app.\"My Orders\"",
    "lines",
    "events",
    "events_1",
    "empty_one",
];

#[tokio::test]
async fn tables_are_copied_with_their_dependencies_and_nothing_else() {
    let mut harness = Harness::start(SCHEMA).await;
    let mut replica = harness.replica("r").await;
    harness.copy("r").await.unwrap();
    for table in TABLES {
        let expected = rows(&mut harness.shop, table).await;
        assert_eq!(rows(&mut replica, table).await, expected, "{table}");
    }
    let relations = "SELECT relname FROM pg_class WHERE relnamespace IN \
         ('public'::regnamespace, 'app'::regnamespace) AND relname NOT IN ('secret', 'seen') ORDER BY 1";
    let expected = harness.shop.column(relations).await;
    assert_eq!(replica.column(relations).await, expected);
    assert_eq!(replica.column("SELECT to_regclass('secret')").await, [""]);
    let constraints = "SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint \
         WHERE conrelid IS DISTINCT FROM to_regclass('secret') AND connamespace <> 'pg_catalog'::regnamespace \
         AND connamespace <> 'information_schema'::regnamespace AND connamespace::regnamespace::text <> 'pgcapture' \
         ORDER BY 1";
    let expected = harness.shop.column(constraints).await;
    assert_eq!(replica.column(constraints).await, expected);
    let next = "INSERT INTO lines (order_id) VALUES (1) RETURNING id";
    assert_eq!(
        replica.column(next).await,
        ["51"],
        "sequences continue from the source's value"
    );
}

#[tokio::test]
async fn only_selected_tables_are_copied_and_partitions_with_their_root() {
    let harness = Harness::start(SCHEMA).await;
    let mut replica = harness.replica("r").await;
    let mut options = harness.options("r");
    options.scope.tables = vec![TablePattern::parse("public.event*").unwrap()];
    let (progress, _) = watch::channel(Default::default());
    let copied = pgcapture_actors::copy::copy(&options, &progress, async |at| Ok(at));
    copied.await.unwrap();
    let made = "SELECT relname FROM pg_class WHERE relkind IN ('r', 'p') \
         AND relnamespace = 'public'::regnamespace ORDER BY 1";
    let made = replica.column(made).await;
    assert_eq!(made, ["events", "events_1", "events_2"]);
    assert_eq!(rows(&mut replica, "events").await.len(), 400);
}
