//! Tests of applying DDL, as recorded by our event triggers and by the Go implementation's
//! extension.

use pgcapture_actors::apply::{ApplyState, OnConflict};

use super::pair::{Pair, wait_for};
use crate::support::{runtime::on_node_runtime, server::Sql as _};

const LOGS: &str = "CREATE SCHEMA pgcapture; CREATE TABLE pgcapture.ddl_logs (id serial PRIMARY KEY, query text, \
     tags text[], activity jsonb, search_path text, role text, statement int)";

/// Returns SQL that runs `statement` and inserts the row that our event triggers would record.
fn recorded(statement: &str, tag: &str) -> String {
    let record = format!(
        "INSERT INTO pgcapture.ddl_logs (query, tags, search_path, role, statement) \
         VALUES ($sql${statement}$sql$, '{{{tag}}}', current_setting('search_path'), current_user, 1)"
    );
    match tag {
        "CREATE TABLE AS" => format!("{record}; {statement}"),
        _ => format!("{statement}; {record}"),
    }
}

async fn pair() -> Pair {
    let mut pair = Pair::new("CREATE TABLE base (id int PRIMARY KEY, v text)").await;
    pair.run(LOGS).await;
    pair
}

#[test]
fn ddl_is_applied_in_order_with_the_rows() {
    on_node_runtime(async {
        let mut pair = pair().await;
        pair.run("CREATE ROLE owner; CREATE SCHEMA shop; GRANT ALL ON SCHEMA shop TO owner; GRANT ALL ON base TO owner")
            .await;
        pair.target
            .run("CREATE SCHEMA shop; GRANT ALL ON SCHEMA shop TO owner")
            .await;
        let applier = pair.apply();
        pair.run("INSERT INTO base SELECT i, i FROM generate_series(1, 5) i")
            .await;
        let steps = [
            "BEGIN".to_owned(),
            "INSERT INTO base VALUES (6, 'before')".to_owned(),
            recorded("ALTER TABLE base ADD n int DEFAULT 3", "ALTER TABLE"),
            "INSERT INTO base VALUES (7, 'between', 4)".to_owned(),
            recorded("ALTER TABLE base RENAME v TO w", "ALTER TABLE"),
            "UPDATE base SET w = 'after' WHERE id = 7".to_owned(),
            "COMMIT".to_owned(),
            "GRANT ALL ON SCHEMA pgcapture TO owner; GRANT ALL ON ALL TABLES IN SCHEMA pgcapture TO owner".to_owned(),
            "GRANT ALL ON ALL SEQUENCES IN SCHEMA pgcapture TO owner; SET search_path = shop; SET ROLE owner".to_owned(),
            recorded("CREATE TABLE mine (id int PRIMARY KEY, mood text)", "CREATE TABLE"),
            "INSERT INTO mine VALUES (1, 'fine')".to_owned(),
            "RESET ROLE; RESET search_path".to_owned(),
            // Running the query again on the target would produce different rows.
            recorded("CREATE TABLE made AS SELECT id, random() AS r FROM base", "CREATE TABLE AS"),
            "BEGIN".to_owned(),
            recorded("CREATE TABLE made_2 AS SELECT id, random() AS r FROM base", "CREATE TABLE AS"),
            "INSERT INTO made_2 VALUES (100, 1)".to_owned(),
            "COMMIT".to_owned(),
        ];
        for step in steps {
            pair.run(&step).await;
        }
        // A concurrent index build is recorded outside its own transaction.
        pair.run("CREATE INDEX CONCURRENTLY by_w ON base (w)").await;
        pair.run(
            "INSERT INTO pgcapture.ddl_logs (query, tags, search_path, statement) \
             VALUES ('CREATE INDEX CONCURRENTLY by_w ON base (w)', '{CREATE INDEX}', 'public', 1)",
        )
        .await;
        pair.applied(&applier).await;
        for query in [
            "SELECT * FROM base",
            "SELECT * FROM shop.mine",
            "SELECT * FROM made",
            "SELECT * FROM made_2",
            "SELECT tablename, tableowner FROM pg_tables WHERE schemaname = 'shop'",
            "SELECT indexdef FROM pg_indexes WHERE tablename = 'base'",
        ] {
            pair.assert_same(query).await;
        }
    });
}

#[test]
fn ddl_recorded_by_the_go_extension_is_run_once() {
    on_node_runtime(async {
        let mut pair = pair().await;
        let applier = pair.apply();
        // The extension records the whole query string once for each DDL statement in it.
        let text = "CREATE TABLE x (id int PRIMARY KEY, gone int); INSERT INTO x VALUES (1, 2), (2, 3); \
                    ALTER TABLE x DROP gone";
        let record = format!(
            "INSERT INTO pgcapture.ddl_logs (query, tags) VALUES ($sql${text}$sql$, '{{x}}')"
        );
        pair.run(&format!(
            "BEGIN; CREATE TABLE x (id int PRIMARY KEY, gone int); {record}; INSERT INTO x VALUES (1, 2), (2, 3); \
             ALTER TABLE x DROP gone; {record}; INSERT INTO x VALUES (3); COMMIT"
        ))
        .await;
        pair.applied(&applier).await;
        pair.assert_same("SELECT * FROM x").await;
    });
}

#[test]
fn failing_ddl_halts_before_its_transaction_or_is_skipped() {
    on_node_runtime(async {
        let mut pair = pair().await;
        pair.run("INSERT INTO base VALUES (1)").await;
        let record = "INSERT INTO pgcapture.ddl_logs (query, tags, search_path, role, statement) \
             VALUES ('ALTER TABLE none ADD x int', '{ALTER TABLE}', 'public', NULL, 1)";
        pair.run(&format!(
            "BEGIN; INSERT INTO base VALUES (2); {record}; COMMIT"
        ))
        .await;
        let applier = pair.apply();
        let status = wait_for(&applier, ApplyState::Halted).await;
        let diagnostic = status.diagnostic.unwrap();
        assert_eq!(diagnostic.code, "PGC-A10");
        assert!(
            diagnostic
                .text
                .contains("ALTER TABLE: relation \"none\" does not exist"),
            "{diagnostic:?}"
        );
        let rows = pair.target.run("SELECT id FROM base").await;
        assert_eq!(rows, [[Some("1".to_owned())]]);
        let mut options = pair.options();
        options.on_conflict = OnConflict::Skip;
        let applier = pgcapture_actors::apply::Applier::start(options);
        assert_eq!(pair.applied(&applier).await.conflict_count, 1);
        pair.assert_same("SELECT * FROM base").await;
    });
}
