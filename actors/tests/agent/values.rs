//! Tests that unusual values are captured: text that cannot be converted to UTF-8, types without a
//! binary format, and two-phase transactions.
//!
//! They cover both streaming and catch-up with COPY, as well as server-side limits on statements.

use std::sync::Arc;

use pgcapture_actors::{
    agent::{AgentHandle, AgentLimits, AgentSpec, AgentState},
    postgres::Connection,
};
use pgcapture_harness::{Server, Stop};
use pgcapture_proto::pgcapture::{Change, field::Value};

use super::world::{Harness, wait_for};
use crate::support::{
    runtime::on_node_runtime,
    server::{Address as _, Sql as _},
};

/// Limits that make the agent read every backlog with COPY and then switch to streaming.
fn catch_up_limits() -> AgentLimits {
    AgentLimits {
        catch_up_above: 1,
        follow_below: 1,
        catch_up_chunk: 64 << 10,
        ..AgentLimits::default()
    }
}

fn streaming_limits() -> AgentLimits {
    AgentLimits {
        catch_up_above: u64::MAX,
        ..AgentLimits::default()
    }
}

/// A separate database on the harness's server, with a publication and a slot both named `odd`.
struct TestDatabase {
    harness: Harness,
    sql: Connection,
}

impl TestDatabase {
    async fn new(encoding: &str) -> Self {
        let harness = Harness::new().await;
        let create = format!(
            "CREATE DATABASE odd ENCODING '{encoding}' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0"
        );
        harness.sql(&create).await;
        let sql = harness.server.connect("odd").await;
        let mut odd = Self { harness, sql };
        odd.run("CREATE PUBLICATION odd FOR ALL TABLES").await;
        odd.run("SELECT pg_create_logical_replication_slot('odd', 'pgoutput')")
            .await;
        odd
    }

    async fn run(&mut self, sql: &str) {
        self.sql.run(sql).await;
    }

    fn start(&self, limits: AgentLimits) -> AgentHandle {
        let spec = AgentSpec {
            slot: "odd".to_owned(),
            publication: "odd".to_owned(),
            limits,
            ..Harness::spec()
        };
        let config = self.harness.server.config("odd");
        self.harness.start_at(spec, Arc::new(config))
    }

    /// Starts a new agent and returns all committed changes that it captures.
    async fn changes(&mut self, limits: AgentLimits) -> Vec<Change> {
        let agent = self.start(limits);
        self.caught_up().await;
        agent.drain().await;
        self.harness.changes().await
    }

    async fn caught_up(&mut self) {
        self.run("SELECT pg_logical_emit_message(true, 'mark', '')")
            .await;
        self.harness.reached(self.harness.wal_end().await).await;
    }
}

/// Returns the binary values of a row. Values in text format get the prefix `text `.
fn values(change: &Change) -> Vec<Vec<u8>> {
    let value = |value: &Option<Value>| match value {
        None => b"NULL".to_vec(),
        Some(Value::Binary(bytes)) => bytes.to_vec(),
        Some(Value::Text(text)) => format!("text {text}").into_bytes(),
    };
    change.new.iter().map(|field| value(&field.value)).collect()
}

fn contains_bytes(value: &[u8], bytes: &[u8]) -> bool {
    value.windows(bytes.len()).any(|window| window == bytes)
}

#[test]
fn a_sql_ascii_database_never_stops_capture() {
    on_node_runtime(async {
        for limits in [streaming_limits(), catch_up_limits()] {
            let mut odd = TestDatabase::new("SQL_ASCII").await;
            // The statement is UTF-8, so a table name that is not valid UTF-8 needs dynamic SQL.
            odd.run(
                "CREATE TABLE t (id int, v text); INSERT INTO t VALUES (1, 'é'), (2, E'caf\\xe9'); \
                 DO $$ BEGIN EXECUTE format('CREATE TABLE %I (v text)', E'stra\\xdfe'); \
                 EXECUTE format('INSERT INTO %I VALUES (''x'')', E'stra\\xdfe'); END $$",
            )
            .await;
            let changes = odd.changes(limits).await;
            assert_eq!(values(&changes[0])[1], "é".as_bytes());
            assert_eq!(values(&changes[1])[1], b"caf\xe9");
            assert_eq!(changes[2].table, "stra\\xDFe");
            assert_eq!(changes.len(), 3);
        }
    });
}

#[test]
fn unconvertible_text_neither_stops_capture_nor_alters_other_values() {
    on_node_runtime(async {
        for (encoding, text, odd_text, arrives) in [
            ("WIN1252", "groß €", "\\x81", &b"\xc2\x81"[..]),
            ("EUC_JP", "日本", "\\xfe\\xfe", b"\xfe\xfe"),
        ] {
            for limits in [streaming_limits(), catch_up_limits()] {
                let mut odd = TestDatabase::new(encoding).await;
                odd.run(&format!(
                    "CREATE TYPE kind AS ENUM ('{text}'); CREATE TYPE pair AS (n int, v text); \
                     CREATE DOMAIN label AS text; \
                     CREATE TABLE \"{text}\" (\"{text}!\" int, v text, k kind, p pair, a label[], j jsonb)"
                ))
                .await;
                let row = |id: u32, v: &str| {
                    format!(
                        "INSERT INTO \"{text}\" VALUES ({id}, E'{v}', '{text}', (233, '{text}'), \
                         ARRAY['{text}', NULL], '{{\"k\": \"{text}\"}}')"
                    )
                };
                odd.run(&row(1, text)).await;
                odd.run(&row(2, odd_text)).await;
                // This type and table are created after the change that triggers transcoding.
                odd.run(&format!(
                    "{}; CREATE TYPE late AS ENUM ('{text}'); CREATE TABLE later (k late); \
                     INSERT INTO later VALUES ('{text}')",
                    row(3, text)
                ))
                .await;
                let changes = odd.changes(limits).await;
                assert_eq!(changes.len(), 4, "{encoding}");
                let text = text.as_bytes();
                for (change, v) in changes.iter().zip([text, arrives, text]) {
                    assert_eq!(change.table.as_bytes(), text);
                    assert_eq!(change.new[0].name.as_bytes(), [text, b"!"].concat());
                    let values = values(change);
                    assert_eq!((&values[1][..], &values[2][..]), (v, text));
                    assert!(
                        values[3..].iter().all(|value| contains_bytes(value, text)),
                        "{values:x?}"
                    );
                }
                assert_eq!(values(&changes[3]), [text]);
            }
        }
    });
}

#[test]
fn a_type_created_while_transcoding_is_looked_up() {
    on_node_runtime(async {
        let mut odd = TestDatabase::new("WIN1252").await;
        let agent = odd.start(streaming_limits());
        odd.run("CREATE TABLE t (v text); INSERT INTO t VALUES (E'\\x81')")
            .await;
        odd.caught_up().await;
        odd.run("CREATE TYPE mood AS ENUM ('groß'); ALTER TABLE t ADD m mood; INSERT INTO t VALUES ('é', 'groß')")
            .await;
        odd.caught_up().await;
        agent.drain().await;
        let changes = odd.harness.changes().await;
        assert_eq!(values(&changes[1]), ["é".as_bytes(), "groß".as_bytes()]);
    });
}

#[test]
fn dropped_and_new_nested_types_are_transcoded() {
    on_node_runtime(async {
        let mut odd = TestDatabase::new("WIN1252").await;
        let agent = odd.start(streaming_limits());
        for statements in [
            "CREATE TYPE pair AS (a text); CREATE TABLE t (v text, p pair); INSERT INTO t VALUES (E'\\x81')",
            "CREATE TYPE e1 AS ENUM ('a'); CREATE TYPE e2 AS ENUM ('b'); ALTER TABLE t ADD a e1, ADD b e2; \
             INSERT INTO t (a, b) VALUES ('a', 'b'); DROP TYPE e1, e2 CASCADE",
            "CREATE DOMAIN label AS text; ALTER TYPE pair ADD ATTRIBUTE b label; INSERT INTO t (p) VALUES (('a', 'é'))",
        ] {
            odd.run(statements).await;
            odd.caught_up().await;
        }
        agent.drain().await;
        let changes = odd.harness.changes().await;
        assert_eq!(values(&changes[1])[2..], [b"a", b"b"]);
        assert!(values(&changes[2])[1].ends_with("é".as_bytes()));
    });
}

#[test]
fn only_types_without_a_binary_format_are_sent_as_text() {
    on_node_runtime(async {
        for limits in [streaming_limits(), catch_up_limits()] {
            let mut odd = TestDatabase::new("UTF8").await;
            odd.run(
                "CREATE TYPE pair AS (n int, who aclitem); CREATE DOMAIN pairs AS pair[]; \
                 CREATE TABLE t (id int, who aclitem); INSERT INTO t VALUES (1, 'postgres=r/postgres')",
            )
            .await;
            let agent = odd.start(limits.clone());
            odd.caught_up().await;
            // `pairs` has a send function, but calling it fails, because the nested `aclitem` has no binary format.
            odd.run(
                "ALTER TABLE t ADD p pairs; \
                 INSERT INTO t VALUES (2, NULL, ARRAY[(7, 'postgres=r/postgres')::pair])",
            )
            .await;
            odd.caught_up().await;
            agent.drain().await;
            let changes = odd.harness.changes().await;
            let first = [&[0, 0, 0, 1][..], b"text postgres=r/postgres"];
            assert_eq!(values(&changes[0]), first);
            // Still, only that column is in text format.
            let last = [
                &[0, 0, 0, 2][..],
                b"NULL",
                b"text {\"(7,postgres=r/postgres)\"}",
            ];
            assert_eq!(values(&changes[1]), last);
            assert_eq!(changes.len(), 2);
        }
    });
}

/// Returns the columns of a change that are flagged as key columns.
fn key(change: &Change) -> Vec<&str> {
    let fields = change.new.iter().chain(&change.old);
    let fields = fields.filter(|field| field.key);
    fields.map(|field| &*field.name).collect()
}

#[test]
fn changes_report_the_table_key_under_every_replica_identity() {
    on_node_runtime(async {
        for limits in [streaming_limits(), catch_up_limits()] {
            let mut odd = TestDatabase::new("UTF8").await;
            let agent = odd.start(limits.clone());
            odd.run(
                "CREATE TABLE pair (note text, b int, a int, PRIMARY KEY (a, b) INCLUDE (note)); \
                 CREATE TABLE whole (LIKE pair INCLUDING INDEXES); \
                 ALTER TABLE whole REPLICA IDENTITY FULL; \
                 CREATE TABLE bare (a int); ALTER TABLE bare REPLICA IDENTITY FULL; \
                 INSERT INTO pair VALUES ('x', 1, 2); INSERT INTO whole VALUES ('x', 1, 2); \
                 INSERT INTO bare VALUES (1); DELETE FROM whole",
            )
            .await;
            odd.caught_up().await;
            // Change the primary key but keep the replica identity.
            odd.run("ALTER TABLE whole DROP CONSTRAINT whole_pkey, ADD PRIMARY KEY (b)")
                .await;
            odd.run("INSERT INTO whole VALUES ('x', 1, 2)").await;
            odd.caught_up().await;
            agent.drain().await;
            let changes = odd.harness.changes().await;
            let keys: Vec<_> = changes.iter().map(key).collect();
            let both = vec!["b", "a"];
            assert_eq!(keys, [both.clone(), both.clone(), vec![], both, vec!["b"]]);
        }
    });
}

#[test]
fn a_backlog_is_captured_despite_a_low_temp_file_limit() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        for sql in [
            "INSERT INTO t SELECT g, repeat('x', 1000) FROM generate_series(1, 5000) g",
            "ALTER ROLE postgres SET temp_file_limit = '64kB'",
            "ALTER ROLE postgres SET work_mem = '64kB'",
        ] {
            harness.sql(sql).await;
        }
        let agent = harness.start(AgentSpec {
            limits: AgentLimits {
                catch_up_chunk: 1 << 30,
                ..catch_up_limits()
            },
            ..Harness::spec()
        });
        harness.caught_up().await;
        agent.drain().await;
        assert_eq!(harness.inserted_ids().await.len(), 5_000);
        assert_eq!(agent.status().borrow().rebuild_count, 0);
    });
}

#[test]
fn prepared_transactions_are_captured_on_commit() {
    on_node_runtime(async {
        for limits in [streaming_limits(), catch_up_limits()] {
            let mut harness = Harness::new().await;
            harness
                .sql("ALTER SYSTEM SET max_prepared_transactions = 5")
                .await;
            harness
                .server
                .restart(Stop::Fast)
                .await
                .expect("the agent starts");
            harness
                .sql("SELECT pg_create_logical_replication_slot('two', 'pgoutput', false, true)")
                .await;
            let spec = || AgentSpec {
                slot: "two".to_owned(),
                limits: limits.clone(),
                ..Harness::spec()
            };
            let agent = harness.start(spec());
            for (id, gid) in [(1, "kept"), (2, "undone"), (3, "late")] {
                let prepare =
                    format!("BEGIN; INSERT INTO t VALUES ({id}); PREPARE TRANSACTION '{gid}'");
                harness.sql(&prepare).await;
            }
            harness.write("INSERT INTO t VALUES (4)").await;
            assert_eq!(harness.inserted_ids().await, [4]);
            harness.sql("COMMIT PREPARED 'kept'").await;
            harness.sql("ROLLBACK PREPARED 'undone'").await;
            harness.write("INSERT INTO t VALUES (5)").await;
            assert_eq!(harness.inserted_ids().await, [4, 1, 5]);
            agent.drain().await;
            // Commit a transaction that was prepared before the next agent starts.
            harness.sql("COMMIT PREPARED 'late'").await;
            let agent = harness.start(spec());
            harness.write("INSERT INTO t VALUES (6)").await;
            assert_eq!(harness.inserted_ids().await, [4, 1, 5, 3, 6]);
            assert_eq!(agent.status().borrow().rebuild_count, 0);
            agent.drain().await;
        }
    });
}

/// Since version 17, PostgreSQL can make logical consumers wait for standbys.
#[test]
fn catch_up_waits_for_synchronized_standby_slots() {
    on_node_runtime(async {
        let Some(setup) = Server::setup().with_major(17..).unwrap() else {
            return;
        };
        let harness = Harness::with_server(setup).await;
        for sql in [
            "SELECT pg_create_physical_replication_slot('standby', true)",
            "SELECT pg_create_logical_replication_slot('safe', 'pgoutput', failover => true)",
            "ALTER SYSTEM SET synchronized_standby_slots = 'standby'",
            "SELECT pg_reload_conf()",
            // Write more than the one-record margin that catch-up leaves before the standby's
            // position.
            "INSERT INTO t SELECT g, repeat('x', 1000) FROM generate_series(1, 3000) g",
        ] {
            harness.sql(sql).await;
        }
        let agent = harness.start(AgentSpec {
            slot: "safe".to_owned(),
            limits: catch_up_limits(),
            ..Harness::spec()
        });
        wait_for(&agent, AgentState::Following).await;
        assert_eq!(harness.inserted_ids().await, [0_i64; 0]);
        harness
            .sql("ALTER SYSTEM RESET synchronized_standby_slots")
            .await;
        harness.write("SELECT pg_reload_conf()").await;
        assert_eq!(harness.inserted_ids().await.len(), 3_000);
        agent.drain().await;
    });
}
