//! Tests of change log handling when sources are assigned, removed and recreated, and of cleanup in
//! PostgreSQL when adding a source fails.

use metrics_exporter_prometheus::PrometheusBuilder;
use pgcapture_actors::{
    consensus::ProposeError,
    postgres::{Connection, Replication, catalog},
};
use pgcapture_config::config::SourceSection;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{Command, Cursor, Gap, Origin, Rejection, liveness::UNREACHABLE_MAX},
    log::batch::Batch,
    lsn::{Lsn, PgTime},
    slot::wal_guard::{WalGuardOptions, WalPolicy},
};
use pgcapture_harness::Server;
use tempfile::TempDir;

use super::*;
use crate::testing::{FakeConsensus, add_node, add_source, bound, refusing};

mod changes;

/// Low watermarks of a node without consumers.
#[derive(Debug)]
struct NoLowWatermarks;

impl LowWatermarks for NoLowWatermarks {
    fn low_watermark(&self, _: &str) -> Option<Checkpoint> {
        None
    }

    fn cursors(&self, _: &str) -> Vec<(String, Arc<Cursor>)> {
        Vec::new()
    }

    fn moves(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
}

/// Creates the sources of node `n2`.
fn sources(consensus: &Arc<FakeConsensus>) -> (TempDir, Sources) {
    sources_of(consensus, ClusterId(1))
}

fn sources_of(consensus: &Arc<FakeConsensus>, cluster: ClusterId) -> (TempDir, Sources) {
    let folder = tempfile::tempdir().unwrap();
    let text = format!(
        "[node]\nname = \"n2\"\ndata_dir = \"{}\"",
        folder.path().display()
    );
    let config = Config::from_text("test.toml", &text).unwrap();
    let consensus: Arc<dyn Consensus> = Arc::<FakeConsensus>::clone(consensus);
    let logs = Arc::new(Logs::new(&config));
    let sources = Sources::new(&config, consensus, Arc::new(NoLowWatermarks), cluster, logs);
    (folder, sources)
}

/// Returns a database URL at which nothing listens.
fn url_of(name: &str) -> String {
    format!("postgres://pgcapture@{}/{name}", refusing())
}

fn add(name: &str) -> Command {
    add_source(name, &url_of(name))
}

fn assign(name: &str, node: &str, after: u64) -> Command {
    Command::Assign {
        name: name.to_owned(),
        node: node.to_owned(),
        after: Epoch(after),
    }
}

fn remove(name: &str) -> Command {
    let name = name.to_owned();
    Command::RemoveSource { name }
}

/// Sets up two nodes and a source that this node used to own. Its local change log ends at 5/0.
async fn a_log_was_left() -> (Arc<FakeConsensus>, TempDir, Sources) {
    let consensus = Arc::<FakeConsensus>::default();
    consensus.apply([
        add_node(1, refusing()),
        add_node(2, refusing()),
        add("shop"),
    ]);
    consensus.apply([assign("shop", "n2", 0)]);
    let (folder, sources) = sources(&consensus);
    assert!(sources.open_log("shop").await);
    let log = sources.logs.get("shop").unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let end = Batch::progress(Lsn(5 << 32), PgTime(0));
    writer.append(end).await.unwrap();
    writer.flush().await.unwrap();
    consensus.apply([assign("shop", "n1", 1)]);
    (consensus, folder, sources)
}

fn resume_lsn(sources: &Sources) -> Lsn {
    sources.logs.get("shop").unwrap().tail().borrow().resume_lsn
}

#[tokio::test]
async fn a_recreated_source_does_not_reuse_the_old_change_log() {
    let (consensus, _folder, sources) = a_log_was_left().await;
    // When the same source returns, it keeps its change log.
    consensus.apply([assign("shop", "n2", 2)]);
    assert!(sources.open_log("shop").await);
    assert_eq!(resume_lsn(&sources), Lsn(5 << 32));
    // The source is removed and recreated for a rebuilt server, and this node sees all the changes
    // at once.
    consensus.apply([remove("shop"), add("shop"), assign("shop", "n2", 3)]);
    assert!(sources.open_log("shop").await);
    assert_eq!(resume_lsn(&sources), Lsn(0));
}

#[tokio::test]
async fn the_change_log_of_a_reassigned_source_is_closed_once_unused() {
    let (consensus, _folder, sources) = a_log_was_left().await;
    let close = async || {
        let is_elsewhere = |name: &str| sources.is_elsewhere(name);
        sources.logs.close_unused(is_elsewhere).await
    };
    let reader = sources.logs.get("shop");
    assert!(!close().await && sources.logs.get("shop").is_some());
    drop(reader);
    assert!(close().await && sources.logs.get("shop").is_none());
    consensus.apply([assign("shop", "n2", 2)]);
    assert!(sources.open_log("shop").await);
    assert!(close().await);
    assert_eq!(
        resume_lsn(&sources),
        Lsn(5 << 32),
        "the existing log must be reopened"
    );
}

#[tokio::test]
async fn the_change_log_of_a_source_removed_on_another_node_is_deleted() {
    let (consensus, folder, sources) = a_log_was_left().await;
    let left = || folder.path().join("logs/shop").exists();
    assert!(sources.sweep_logs().await);
    assert!(
        left(),
        "the log must stay, because the source may be reassigned here"
    );
    consensus.apply([remove("shop")]);
    // This must also work after a restart.
    sources.logs.close().await;
    assert!(sources.sweep_logs().await);
    assert!(!left() && sources.logs.get("shop").is_none());
}

fn definition_of(server: &Server) -> Definition {
    definition_at(server.url("postgres"))
}

pub(super) fn definition_at(url: String) -> Definition {
    let section = SourceSection {
        url,
        ..SourceSection::default()
    };
    Definition::new("shop", section, "", Origin::Command).unwrap()
}

#[tokio::test]
async fn the_log_backend_is_validated_before_anything_is_created() {
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    let definition = |log: &str| {
        let mut definition = definition_at(url_of("shop"));
        definition.record.log = log.parse().unwrap();
        definition
    };
    let topic = "pulsar://broker/changes";
    let rejected = sources.plan(&definition(topic)).await.unwrap_err();
    let text = rejected.to_string();
    assert!(
        text.contains("requires protocol version 5 on every node"),
        "{text}"
    );
    let raise = |to| Command::RaiseProtocol {
        to,
        nodes: [].into(),
    };
    consensus.apply((2..=5).map(raise));
    let mut other = definition(topic).record;
    other.source.name = "audit".to_owned();
    other.source.stream = "audit".to_owned();
    consensus.apply([Command::add(other)]);
    let cancel = CancellationToken::new();
    let rejected = sources.add(definition(topic), &cancel).await.unwrap_err();
    assert!(
        rejected.to_string().ends_with("source \"audit\""),
        "{rejected}"
    );
    assert_eq!(rejected.error_code().code, "PGC-N11");
}

#[tokio::test]
async fn a_source_that_follows_a_topic_is_starting_until_the_topic_is_open() {
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    let raise = |to| Command::RaiseProtocol {
        to,
        nodes: [].into(),
    };
    consensus.apply((2..=5).map(raise));
    let section = SourceSection {
        log: "follow:pulsar://broker/shop".parse().ok(),
        ..SourceSection::default()
    };
    let definition = Definition::new("shop", section, "", Origin::Command).unwrap();
    consensus.apply([Command::add(definition.record)]);
    let (state, _) = sources.status(&sources.get("shop").unwrap());
    assert_eq!(state, "starting");
}

#[tokio::test]
async fn a_change_log_is_not_moved_to_a_topic_with_another_writer() {
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    consensus.apply([add("shop")]);
    let change = |log: &str| Change {
        name: "shop".to_owned(),
        log: log.parse().ok(),
        ..Change::default()
    };
    let same = sources.change(change("embedded"), false).await.unwrap();
    assert!(same.is_done && same.lines.is_empty());
    let rejected = sources
        .change(change("follow:pulsar://broker/shop"), true)
        .await;
    let rejected = rejected.unwrap_err();
    assert!(
        rejected.to_string().contains("cannot be moved"),
        "{rejected}"
    );
}

#[tokio::test]
async fn only_the_specified_wal_limit_options_are_changed() {
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    consensus.apply([add("shop")]);
    let mut definition = definition_at(url_of("shop"));
    definition.record.wal.policy = Some(WalPolicy::DropWithGap);
    sources
        .add(definition.clone(), &CancellationToken::new())
        .await
        .unwrap();
    definition.record.wal = WalGuardOptions {
        limit_bytes: Some(20 << 30),
        ..WalGuardOptions::default()
    };
    sources
        .add(definition, &CancellationToken::new())
        .await
        .unwrap();
    let known = consensus.state.borrow().sources["shop"].wal_guard;
    assert_eq!(known.policy, Some(WalPolicy::DropWithGap));
    assert_eq!(known.limit_bytes, Some(20 << 30));
}

/// Without this check, all checks would pass and the server would then reject the setup with its
/// own error.
#[tokio::test]
async fn a_role_that_cannot_create_the_publication_is_reported_in_advance() {
    let (server, mut owner) = server_with_table().await;
    let made = "CREATE ROLE reader LOGIN REPLICATION";
    owner.batch_execute(made).await.unwrap();
    let (_folder, sources) = sources(&Arc::<FakeConsensus>::default());
    let mut definition = definition_of(&server);
    let url = &mut definition.record.source.url;
    *url = url.replace("postgres@", "reader@");
    let problems = async || {
        let plan = sources.plan(&definition).await.unwrap();
        let checks = plan.checks.into_iter();
        let found = checks.filter(|check| !check.code.is_empty());
        let found = found.map(|check| (check.code, check.text));
        found.collect::<Vec<_>>()
    };

    let found = problems().await;
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found.iter().all(|(code, _)| *code == "PGC-S09"));
    assert!(
        found[0].1.contains("no CREATE on \"postgres\""),
        "{found:?}"
    );
    assert!(found[1].1.contains("\"public\".\"t\""), "{found:?}");
    // Once the owner has run the printed statement, the role can do the rest.
    let publish = "CREATE PUBLICATION pgcapture_shop FOR TABLE t";
    owner.batch_execute(publish).await.unwrap();
    assert_eq!(problems().await, []);
}

/// Adds `shop` while proposals fail with `rejection`. Returns the error and whether the slot still
/// exists.
async fn add_with_rejection(
    server: &Server,
    sources: &Sources,
    consensus: &FakeConsensus,
    rejection: fn() -> ProposeError,
) -> (SourceError, bool) {
    *consensus.rejection.lock().unwrap() = Some(rejection);
    let definition = definition_of(server);
    let slot = definition.slot.clone();
    let error = sources
        .add(definition, &CancellationToken::new())
        .await
        .unwrap_err();
    let slot = catalog::slot(&mut connect(server).await, &slot).await;
    (error, slot.unwrap().is_some())
}

async fn connect(server: &Server) -> Connection {
    let config = pgcapture_actors::postgres::Config::parse(&server.url("postgres")).unwrap();
    Connection::connect(&config.with_default_search_path(), Replication::Off)
        .await
        .unwrap()
}

/// Starts a server with one table and opens a session on it.
async fn server_with_table() -> (Server, Connection) {
    let server = Server::start().await.unwrap();
    let mut connection = connect(&server).await;
    let table = "CREATE TABLE t (id int PRIMARY KEY)";
    connection.batch_execute(table).await.unwrap();
    (server, connection)
}

#[tokio::test]
async fn shutdown_cancels_slot_creation_that_waits_for_a_transaction() {
    let (server, mut open) = server_with_table().await;
    open.batch_execute("BEGIN; INSERT INTO t VALUES (1)")
        .await
        .unwrap();
    let (_folder, sources) = sources(&Arc::default());
    let stop = async {
        let waits = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'transactionid'";
        while open.query(waits, &[]).await.unwrap().is_empty() {
            // Statistics views are cached for the duration of a transaction.
            open.batch_execute("SELECT pg_stat_clear_snapshot()")
                .await
                .unwrap();
        }
        sources.abort_setups();
    };
    let cancel = CancellationToken::new();
    let (added, ()) = tokio::join!(sources.add(definition_of(&server), &cancel), stop);
    let error = added.unwrap_err();
    assert_eq!(error.error_code().code, "PGC-G09", "{error}");
    open.batch_execute("COMMIT").await.unwrap();
    for left in ["pg_replication_slots", "pg_publication"] {
        let sql = format!("SELECT 1 FROM {left}");
        let rows = open.query(&sql, &[]).await.unwrap();
        assert!(rows.is_empty(), "{left}");
    }
}

#[tokio::test]
async fn a_slot_stays_when_its_source_may_have_been_added() {
    let (server, _session) = server_with_table().await;
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);

    let rejected = || ProposeError::Rejected(Rejection::TooManySources);
    let too_large = || ProposeError::TooLarge {
        bytes: 2,
        bytes_max: 1,
    };
    for response in [rejected as fn() -> ProposeError, too_large] {
        let (error, is_left) = add_with_rejection(&server, &sources, &consensus, response).await;
        assert!(!is_left, "{error}");
    }
    let unknown = || ProposeError::Unavailable {
        reason: String::new(),
    };
    let failed = || ProposeError::Store {
        reason: "PGC-N04: the disk is full".to_owned(),
    };
    for response in [unknown as fn() -> ProposeError, failed] {
        let (error, is_left) = add_with_rejection(&server, &sources, &consensus, response).await;
        assert!(is_left, "{error}");
        assert!(
            matches!(error, SourceError::OutcomeUnknown { .. }),
            "{error:?}"
        );
        assert!(error.to_string().contains("may have been added"), "{error}");
        assert!(!error.to_string().contains("PGC-"), "{error}");
        assert!(error.next().contains("again, which is safe"), "{error:?}");
    }
    // The next attempt passes all checks.
    let plan = sources.plan(&definition_of(&server)).await.unwrap();
    assert!(!plan.has_errors(), "{plan:?}");
}

/// Returns the lines of one metric as this node exports them.
fn page(sources: &Sources, metric: &str) -> Vec<String> {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || sources.report_metrics());
    let page = recorder.handle().render();
    let lines = page.lines().filter(|line| line.starts_with(metric));
    lines.map(str::to_owned).collect()
}

#[tokio::test]
async fn an_open_gap_is_reported_by_the_source_owner() {
    let (consensus, _folder, sources) = a_log_was_left().await;
    let open = || {
        let line = page(&sources, "pgcapture_gap_open{").concat();
        line.rsplit(' ').next().map(str::to_owned)
    };
    let declare = |to| Command::DeclareGap {
        name: "shop".to_owned(),
        gap: Gap {
            from: Lsn(5),
            to,
            reason: "slot_dropped".to_owned(),
            declared_at: PgTime(0),
        },
    };
    consensus.apply([declare(None)]);
    assert_eq!(
        open().as_deref(),
        Some("0"),
        "the source is not assigned to this node"
    );
    consensus.apply([assign("shop", "n2", 2)]);
    assert_eq!(open().as_deref(), Some("1"));
    consensus.apply([declare(Some(Lsn(9)))]);
    assert_eq!(open().as_deref(), Some("0"));
}

#[tokio::test]
async fn only_the_source_owner_reports_the_slot_state_metric() {
    let (consensus, _folder, sources) = a_log_was_left().await;
    let states = || -> Vec<String> {
        let lines = page(&sources, "pgcapture_slot_state{");
        let now = lines.iter().filter_map(|line| line.strip_suffix("\"} 1"));
        let words = now.filter_map(|line| line.rsplit('"').next());
        words.map(str::to_owned).collect()
    };
    assert!(states().is_empty(), "{:?}", states());
    consensus.apply([assign("shop", "n2", 2)]);
    assert_eq!(states(), ["starting"]);
    let (name, paused) = ("shop".to_owned(), true);
    consensus.apply([Command::SetPaused { name, paused }]);
    assert_eq!(states(), ["paused"]);
}

#[tokio::test]
async fn a_recovered_server_is_detected_before_its_sources_are_reassigned() {
    let (socket, address) = bound();
    let consensus = Arc::<FakeConsensus>::default();
    consensus.apply([add_source("shop", &format!("postgres://me@{address}/shop"))]);
    let (_folder, sources) = sources(&consensus);
    let (mut report, stop) = (sources.report.subscribe(), CancellationToken::new());
    let watching = async {
        let unreachable = report.wait_for(|report| !report.unreachable.is_empty());
        drop(unreachable.await.unwrap());
        let _listener = socket.listen(8).unwrap();
        let back = report.wait_for(|report| report.unreachable.is_empty());
        let back = tokio::time::timeout(UNREACHABLE_MAX / 2, back).await;
        assert!(
            matches!(back, Ok(Ok(_))),
            "the source must be reported as reachable again"
        );
        stop.cancel();
    };
    tokio::join!(sources.probe_sources(stop.clone()), watching);
}

#[tokio::test]
async fn a_full_disk_is_reported() {
    let (_folder, sources) = sources(&Arc::default());
    let (full, is_full) = watch::channel(true);
    let mut report = sources.report.subscribe();
    let reported = async {
        drop(report.wait_for(|report| report.is_full).await.unwrap());
        full.send_replace(false);
        drop(report.wait_for(|report| !report.is_full).await.unwrap());
        drop(full);
    };
    tokio::join!(sources.report_disk_full(is_full), reported);
}

#[tokio::test]
async fn a_source_with_an_unknown_option_gets_no_agent() {
    let (_folder, sources) = sources(&Arc::default());
    let options = [("from_a_later_release".to_owned(), "1".to_owned())].into();
    let diagnostic = sources.agent_limits(&options).unwrap_err();
    assert_eq!(diagnostic.code, codes::source::OPTION_UNSUPPORTED.code);
    assert!(diagnostic.text.contains("from_a_later_release"));
}
