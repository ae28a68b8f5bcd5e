//! Writes and settings that would put rows into the wrong database of an upgrade.

use std::{process::Command, time::Duration};

use pgcapture_harness::{PgBouncer, Result, Session, Stop};
use rustix::process::Signal;

use super::{LONG_DOWNTIME, TICKET, assert_fenced, upgraded};

const OVERRIDE: &str =
    "CREATE ROLE app LOGIN; ALTER ROLE app SET default_transaction_read_only = off";

#[tokio::test(flavor = "multi_thread")]
async fn a_lifted_or_overridden_fence_is_unhealthy() -> Result<()> {
    let (harness, _new) = upgraded().await?;
    let (node, old) = (&harness.node, &harness.server);
    node.run(&format!("upgrade cutover shop {LONG_DOWNTIME}"))
        .await?;
    let reports = |words: &'static str| {
        node.until("replica show shop-upgrade", move |it| {
            it.to_string().contains(words)
        })
    };
    node.run("source set shop --url $URL --other-server # 7: PGC-U02 … upgrade rollback")
        .await?;
    old.sql("BEGIN READ WRITE; ALTER DATABASE postgres RESET ALL; COMMIT")
        .await?;
    reports("was removed").await?;
    node.run("cluster health # 3: PGC-U17 … must be read-only")
        .await?;

    old.sql(OVERRIDE).await?;
    old.sql("ALTER DATABASE postgres SET default_transaction_read_only = on")
        .await?;
    reports("role app would ignore the fence").await?;
    node.run("upgrade finish shop --dry-run # PGC-U17 … role app would ignore the fence")
        .await?;
    old.sql("BEGIN READ WRITE; DROP ROLE app; COMMIT").await?;
    reports("following").await?;
    node.run("cluster health").await?;

    // Block new connections. The applier keeps its open session, so only the check of the fence fails.
    let other = old.session("template1").await?;
    other
        .sql("ALTER DATABASE postgres ALLOW_CONNECTIONS false")
        .await?;
    reports("cannot check that").await?;
    node.run("upgrade finish shop --dry-run # PGC-U17 … cannot be checked")
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_fences_hold_from_the_comparison_to_the_commit() -> Result<()> {
    let (harness, new) = upgraded().await?;
    let (node, old) = (&harness.node, &harness.server);
    // A snapshot of the source waits for this transaction.
    let holder = super::block_switchover(old).await?;
    let cutover = node.start(&format!("upgrade cutover shop {LONG_DOWNTIME}"))?;
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'";
    old.until(waits, "1").await?;
    assert_fenced(&new).await;
    old.sql(OVERRIDE).await?;
    drop(holder);
    cutover
        .until_output("role app would ignore the fence")
        .await?;
    node.run("upgrade status shop --until done # aborted … PGC-U06")
        .await?;
    assert_eq!(old.value(TICKET).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_untrusted_object_does_not_keep_the_fence_of_a_cancelled_cutover() -> Result<()> {
    let (harness, new) = upgraded().await?;
    let (node, old) = (&harness.node, &harness.server);
    let _holder = super::block_switchover(&new).await?;
    let mut cutover = node.start(&format!("upgrade cutover shop --no-verify {LONG_DOWNTIME}"))?;
    cutover.until_output("set the sequences").await?;
    assert_fenced(old).await;
    let untrusted = "BEGIN READ WRITE; SET LOCAL session_replication_role = replica; CREATE ROLE app; \
         CREATE TABLE IF NOT EXISTS pgcapture.sources (id text); ALTER TABLE pgcapture.sources OWNER TO app; COMMIT";
    old.sql(untrusted).await?;
    assert_eq!(cutover.terminate(Signal::INT).await?, Some(1));
    assert_eq!(old.value(TICKET).await?, "1");
    let log = node.log();
    assert!(log.contains("the source's own apply position"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_that_leads_to_a_third_database_aborts_the_cutover_and_stays_paused() -> Result<()> {
    let (harness, new) = upgraded().await?;
    let pooler = PgBouncer::start(&harness.server).await?;
    let cutover = format!(
        "upgrade cutover shop --no-verify {LONG_DOWNTIME} --pgbouncer {}",
        pooler.url()
    );
    pooler.configure_as(&format!(
        "host=localhost port={} dbname=postgres",
        harness.server.port()
    ))?;
    harness
        .node
        .run(&format!(
            "{cutover} # 1: PGC-U09 … still points to localhost"
        ))
        .await?;
    assert_eq!(
        Session::connect_with_retry(&pooler.url())
            .await?
            .value(TICKET)
            .await?,
        "1"
    );

    pooler.configure_as(&format!(
        "host=127.0.0.1 port={} dbname=template1",
        new.port()
    ))?;
    harness
        .node
        .run(&format!("{cutover} # 1: PGC-U09 … template1 instead of"))
        .await?;
    harness
        .node
        .run("upgrade status shop # aborted … stays paused")
        .await?;
    harness
        .node
        .run(&format!("{cutover} # 3: PGC-U09 … already paused"))
        .await?;
    assert!(pooler.is_paused().await?);
    assert_eq!(harness.server.value(TICKET).await?, "2");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_from_before_the_cutover_cannot_discard_the_new_database() -> Result<()> {
    let (mut harness, new) = upgraded().await?;
    let node = &mut harness.node;
    let (data, copy) = (node.data(), node.data().with_extension("copy"));
    node.stop().await?;
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&data, &copy])
            .status()?
            .success()
    );
    node.start_again().await?;
    node.run(&format!(
        "upgrade status shop --until healthy\nupgrade cutover shop --no-verify {LONG_DOWNTIME}"
    ))
    .await?;
    node.stop().await?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&copy, &data)?;
    node.start_again().await?;
    let refused = "source resume shop --accept-gap # 7: PGC-U02 … older than the last switchover
                   upgrade finish shop --yes # 7: PGC-U02 … cluster backup";
    node.run(refused).await?;
    let other = new.session("template1").await?;
    other
        .sql("ALTER DATABASE postgres ALLOW_CONNECTIONS false")
        .await?;
    node.run("upgrade finish shop --yes # 7: PGC-U02 … may be older")
        .await?;
    other
        .sql("ALTER DATABASE postgres ALLOW_CONNECTIONS true")
        .await?;
    harness.server.stop(Stop::Fast).await?;
    node.run(refused).await?;
    assert_eq!(new.value(super::SLOTS).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_during_the_pause_do_not_delay_the_pool() -> Result<()> {
    let (harness, new) = upgraded().await?;
    let pooler = PgBouncer::with_settings(&harness.server, "server_login_retry = 3600").await?;
    let url = pooler.url();
    let client = Session::connect_with_retry(&url).await?;
    assert_eq!(client.value(TICKET).await?, "1");
    pooler.configure(&new)?;
    let cutover = format!("upgrade cutover shop --no-verify {LONG_DOWNTIME} --pgbouncer {url}");
    let log_in = async {
        loop {
            // Abandon a login attempt while the paused pool keeps it waiting.
            drop(
                tokio::time::timeout(Duration::from_millis(20), Session::connect_with_retry(&url))
                    .await,
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        done = harness.node.run(&cutover) => drop(done?),
        () = log_in => {}
    }
    let ticket = tokio::time::timeout(Duration::from_secs(60), client.value(TICKET)).await??;
    assert_eq!(
        (ticket, new.value(TICKET).await?),
        ("2".to_owned(), "3".to_owned())
    );
    assert_eq!(pooler.setting("server_login_retry").await?, "3600");
    Ok(())
}
