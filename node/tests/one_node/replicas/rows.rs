//! Row changes that pgoutput describes incompletely, or that a plain statement cannot apply.

use pgcapture_harness::{Result, Server, skip};

use super::pair::Pair;

/// An expression for a value that is TOASTed.
const LONG: &str = "(SELECT string_agg(md5(g::text), '') FROM generate_series(1, 1000) g)";

#[tokio::test(flavor = "multi_thread")]
async fn unusual_keys_and_values_are_replicated() -> Result<()> {
    let schema = format!(
        "CREATE TABLE full_root (id int PRIMARY KEY, body text) PARTITION BY LIST (id);
         CREATE TABLE leaf PARTITION OF full_root DEFAULT; ALTER TABLE full_root REPLICA IDENTITY FULL;
         INSERT INTO full_root VALUES (1, {LONG});
         CREATE TABLE covering (id int, note text, PRIMARY KEY (id) INCLUDE (note)) PARTITION BY LIST (id);
         CREATE TABLE covered PARTITION OF covering DEFAULT; ALTER TABLE covering REPLICA IDENTITY FULL;
         INSERT INTO covering VALUES (1);
         CREATE TABLE by_index (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, mail text NOT NULL UNIQUE, v int);
         ALTER TABLE by_index REPLICA IDENTITY USING INDEX by_index_mail_key; INSERT INTO by_index (mail) VALUES ('a');
         CREATE TABLE touched (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, body text);
         INSERT INTO touched (body) VALUES ({LONG});
         CREATE TABLE computed (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n int GENERATED ALWAYS AS (-id) STORED);
         INSERT INTO computed DEFAULT VALUES;
         CREATE TYPE mood AS ENUM ('a', 'b'); CREATE DOMAIN feeling AS mood;
         CREATE TABLE by_enum (id feeling PRIMARY KEY, v int); INSERT INTO by_enum VALUES ('a'), ('b');
         CREATE TABLE nested (id int PRIMARY KEY, q tsquery[]);
         CREATE TABLE vectors (id int PRIMARY KEY, a int2vector, b oidvector); INSERT INTO vectors VALUES (0, '', '');
         CREATE TABLE searches (id int PRIMARY KEY, q tsquery); INSERT INTO searches VALUES (0, '')"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    let changes = "UPDATE full_root SET id = 2; UPDATE covering SET note = 'a'; \
         UPDATE by_index SET id = DEFAULT; UPDATE touched SET body = body; \
         UPDATE computed SET n = DEFAULT; UPDATE by_enum SET v = 1; INSERT INTO nested VALUES (1, ARRAY[''::tsquery]); \
         INSERT INTO vectors VALUES (1, '', '1'), (2, '1 2', ''); \
         INSERT INTO searches SELECT g, repeat('a', g % 2)::tsquery FROM generate_series(1, 50) g";
    pair.harness.server.sql(changes).await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_enters_the_row_filter_gets_its_toasted_values() -> Result<()> {
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let schema = format!(
        "CREATE TABLE t (id int PRIMARY KEY, body text); INSERT INTO t VALUES (1, {LONG});
         CREATE TABLE required (id int PRIMARY KEY, body text NOT NULL); INSERT INTO required TABLE t;
         CREATE PUBLICATION p FOR TABLE t WHERE (id > 10), required WHERE (id > 10)"
    );
    let pair = Pair::on(setup.clone(), setup, &schema, "--publication p").await?;
    pair.follow("").await?;
    pair.harness
        .server
        .sql("UPDATE t SET id = 11; UPDATE required SET id = 11")
        .await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn money_keeps_its_value_between_locales() -> Result<()> {
    // A table with an array of enums is copied in text form.
    let schema = "CREATE TYPE mood AS ENUM ('ok'); \
         CREATE TABLE t (id int PRIMARY KEY, moods mood[], price money DEFAULT '1234.50'); INSERT INTO t VALUES (1)";
    let pair = Pair::of(schema, "").await?;
    if !set_monetary_locale(&pair.harness.server, "de_DE.utf8").await? {
        return skip("needs the locale de_DE.utf8");
    }
    pair.follow("").await?;
    // The new column makes the source fall back to the text format.
    let as_text = "ALTER TABLE t ADD acl aclitem[]; INSERT INTO t (id, acl) VALUES (2, '{}')";
    pair.harness.server.sql(as_text).await?;
    pair.replica
        .until("SELECT sum(price::numeric) FROM t", "2469.00")
        .await?;
    pair.harness.node.run("replica verify r1").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_filter_on_money_selects_the_same_rows_in_every_locale() -> Result<()> {
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let schema = "CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE as_text (price money PRIMARY KEY, moods mood[]); \
         CREATE TABLE as_binary (price money PRIMARY KEY); INSERT INTO as_binary VALUES ('5'), ('5000'); \
         INSERT INTO as_text TABLE as_binary; \
         CREATE PUBLICATION p FOR TABLE as_text WHERE (price > '1000'), as_binary WHERE (price > '1000')";
    let pair = Pair::on(setup.clone(), setup, schema, "--publication p").await?;
    // This locale prints `$ 1.000,00`, which the locale C rejects.
    if !set_monetary_locale(&pair.harness.server, "es_AR.utf8").await? {
        return skip("needs the locale es_AR.utf8");
    }
    pair.follow("").await?;
    for table in ["as_text", "as_binary"] {
        let sum = format!("SELECT sum(price::numeric) FROM {table}");
        assert_eq!(pair.replica.value(&sum).await?, "5000.00", "{table}");
    }
    Ok(())
}

/// Returns false if the server lacks the locale.
async fn set_monetary_locale(server: &Server, locale: &str) -> Result<bool> {
    let is_missing = format!("SELECT to_regcollation('\"{locale}\"') IS NULL");
    if server.value(&is_missing).await? == "t" {
        return Ok(false);
    }
    server
        .sql(&format!(
            "ALTER DATABASE postgres SET lc_monetary = '{locale}'"
        ))
        .await?;
    Ok(true)
}
