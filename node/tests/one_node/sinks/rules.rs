//! Masks, column selection and row filters apply alike to dump rows and to changes.

use pgcapture_harness::Result;

use crate::support::sinks::{ADD_DUMP_SOURCE, JSON, SinkFixture, events_in, until_settled};

const KEY: &str = "a key of the hash masks";

/// Every value that must not reach the target contains `private`.
const SCHEMA: &str = "CREATE EXTENSION pgcrypto; \
     CREATE TABLE users (id bigint PRIMARY KEY, email text, phone text, note text, password text, \
         age int); \
     ALTER TABLE users REPLICA IDENTITY FULL; \
     CREATE TABLE narrow (id bigint PRIMARY KEY, kept text, other text); \
     CREATE TABLE audit (id bigint PRIMARY KEY, v text)";

fn insert(first: u32, last: u32) -> String {
    let numbers = format!("FROM generate_series({first}, {last}) AS n");
    format!(
        "INSERT INTO users SELECT n, CASE WHEN n % 7 > 0 THEN 'private' || n END, 'private', \
             'private', 'private', n % 40 {numbers}; \
         INSERT INTO narrow SELECT n, 'kept', 'private' {numbers}; \
         INSERT INTO audit SELECT n, 'private' {numbers}"
    )
}

async fn until_masked(it: &SinkFixture, email: &str) -> Result<()> {
    let query = format!(
        "SELECT id, encode(hmac({email}, '{KEY}', 'sha256'), 'hex'), NULL, 'hidden', 'absent', age \
         FROM users WHERE age >= 18 ORDER BY id"
    );
    let columns = ["id", email, "phone", "note", "password", "age"];
    it.until_files("out/public/users", &columns, &query).await?;
    let query = "SELECT id, kept, 'absent' FROM narrow ORDER BY id";
    it.until_files("out/public/narrow", &["id", "kept", "other"], query)
        .await?;
    for table in ["out/public/users", "out/public/narrow"] {
        for event in events_in(&it.path(table))? {
            assert!(!event.to_string().contains("private"), "{event}");
        }
    }
    assert!(!it.path("out/public/audit").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_apply_to_dump_rows_and_changes_and_a_renamed_column_halts() -> Result<()> {
    let it = SinkFixture::start(&format!("{SCHEMA}; {}", insert(1, 100))).await?;
    let masks = "public.users.phone=null, public.users.note='hidden'";
    let add = format!(
        "sink add out --to $LAKE/out {JSON} --dump --exclude-tables public.audit \
         --columns public.narrow.kept --exclude-columns '*.*.password' \
         --mask \"public.users.email=hash, {masks}\" --mask-key {} \
         --filter 'public.users: age >= 18'",
        it.secret("mask", KEY)?
    );
    it.node.run(&add).await?;
    until_masked(&it, "email").await?;

    it.server.sql(&insert(101, 200)).await?;
    let view = "CREATE VIEW v AS SELECT 1 AS password; ALTER VIEW v RENAME password TO other";
    it.server.sql(view).await?;
    let changes = "UPDATE users SET age = 39 - age WHERE id % 3 = 0; \
         UPDATE users SET id = -id WHERE id % 5 = 0; DELETE FROM users WHERE id % 11 = 0; \
         UPDATE narrow SET kept = 'changed' WHERE id % 2 = 0";
    it.server.sql(changes).await?;
    until_masked(&it, "email").await?;

    it.server
        .sql("ALTER TABLE users RENAME email TO mail")
        .await?;
    it.server.sql(&insert(201, 300)).await?;
    it.until_error("out", "halted", "PGC-K13").await?;
    let correct = format!(
        "sink show out # halted … PGC-K13 … email
         sink set out \"mask=public.users.mail=hash, {masks}\" # resync"
    );
    it.node.run(&correct).await?;
    until_settled(&it.node, "out").await?;
    until_masked(&it, "mail").await?;
    assert!(!it.node.log().contains("private"), "{}", it.node.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attached_partition_is_dumped_and_a_detached_one_waits_for_a_rule() -> Result<()> {
    let schema = "CREATE TABLE p (id bigint PRIMARY KEY, email text) PARTITION BY RANGE (id); \
         CREATE TABLE low PARTITION OF p FOR VALUES FROM (0) TO (10); \
         INSERT INTO p VALUES (1, 'private'); \
         CREATE SCHEMA staging; CREATE TABLE staging.high (id bigint NOT NULL, email text); \
         INSERT INTO staging.high VALUES (11, 'private')";
    let it = SinkFixture::start(schema).await?;
    let add = format!("sink add out --to $LAKE/out {JSON} --dump --mask public.p.email=null");
    it.node.run(&add).await?;

    let attach = "ALTER TABLE p ATTACH PARTITION staging.high FOR VALUES FROM (10) TO (20)";
    it.server.sql(attach).await?;
    let masked = "SELECT id, NULL FROM p ORDER BY id";
    it.until_files("out/public/p", &["id", "email"], masked)
        .await?;
    until_settled(&it.node, "out").await?;

    let load = "CREATE TABLE top (LIKE p INCLUDING ALL); INSERT INTO top VALUES (21, NULL)";
    it.server.sql(load).await?;
    it.server
        .sql("ALTER TABLE p ATTACH PARTITION top DEFAULT")
        .await?;
    it.until_files("out/public/p", &["id", "email"], masked)
        .await?;
    until_settled(&it.node, "out").await?;

    it.server.sql("ALTER TABLE p DETACH PARTITION low").await?;
    let is_waiting = |sink: &serde_json::Value| {
        sink["stale"][0]["table"] == "public.low"
            && sink["stale"][0]["approved"] == false
            && sink["stale"][1]["table"] == "public.p"
    };
    it.node.until("sink show out", is_waiting).await?;
    assert!(!it.path("out/public/low").exists());

    let repair = "sink show out # a partition was detached
                  sink resync out --tables public.p # finished";
    it.node.run(repair).await?;
    it.until_files("out/public/p", &["id", "email"], masked)
        .await?;

    it.server.sql("ALTER TABLE p DETACH PARTITION top").await?;
    it.node
        .until("sink show out", |it| {
            it["stale"].to_string().contains("public.top")
        })
        .await?;
    it.node
        .run("sink set out 'filter=public.p: id > 0' # waits because")
        .await?;
    let stale = &it.node.json("sink show out").await?["stale"];
    assert_eq!(stale[0]["approved"], false, "{stale}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_enters_the_filter_without_a_toasted_value_makes_its_table_stale() -> Result<()>
{
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY, paid bool, v text); \
         ALTER TABLE t ALTER v SET STORAGE EXTERNAL; \
         INSERT INTO t VALUES (1, false, repeat('x', 10000))";
    let it = SinkFixture::start(schema).await?;
    let add = format!("sink add out --to $LAKE/out {JSON} --filter 'public.t: paid'");
    it.node.run(&add).await?;
    it.server.sql("UPDATE t SET paid = true").await?;
    it.until_files("out/public/t", &["v"], "SELECT 'absent'")
        .await?;
    let repair = "sink show out # entered the filter
                  sink resync out --stale # finished";
    it.node.run(repair).await?;
    it.until_files("out/public/t", &["v"], "SELECT v FROM t")
        .await
}

/// A transaction above `READ COMMITTED` records no schemas, and a resumed sink knows no earlier ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_rename_without_recorded_schemas_cannot_escape_a_mask() -> Result<()> {
    let schema =
        "CREATE TABLE t (id bigint PRIMARY KEY, email text); INSERT INTO t VALUES (1, 'private')";
    let it = SinkFixture::start(schema).await?;
    let add = format!("sink add out --to $LAKE/out {JSON} --dump --mask '*.t.email=null'");
    it.node.run(&add).await?;
    for (migration, table, problem) in [
        (
            "ALTER TABLE t RENAME email TO former; ALTER TABLE t ADD email text",
            "t",
            "is not masked",
        ),
        ("ALTER TABLE t RENAME TO u", "u", "renamed to public.u"),
        (
            "ALTER INDEX u RENAME TO U&\"v\"",
            "v",
            "renamed to public.v",
        ),
    ] {
        it.node.run("sink pause out").await?;
        let statements = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ; {migration}; UPDATE {table} SET email = former; COMMIT"
        );
        it.server.sql(&statements).await?;
        it.node.run("sink resume out").await?;
        it.until_error("out", "halted", "PGC-K13").await?;
        let correct = format!(
            "sink show out # {problem}
             sink set out 'mask=*.{table}.email=null, *.{table}.former=null' # resync"
        );
        it.node.run(&correct).await?;
        until_settled(&it.node, "out").await?;
        let directory = format!("out/public/{table}");
        it.until_files(&directory, &["id", "former"], "SELECT 1, NULL")
            .await?;
        for event in events_in(&it.path(&directory))? {
            assert!(!event.to_string().contains("private"), "{event}");
        }
    }
    it.node
        .run("sink set out 'mask=public.*.email=null, public.*.former=null'")
        .await?;
    until_settled(&it.node, "out").await?;
    it.server.sql("ALTER SCHEMA public RENAME TO shop").await?;
    it.until_error("out", "halted", "PGC-K13").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_of_a_renamed_table_keeps_its_removed_mask() -> Result<()> {
    let it = SinkFixture::start("CREATE TABLE t (id bigint PRIMARY KEY, email text)").await?;
    let add =
        format!("sink add out --to $LAKE/out {JSON} --mask public.t.email=null\nsink pause out");
    it.node.run(&add).await?;
    it.server
        .sql("INSERT INTO t VALUES (1, 'private'); ALTER TABLE t RENAME TO u")
        .await?;
    let correct =
        "sink set out mask=public.t.email=null,public.u.email=null # 3: write the schema as *
                   sink set out mask=public.u.email=null # still apply to pending changes
                   sink set out batch_rows=100
                   sink show out # mask=public.t.email=null for changes before 2
                   sink resume out";
    it.node.run(correct).await?;
    it.until_files("out/public/t", &["id", "email"], "SELECT 1, NULL")
        .await?;
    until_settled(&it.node, "out").await?;
    let reuse = "CREATE TABLE t (LIKE u INCLUDING ALL); INSERT INTO t VALUES (1, 'public')";
    it.server.sql(reuse).await?;
    it.until_files("out/public/t", &["id", "email"], "SELECT 1, 'public'")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_intermediate_name_without_a_rule_halts_the_sink() -> Result<()> {
    let it = SinkFixture::start("CREATE TABLE t (id bigint PRIMARY KEY, email text)").await?;
    let add =
        format!("sink add out --to $LAKE/out {JSON} --mask public.t.email=null\nsink pause out");
    it.node.run(&add).await?;
    let renames = "ALTER TABLE t RENAME TO u; ALTER TABLE u RENAME email TO mail; \
                   INSERT INTO u VALUES (1, 'private'); ALTER TABLE u RENAME TO v";
    it.server.sql(renames).await?;
    it.node
        .run("sink set out mask=public.v.mail=null\nsink resume out")
        .await?;
    it.until_error("out", "halted", "PGC-K13").await?;
    let correct = "sink show out # rename to public.u, … public.t.email=null
                   sink set out 'mask=*.*.email=null,*.*.mail=null'";
    it.node.run(correct).await?;
    it.until_files("out/public/u", &["id", "mail"], "SELECT 1, NULL")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_rename_of_a_column_needs_a_successor_of_the_removed_mask() -> Result<()> {
    let it =
        SinkFixture::start("CREATE TABLE t (id bigint PRIMARY KEY, email text, note text)").await?;
    let add =
        format!("sink add out --to $LAKE/out {JSON} --mask public.t.email=null\nsink pause out");
    it.node.run(&add).await?;
    it.server
        .sql("ALTER TABLE t RENAME email TO mail; INSERT INTO t VALUES (1, 'private')")
        .await?;
    it.node
        .run("sink set out mask=public.t.note=null\nsink resume out")
        .await?;
    it.until_error("out", "halted", "PGC-K13").await?;
    let correct = "sink show out # no rule replaces the removed rule public.t.email=null
                   sink set out mask=public.t.mail=null";
    it.node.run(correct).await?;
    it.until_files("out/public/t", &["id", "mail"], "SELECT 1, NULL")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_event_triggers_only_a_partition_that_is_attached_with_rows_is_reported()
-> Result<()> {
    let it = SinkFixture::without_dump_source("CREATE TABLE t (id bigint PRIMARY KEY)").await?;
    let schema = "CREATE TABLE p (id bigint PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1); \
         INSERT INTO p VALUES (1)";
    it.server.sql(schema).await?;
    let add = format!(
        "source ddl remove shop\n{ADD_DUMP_SOURCE}\nsink add out --to $LAKE/out {JSON} --dump"
    );
    it.node.run(&add).await?;
    until_settled(&it.node, "out").await?;
    // Wait for the node's first poll of the tables, because it detects changes by comparing polls.
    it.node
        .until("source show shop", |it| {
            it["captured_tables"].to_string().contains("public.p")
        })
        .await?;

    let partitions = "CREATE TABLE created PARTITION OF p FOR VALUES IN (2); INSERT INTO p VALUES (2); \
         CREATE TABLE empty (LIKE p); ALTER TABLE p ATTACH PARTITION empty FOR VALUES IN (3); \
         CREATE TABLE loaded (LIKE p); INSERT INTO loaded VALUES (4); ALTER TABLE p ATTACH PARTITION loaded FOR VALUES IN (4)";
    it.server.sql(partitions).await?;
    it.until_files("out/public/p", &["id"], "SELECT id FROM p ORDER BY id")
        .await?;
    let tail = it
        .node
        .run("tail shop --from earliest --exit-at-end")
        .await?;
    let is_reported =
        ["created", "empty", "loaded"].map(|it| tail.stderr.contains(&format!("public.{it}")));
    assert_eq!(is_reported, [false, false, true], "{tail:?}");
    Ok(())
}
