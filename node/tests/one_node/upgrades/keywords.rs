//! Names that only the newer server quotes. `system_user` is a keyword from PostgreSQL 16 on, and `json` from 17 on.

use pgcapture_harness::{Result, Server};

use super::{
    LONG_DOWNTIME,
    complete::servers,
    same_effect::{assert_equal_after, upgrading},
};

#[tokio::test(flavor = "multi_thread")]
async fn names_that_are_keywords_only_on_the_newer_server_are_replicated() -> Result<()> {
    let roles = "CREATE ROLE a; CREATE ROLE b";
    let schema = "CREATE TABLE \"json\" (id int PRIMARY KEY, \"system_user\" text DEFAULT 'x'); \
         CREATE TABLE child (PRIMARY KEY (id)) INHERITS (\"json\"); ALTER TABLE ONLY child ALTER \"system_user\" DROP DEFAULT; \
         CREATE TABLE \"json_table\" (id int PRIMARY KEY); ALTER TABLE \"json_table\" OWNER TO a";
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.server.sql(roles).await?;
    new.sql(roles).await?;
    harness.captures(schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    for statement in [
        "REASSIGN OWNED BY a TO b",
        "CREATE TABLE made AS SELECT 1 AS \"system_user\"",
        "ALTER TABLE made ADD PRIMARY KEY (\"system_user\")",
    ] {
        harness.server.sql(statement).await?;
    }
    let owner = "SELECT tableowner FROM pg_tables WHERE tablename = 'json_table'";
    new.until(owner, "b").await?;
    let created = "SELECT count(*) FROM pg_indexes WHERE tablename = 'made'";
    new.until(created, "1").await?;
    new.until("SELECT count(*) FROM made", "1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_handles_new_keywords_event_triggers_and_an_emptied_view() -> Result<()> {
    let schema = "CREATE ROLE \"system_user\"; CREATE TABLE \"json\" (id int PRIMARY KEY, version int); \
         CREATE FUNCTION bump() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.version = NEW.version + 1; RETURN NEW; END'; \
         CREATE TRIGGER bump BEFORE INSERT ON \"json\" FOR EACH ROW EXECUTE FUNCTION bump(); \
         ALTER TABLE \"json\" ENABLE ALWAYS TRIGGER bump; \
         CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'; \
         CREATE EVENT TRIGGER audit ON sql_drop EXECUTE FUNCTION audit(); ALTER EVENT TRIGGER audit ENABLE ALWAYS; \
         SET app.region = 'eu'; CREATE MATERIALIZED VIEW v AS SELECT 1 AS n WHERE current_setting('app.region', true) = 'eu'";
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.captures(schema, "").await?;
    let commands = format!(
        "upgrade start shop --to $NEW --copy-roles
         upgrade cutover shop {LONG_DOWNTIME} # has rows in the source, but none after its refresh"
    );
    harness.node.run(&commands).await?;
    new.sql("INSERT INTO \"json\" VALUES (1, 0)").await?;
    let old = &harness.server;
    old.until("SELECT count(*) FROM \"json\"", "1").await?;
    assert_eq!(old.value("SELECT version FROM \"json\"").await?, "1");
    let recorded = "SELECT concat(count(*), count(DISTINCT xmin::text)) FROM pgcapture.hooks WHERE is_of_source";
    assert_eq!(
        old.value(recorded).await?,
        "21",
        "two hooks in one transaction"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_names_and_defaults_are_corrected() -> Result<()> {
    let schema = r#"CREATE TABLE "json" ("system_user" int PRIMARY KEY, doc text) PARTITION BY RANGE ("system_user");
        CREATE TABLE low PARTITION OF "json" FOR VALUES FROM (0) TO (10);
        CREATE TABLE t (id int PRIMARY KEY, "system_user" int REFERENCES "json", doc text);
        CREATE INDEX c ON t ("system_user") WHERE doc::json IS NULL; CREATE INDEX b ON t ("system_user") WHERE id > 5"#;
    let (harness, new) = upgrading(schema).await?;
    harness.node.run("source set shop --tables '*.*'").await?;
    let migration = r#"CREATE TABLE "json_table" (LIKE t INCLUDING ALL);
        ALTER TABLE t ADD FOREIGN KEY ("system_user") REFERENCES "json" ON DELETE CASCADE;
        CREATE TABLE stamped (id int PRIMARY KEY, "system_user" timestamp DEFAULT 'now');
        CREATE TEMP TABLE template ("system_user" int); CREATE TABLE copied (id int PRIMARY KEY, LIKE template);
        CREATE SCHEMA "system_user" CREATE TABLE inside (id int PRIMARY KEY);
        GRANT SELECT ON ALL TABLES IN SCHEMA "system_user" TO public"#;
    harness.server.sql(migration).await?;
    let definitions = "SELECT replace(string_agg(line, E'\\n' ORDER BY replace(line, '\"', '')), '\"', '') FROM (\
         SELECT indexdef FROM pg_indexes WHERE schemaname = 'public' \
         UNION ALL SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint WHERE contype = 'f' AND conparentid = 0 \
         UNION ALL SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = 'stamped'::regclass) a (line)";
    assert_equal_after("cutover", &harness, &new, definitions).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_filter_selects_the_same_rows_after_a_rollback() -> Result<()> {
    let Some(old) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    let schema = r#"CREATE TABLE t ("system_user" text PRIMARY KEY); INSERT INTO t VALUES ('a'), ('b');
        CREATE PUBLICATION p FOR TABLE t WHERE ("system_user" = 'a')"#;
    harness.captures(schema, "--publication p").await?;
    let start = "upgrade start shop --to $NEW --partial";
    harness.node.run(start).await?;
    for command in ["cutover", "rollback"] {
        assert_equal_after(command, &harness, &new, "SELECT min(t::text) FROM t").await?;
    }
    let verify = "replica verify shop-upgrade # all equal";
    harness.node.run(verify).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn warnings_about_views_and_unlogged_tables_are_given() -> Result<()> {
    let schema = r#"CREATE TABLE t (id int PRIMARY KEY); CREATE UNLOGGED TABLE "json" AS SELECT 1 AS id;
        CREATE MATERIALIZED VIEW "system_user" AS SELECT 1 AS n"#;
    let (harness, new) = upgrading(schema).await?;
    let empty = r#"BEGIN READ WRITE; SET LOCAL session_replication_role = replica;
        REFRESH MATERIALIZED VIEW "system_user" WITH NO DATA; COMMIT"#;
    new.sql(empty).await?;
    let verified = harness
        .node
        .run("replica verify shop-upgrade # 3: uncaptured")
        .await?;
    let unpopulated = r#"system_user" is not populated"#;
    assert!(verified.stdout.contains(unpopulated), "{verified:?}");
    let commands = format!(
        "upgrade cutover shop {LONG_DOWNTIME}
         upgrade rollback shop {LONG_DOWNTIME} # outdated rows in the other database: public.json"
    );
    harness.node.run(&commands).await.map(drop)
}
