//! The limit on a source's retained WAL: its configuration, forecast and alerts, and the action of
//! each policy.

use pgcapture_harness::{Harness, Node, Result, Server, Session};
use pgcapture_proto::admin::v1::{SourceStatus, WalOutlook};
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    PROGRAM, T,
    support::{
        assertions::until_runs,
        setups::{captured_by, with_tables},
    },
};

/// Captures table `t` with the given `source add` options. Every wait of these tests is for a
/// probe, so the node probes at the shortest interval.
async fn captured_with_budget(options: &str) -> Result<Harness> {
    let node = Node::setup(PROGRAM).config("[agent]\nprobe_interval = \"1s\"");
    let harness = Harness::bare(Server::setup(), node).await?;
    harness.captures(T, options).await?;
    Ok(harness)
}

/// An open transaction makes every slot retain WAL from the transaction's start.
async fn open_transaction(harness: &Harness) -> Result<Session> {
    let open = harness.server.session("postgres").await?;
    open.sql("BEGIN; INSERT INTO t VALUES (0)").await?;
    Ok(open)
}

/// Writes 12 MB of WAL that produces no changes in the stream.
async fn fill(harness: &Harness) -> Result<()> {
    let fill = "SELECT pg_logical_emit_message(false, 'fill', repeat('x', 12000000))";
    harness.server.sql(fill).await?;
    Ok(())
}

/// Waits until the source's WAL budget satisfies `is_wanted`.
async fn until_budget(
    harness: &Harness,
    is_wanted: impl Fn(Option<&WalOutlook>) -> bool,
) -> Result<WalOutlook> {
    let is_wanted = |status: &SourceStatus| is_wanted(status.wal.as_ref());
    let status = harness
        .node
        .until_source("shop", "another budget", is_wanted);
    Ok(status.await?.wal.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reached_wal_budget_is_reported_and_can_be_changed() -> Result<()> {
    let harness = captured_with_budget("--wal-budget 8MiB --wal-alert 25%").await?;
    let Harness { server, node, .. } = &harness;
    let open = open_transaction(&harness).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    harness.caught_up().await?;
    fill(&harness).await?;
    let is_reached = |wal: Option<&WalOutlook>| wal.is_some_and(|wal| wal.level == "reached");
    let wal = until_budget(&harness, is_reached).await?;
    assert_eq!((wal.limit_bytes, wal.policy.as_str()), (8 << 20, "alert"));
    node.run("source show shop # PGC-S51 … 8 MiB (alert), reached")
        .await?;
    node.run("cluster health # 3: PGC-S51 … the limit is 8 MiB")
        .await?;
    let status = node.json("source show shop").await?;
    assert_eq!(status["wal_budget"]["level"], "reached");
    assert_eq!(status["wal_budget"]["alert_percent"], 25);
    let page = node.page("/metrics").await?;
    let labels = "{source=\"shop\",slot=\"shop_pgcapture\"}";
    for (gauge, value) in [("guard_bytes", "8388608"), ("seconds_to_guard", "0")] {
        let line = format!("pgcapture_slot_wal_{gauge}{labels} {value}\n");
        assert!(page.contains(&line), "{line} {page}");
    }
    let series_count = page.matches("pgcapture_slot_wal_retained_bytes{").count();
    assert_eq!(series_count, 1, "{page}");
    let reported = "cluster events # has reached the limit of 8 MiB";
    until_runs(node, reported).await?;
    // The policy only alerts, so the stream continues.
    node.until_state("shop", "following").await?;
    open.sql("ROLLBACK").await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    assert_eq!(harness.logged_ids().await?, [1, 2]);
    // Add the same source again with another limit.
    let add = "source add shop --url $URL --wal-budget";
    node.run(&format!("{add} 1GiB")).await?;
    let is_larger = |wal: Option<&WalOutlook>| {
        wal.is_some_and(|wal| wal.level == "within" && wal.limit_bytes == 1 << 30)
    };
    until_budget(&harness, is_larger).await?;
    node.run(&format!("{add} 0B")).await?;
    until_budget(&harness, |wal| wal.is_none()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_walsender_and_a_paused_or_halted_source_are_still_measured() -> Result<()> {
    let harness = captured_with_budget("--wal-budget 8MiB").await?;
    let Harness { server, node, .. } = &harness;
    let warns = |code: &'static str| {
        move |status: &SourceStatus| status.warnings.iter().any(|it| it.code == code)
    };
    harness.caught_up().await?;
    let pid = "SELECT active_pid FROM pg_replication_slots";
    let walsender = Pid::from_raw(server.value(pid).await?.parse()?).expect("a process ID");
    kill_process(walsender, Signal::STOP)?;
    let while_hung = async {
        server.sql("INSERT INTO t VALUES (1)").await?;
        let lags = |status: &SourceStatus| status.lag_bytes > 0 && status.lag_micros > 0;
        node.until_source("shop", "a lag", lags).await?;
        node.until_source("shop", "a warning", warns("PGC-S73"))
            .await?;
        node.run("cluster health # PGC-S73").await
    };
    let while_hung = while_hung.await;
    kill_process(walsender, Signal::CONT)?;
    while_hung?;
    let is_well = |status: &SourceStatus| status.lag_bytes == 0 && !warns("PGC-S73")(status);
    node.until_source("shop", "no lag or warning", is_well)
        .await?;

    node.run("source pause shop").await?;
    server
        .until("SELECT active FROM pg_replication_slots", "f")
        .await?;
    fill(&harness).await?;
    until_budget(&harness, |wal| {
        wal.is_some_and(|wal| wal.level == "reached")
    })
    .await?;
    node.run("cluster health # 3: PGC-S51 … the limit is 8 MiB")
        .await?;
    server
        .sql("SELECT pg_drop_replication_slot('shop_pgcapture')")
        .await?;
    node.until_source("shop", "a warning", warns("PGC-S74"))
        .await?;
    node.run("source show shop # paused … does not exist")
        .await?;

    // A slot of the same name retains WAL while the source is halted at the gap.
    node.run("source resume shop").await?;
    node.until_state("shop", "halted").await?;
    let recreate = "SELECT pg_create_logical_replication_slot('shop_pgcapture', 'pgoutput')";
    server.sql(recreate).await?;
    let is_at = |level: &'static str| {
        move |wal: Option<&WalOutlook>| wal.is_some_and(|it| it.level == level)
    };
    until_budget(&harness, is_at("within")).await?;
    fill(&harness).await?;
    until_budget(&harness, is_at("reached")).await?;
    node.run("source show shop # halted … PGC-S51").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_drop_with_gap_policy_advances_the_slot_and_declares_a_gap() -> Result<()> {
    let budget = "--wal-budget 8MiB --wal-policy drop_with_gap";
    let harness = captured_with_budget(budget).await?;
    let Harness { server, node, .. } = &harness;
    let parameters = [("Gaps", true.into()), ("Start", "earliest".into())];
    let mut watcher = node.capture("shop/watcher", &parameters).await?;
    let open = open_transaction(&harness).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(watcher.take_until(1).await?, [1]);
    fill(&harness).await?;
    node.until_state("shop", "halted").await?;
    let diagnostic = node.until_diagnostic("shop", "PGC-S51").await?;
    let command = "pgcapture source resume shop --accept-gap";
    assert!(diagnostic.next.contains(command), "{diagnostic:?}");
    // The slot is dropped, which frees the source's disk, and the consumer receives a gap.
    let slots = "SELECT count(*) FROM pg_replication_slots";
    server.until(slots, "0").await?;
    let gap = watcher.next().await?.gap.expect("a gap");
    assert_eq!((gap.reason.as_str(), gap.to_lsn), ("wal_guard", 0));
    open.sql("ROLLBACK").await?;
    node.run("source resume shop --accept-gap").await?;
    node.until_state("shop", "following").await?;
    server.sql("INSERT INTO t VALUES (9)").await?;
    assert_eq!(harness.logged_ids().await?, [1, 9]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configured_wal_budget_is_the_default_for_sources() -> Result<()> {
    let config = "[agent]\nwal_guard = { limit = \"3GiB\", policy = \"spill\" }";
    let node = Node::setup(PROGRAM).config(config);
    let harness = captured_by(node).await?;
    let is_known = |wal: Option<&WalOutlook>| wal.is_some_and(|wal| wal.limit_bytes > 0);
    let wal = until_budget(&harness, is_known).await?;
    let output = (wal.limit_bytes, wal.alert_percent, wal.policy.as_str());
    assert_eq!(output, (3 << 30, 50, "spill"));
    let own = "source add shop --url $URL --wal-policy drop_with_gap";
    harness.node.run(own).await?;
    let is_own = |wal: Option<&WalOutlook>| {
        wal.is_some_and(|wal| wal.policy == "drop_with_gap" && wal.limit_bytes == 3 << 30)
    };
    until_budget(&harness, is_own).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_wal_budget_options_are_rejected_with_a_hint() -> Result<()> {
    let harness = with_tables(T).await?;
    harness
        .node
        .run(
            "source add shop --url $URL --wal-policy drop_with_gab # 2: --wal-policy … drop_with_gap … alert … spill
             source add shop --url $URL --wal-budget plenty # 2: plenty … is not a size … 8GiB
             source add shop --url $URL --wal-alert 0% # 2: 0% … 50%
             source show shop # 4",
        )
        .await?;
    Ok(())
}
