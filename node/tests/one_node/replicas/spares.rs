//! Transactions that create tables at the same time lose no row, because spare publications take
//! their tables.

use pgcapture_harness::{Harness, Result, Server, Session, skip};

use super::pair::Pair;
use crate::support::setups::captured_with;

const DONE: &str = "CREATE TABLE done (id int PRIMARY KEY)";

/// The number of tables in spare publications.
const IN_SPARES: &str = "SELECT count(*) FROM pg_publication_tables WHERE pubname ~ '^_spare'";

fn seeded(table: &str) -> String {
    format!(
        "CREATE TABLE {table} (id int PRIMARY KEY, v int); INSERT INTO {table} VALUES (1, 0); UPDATE {table} SET v = 1"
    )
}

/// Opens a transaction. If `sql` waited for another one, it would hit the statement timeout.
async fn begin(server: &Server, sql: &str) -> Result<Session> {
    let session = server.session("postgres").await?;
    session
        .sql(&format!("SET statement_timeout = '20s'; BEGIN; {sql}"))
        .await?;
    Ok(session)
}

const NO_SPARES: &str = "PostgreSQL 14 does not lock a publication";

/// Returns the warnings that `tail` prints about rows that are missing from the stream.
async fn warnings(harness: &Harness) -> Result<String> {
    Ok(harness
        .node
        .run("tail shop --from earliest --exit-at-end")
        .await?
        .stderr)
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_transactions_create_tables_without_waiting_or_losing_a_row_on_each_major()
-> Result<()> {
    for reader in ["slot", "log"] {
        let harness = captured_with(DONE, &format!("--reader {reader}")).await?;
        let (server, consumer) = (&harness.server, harness.consumer().await?);
        let mut open = Vec::new();
        for number in 1..=9 {
            let tables = [seeded(&format!("a{number}")), seeded(&format!("b{number}"))];
            open.push(begin(server, &tables.join("; ")).await?);
        }
        // The first transaction keeps the publication locked, so the other tables stay in spares.
        for session in &open[1..] {
            session.sql("COMMIT").await?;
        }
        server.sql("UPDATE a2 SET v = 2").await?;
        consumer.caught_up(server).await?;
        open[0].sql("UPDATE a1 SET v = 2; COMMIT").await?;
        let published =
            "SELECT count(*) FROM pg_publication_tables WHERE pubname = 'pgcapture_shop'";
        server.until(published, "20").await?;
        assert_eq!(server.value(IN_SPARES).await?, "0");
        server
            .sql("UPDATE a1 SET v = 3; UPDATE a2 SET v = 3")
            .await?;
        consumer.caught_up(server).await?;

        let warnings = warnings(&harness).await?;
        for (prefix, number) in (1..=9).flat_map(|number| [("a", number), ("b", number)]) {
            let table = format!("{prefix}{number}");
            let rows = consumer.rows(&table);
            let values: Vec<_> = rows.iter().filter_map(|row| row["v"].as_deref()).collect();
            let is_reported = number == 9 && server.major() >= 15;
            let expected = match table.as_str() {
                _ if is_reported => "",
                "a1" | "a2" => "0123",
                _ => "01",
            };
            assert_eq!(values.concat(), expected, "{table} with reader {reader}");
            assert_eq!(
                warnings.contains(&format!("public.{table}")),
                is_reported,
                "{warnings}"
            );
        }
        assert!(!server.log().contains("WARNING:"), "{}", server.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_in_a_spare_is_copied_dumped_and_verified_once_on_each_major() -> Result<()> {
    let schema = "CREATE TABLE parted (id int PRIMARY KEY, v int) PARTITION BY LIST (id); \
                  CREATE TABLE older (id int PRIMARY KEY, v int); INSERT INTO older VALUES (1, 1)";
    let pair = Pair::of(&format!("{DONE}; {schema}"), "").await?;
    let Harness { server, node, .. } = &pair.harness;
    if server.major() < 15 {
        return skip(NO_SPARES);
    }
    let holder = begin(server, &seeded("first")).await?;
    // Each partition is in another publication than its parent.
    let attached = "ALTER TABLE parted ATTACH PARTITION part DEFAULT; \
                    CREATE TABLE newer (id int PRIMARY KEY, v int) PARTITION BY LIST (id); \
                    ALTER TABLE newer ATTACH PARTITION older DEFAULT";
    server
        .sql(&[&seeded("plain"), &seeded("part"), attached].join("; "))
        .await?;
    // The node cannot move locked tables. This transaction writes nothing, so the copy does not wait for it.
    let lock = begin(
        server,
        "LOCK plain, part, ONLY newer IN SHARE UPDATE EXCLUSIVE MODE",
    )
    .await?;
    holder.sql("COMMIT").await?;

    pair.follow("").await?;
    server.sql("INSERT INTO plain VALUES (2); INSERT INTO parted VALUES (2); INSERT INTO newer VALUES (2)").await?;
    pair.until_applied().await?;
    assert_eq!(pair.row_differences().await?, [""; 0]);
    node.run("replica verify r1\nreplica add reader --source shop --url $URL --kind source")
        .await?;
    let consumer = pgcapture_harness::Consumer::of("shop/dumped")
        .legacy()
        .open(&[node])
        .await?;
    node.run("dump start shop --table public.* --consumer dumped")
        .await?;
    let counts = ["plain", "parted", "newer", "part", "older"].map(|it| consumer.rows(it).len());
    assert_eq!(counts, [2, 2, 2, 0, 0]);
    assert_eq!(server.value(IN_SPARES).await?, "3");

    // ALTER PUBLICATION must find every table in the main publication, although the paused node has
    // not moved the tables out of the spares.
    node.run("source pause shop").await?;
    lock.sql("COMMIT").await?;
    // It must also work if the main publication is locked at first, as it is while the node tries to move tables.
    let holder = begin(server, &seeded("last")).await?;
    let user = server.session("postgres").await?;
    // ALTER PUBLICATION waits for only two seconds, so poll for it inside the server and then release the lock.
    let release = holder.sql(
        "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM pg_stat_activity \
         WHERE query LIKE 'ALTER PUBLICATION%' AND wait_event_type IN ('Lock', 'Timeout')) \
         LOOP PERFORM pg_sleep(0.005), pg_stat_clear_snapshot(); END LOOP; END $$; COMMIT",
    );
    let statement = user.sql("ALTER PUBLICATION pgcapture_shop DROP TABLE plain");
    tokio::try_join!(statement, release).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_spare_stops_no_source_and_loses_no_row_silently_on_each_major() -> Result<()> {
    let harness = captured_with(DONE, "--reader slot").await?;
    let Harness { server, node, .. } = &harness;
    if server.major() < 15 {
        return skip(NO_SPARES);
    }
    let consumer = harness.consumer().await?;
    server
        .sql("DROP PUBLICATION _spare1_pgcapture_shop; INSERT INTO done VALUES (1)")
        .await?;
    consumer.caught_up(server).await?;
    assert_eq!(consumer.rows("done").len(), 1);

    node.run("source pause shop").await?;
    let holder = begin(server, &seeded("first")).await?;
    server.sql(&seeded("second")).await?;
    holder.sql("COMMIT").await?;
    let spare = server
        .value("SELECT pubname FROM pg_publication_tables WHERE tablename = 'second'")
        .await?;
    server.sql(&format!("DROP PUBLICATION {spare}")).await?;
    server.sql("UPDATE second SET v = 2").await?;
    node.run("source resume shop").await?;
    let reported = "SELECT count(*) FROM pgcapture.ddl_logs WHERE effects::jsonb -> 'stale' ->> 'table' = 'second'";
    server.until(reported, "1").await?;
    consumer.caught_up(server).await?;
    assert_eq!(consumer.rows("second").len(), 1);
    let warnings = warnings(&harness).await?;
    assert!(warnings.contains("public.second"), "{warnings}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_to_a_new_publication_keeps_every_table_on_each_major() -> Result<()> {
    let pair = Pair::of(DONE, "").await?;
    let Harness { server, node, .. } = &pair.harness;
    pair.follow("").await?;
    let computed = "CREATE TABLE computed (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) STORED); \
                    ALTER TABLE computed REPLICA IDENTITY FULL";
    server.sql(computed).await?;
    let open = begin(server, &seeded("during")).await?;
    let commit = async {
        server
            .until(
                "SELECT count(*) FROM pg_publication WHERE pubname = 'second'",
                "1",
            )
            .await?;
        open.sql("COMMIT").await
    };
    tokio::try_join!(node.run("source set shop --publication second"), commit)?;
    // The last table joins the publication with a row, so the replica must copy it.
    let later = "INSERT INTO during VALUES (2); INSERT INTO computed VALUES (1); DROP PUBLICATION pgcapture_shop; \
                 CREATE TABLE keyed_later AS SELECT 1 AS id";
    server.sql(&format!("{}; {later}", seeded("after"))).await?;
    server
        .sql("ALTER TABLE keyed_later ADD PRIMARY KEY (id)")
        .await?;
    pair.until_applied().await?;
    assert_eq!(pair.row_differences().await?, [""; 0]);
    let warnings = warnings(&pair.harness).await?;
    assert!(!warnings.contains("public.after"), "{warnings}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_that_lose_their_key_beside_an_open_grant_are_captured_again_on_each_major()
-> Result<()> {
    let schema = "CREATE TABLE plain (id int PRIMARY KEY, v int); INSERT INTO plain VALUES (1, 0); \
         CREATE TABLE parted (id int PRIMARY KEY, v int) PARTITION BY LIST (id); \
         CREATE TABLE part PARTITION OF parted DEFAULT; INSERT INTO parted VALUES (1, 0)";
    let pair = Pair::of(&format!("{DONE}; {schema}"), "").await?;
    let server = &pair.harness.server;
    pair.follow("").await?;
    // The GRANT keeps the event triggers from changing the replica identities.
    let open = begin(
        server,
        &format!(
            "GRANT SELECT ON ALL TABLES IN SCHEMA public TO public; {}",
            seeded("held")
        ),
    )
    .await?;
    let dropped = "ALTER TABLE plain DROP CONSTRAINT plain_pkey; ALTER TABLE parted DROP CONSTRAINT parted_pkey";
    let update = "UPDATE plain SET v = v + 1; UPDATE parted SET v = v + 1";
    begin(server, &format!("{dropped}; {update}; COMMIT")).await?;
    open.sql("COMMIT").await?;
    pair.until_equal().await?;
    server.sql(update).await?;
    pair.until_equal().await?;
    assert!(!server.log().contains("WARNING:"), "{}", server.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_another_publication_has_omitted_are_copied_after_the_switch_back() -> Result<()>
{
    let pair = Pair::of(
        &format!("{DONE}; CREATE TABLE omitted (id int PRIMARY KEY)"),
        "",
    )
    .await?;
    let Harness { server, node, .. } = &pair.harness;
    pair.follow("").await?;
    server
        .sql("CREATE PUBLICATION narrow FOR TABLE done, pgcapture.ddl_logs")
        .await?;
    node.run("source set shop --publication narrow # PGC-S99 … public.omitted")
        .await?;
    server.sql("INSERT INTO omitted VALUES (1)").await?;
    node.run("source set shop --publication pgcapture_shop # lacks earlier changes of public.omitted … are notified").await?;
    pair.until_equal().await
}
