//! Tests of dump planning: how names resolve to tables, and why a table cannot be dumped.

use pgcapture_actors::postgres::dump::ReplicaKind;
use pgcapture_harness::until;

use super::world::{Harness, plan};
use crate::support::server::{Address as _, Sql as _};

const TABLES: &[&str] = &[
    "CREATE EXTENSION IF NOT EXISTS postgres_fdw",
    "CREATE SERVER s FOREIGN DATA WRAPPER postgres_fdw",
    "CREATE TABLE t (id int, v text)",
    "INSERT INTO t SELECT i, repeat(md5(i::text), 200) FROM generate_series(1, 1000) i",
    "CREATE TABLE \"T x\" (id int)",
    "CREATE SCHEMA other",
    "CREATE TABLE other.t (id int)",
    "CREATE TABLE hidden (id int)",
    "CREATE VIEW v AS SELECT 1",
    "CREATE MATERIALIZED VIEW m AS SELECT 1",
    "CREATE SEQUENCE q",
    "CREATE FOREIGN TABLE f (id int) SERVER s",
    "CREATE UNLOGGED TABLE u (id int)",
    "CREATE TABLE root (id int) PARTITION BY RANGE (id)",
    "CREATE TABLE low PARTITION OF root FOR VALUES FROM (0) TO (10)",
    "CREATE TABLE high PARTITION OF root FOR VALUES FROM (10) TO (20) PARTITION BY LIST (id)",
    "CREATE TABLE ten PARTITION OF high FOR VALUES IN (10)",
    "CREATE TABLE childless (id int) PARTITION BY RANGE (id)",
    "INSERT INTO root VALUES (1), (2)",
    "ANALYZE t",
    "CREATE PUBLICATION p FOR TABLE t, \"T x\", other.t, root, low, childless",
];

#[tokio::test]
async fn names_and_patterns_resolve_to_heaps_with_their_published_names() {
    let mut harness = Harness::with_standby(TABLES).await;
    for via_root in [false, true] {
        let set = format!("ALTER PUBLICATION p SET (publish_via_partition_root = {via_root})");
        harness.run(&[&set]).await;
        harness.catch_up().await;
        let replica = harness.replica(ReplicaKind::Standby).await;
        let mut found = Vec::new();
        for name in [
            "*",
            "public.*",
            "t",
            "public.root",
            "high",
            "low",
            "childless",
            "public.T x",
        ] {
            let plan = replica.plan(&[name.to_owned()]).await.unwrap();
            assert!(plan.problems.is_empty(), "{name}: {:?}", plan.problems);
            let names = plan.tables.iter().map(|table| table.heap.name.to_string());
            let names: Vec<_> = names.collect();
            found.push(names.join(" "));
        }
        let all = if via_root {
            "other.t public.T x public.low public.ten public.t"
        } else {
            "other.t public.T x public.low public.t public.ten"
        };
        let public = all.trim_start_matches("other.t ");
        assert_eq!(
            found,
            [
                all,
                public,
                "other.t public.t",
                "public.low public.ten",
                "public.ten",
                "public.low",
                "",
                "public.T x"
            ]
        );
        let plan = plan(&replica, "root").await;
        let label = if via_root {
            "public.root"
        } else {
            "public.low"
        };
        assert_eq!(plan.tables[0].heap.label.to_string(), label);
    }
}

#[tokio::test]
async fn a_plan_reports_table_sizes_and_its_position() {
    let mut harness = Harness::with_standby(TABLES).await;
    for kind in [ReplicaKind::Source, ReplicaKind::Standby] {
        let replica = harness.replica(kind).await;
        let plan = plan(&replica, "public.t").await;
        let t = &plan.tables[0];
        let pages = harness
            .sql
            .value("SELECT pg_relation_size('t') / 8192")
            .await;
        assert_eq!(t.page_count.to_string(), pages);
        assert_eq!(
            t.byte_count.to_string(),
            harness.sql.value("SELECT pg_table_size('t')").await
        );
        assert_eq!(
            (t.row_estimate, t.needs_sweep, plan.page_bytes),
            (Some(1_000), true, 8_192)
        );
        assert_eq!(
            t.heap.oid.to_string(),
            harness.sql.value("SELECT 't'::regclass::oid").await
        );
        assert!(plan.position.since_xid > 700);
        assert!(plan.position.at <= harness.insert_lsn().await);
        // The plan's position can include WAL that the source has not flushed or the standby has
        // not replayed yet.
        let reached = until("the position of the plan", async || {
            let health = replica.health().await.unwrap();
            if health.replayed < plan.position.at {
                return Err(format!("{health:?}"));
            }
            Ok(health)
        });
        let health = reached.await.unwrap();
        assert_eq!(health.waiting_count, 0);
        assert_eq!(health.received.is_some(), kind == ReplicaKind::Standby);
    }
}

#[tokio::test]
async fn each_reason_a_table_cannot_be_dumped_has_its_own_error() {
    let mut harness = Harness::of(TABLES).await;
    harness.run(&["CREATE TEMPORARY TABLE temp (id int)"]).await;
    let replica = harness.replica(ReplicaKind::Source).await;
    for (name, code, word) in [
        ("public.nothing", "PGC-E25", "public.nothing"),
        ("nowhere.*", "PGC-E25", "nowhere.*"),
        ("hidden", "PGC-E27", "\"p\""),
        ("public.v", "PGC-E37", "is a view"),
        ("m", "PGC-E37", "materialized view"),
        ("f", "PGC-E37", "foreign table"),
        ("q", "PGC-E37", "sequence"),
        ("u", "PGC-E38", "unlogged"),
        ("temp", "PGC-E38", "temporary"),
    ] {
        let plan = replica
            .plan(&[name.to_owned(), "public.t".to_owned()])
            .await
            .unwrap();
        assert_eq!(plan.tables.len(), 1, "{name}");
        let [problem] = &plan.problems[..] else {
            panic!("{name}: {:?}", plan.problems);
        };
        let text = problem.error.message();
        assert_eq!(problem.error.error_code().code, code, "{text}");
        assert!(text.contains(word), "{text}");
    }
}

#[tokio::test]
async fn the_health_check_sees_waiting_and_long_running_statements() {
    let mut harness = Harness::of(TABLES).await;
    let replica = harness.replica(ReplicaKind::Source).await;
    harness.run(&["BEGIN", "LOCK TABLE t"]).await;
    let mut waits = harness.source.connect("postgres").await;
    let waiting = waits.batch_execute("SELECT FROM t");
    let probe = async {
        loop {
            let health = replica.health().await.unwrap();
            if health.waiting_count == 1 {
                return health;
            }
        }
    };
    tokio::pin!(waiting);
    let health = tokio::select! {
        _ = &mut waiting => panic!("the table is locked"),
        health = probe => health,
    };
    assert_eq!(health.active_count, 1);
    assert!(health.longest_statement.is_some());
    harness.run(&["COMMIT"]).await;
    waiting.await.unwrap();
}

#[tokio::test]
async fn a_table_without_toast_needs_a_sweep_if_its_updates_are_not_published() {
    let mut harness = Harness::with_standby(TABLES).await;
    for (operations, expected) in [("insert, update", false), ("insert, delete", true)] {
        harness
            .run(&[&format!(
                "ALTER PUBLICATION p SET (publish = '{operations}')"
            )])
            .await;
        harness.catch_up().await;
        let replica = harness.replica(ReplicaKind::Standby).await;
        let planned = replica.plan(&["other.t".to_owned()]).await.unwrap();
        assert_eq!(planned.tables[0].needs_sweep, expected);
    }
}

#[tokio::test]
async fn a_foreign_partition_is_omitted_as_in_the_stream() {
    let mut harness = Harness::with_standby(TABLES).await;
    harness
        .run(&["CREATE FOREIGN TABLE archive PARTITION OF root DEFAULT SERVER s"])
        .await;
    harness.catch_up().await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let planned = replica.plan(&["public.root".to_owned()]).await.unwrap();
    assert_eq!((planned.tables.len(), planned.problems.len()), (2, 0));
}
