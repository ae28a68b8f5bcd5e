//! Tests of changing a source, aborting its setup, and slots that another client uses.

use std::time::Duration;

use pgcapture_actors::postgres::Secret;
use pgcapture_harness::{Server, Stop};

use super::*;

/// Adds `shop` and assigns it to another node, so that the test does not wait for a local agent.
async fn add_elsewhere(
    sources: &Sources,
    consensus: &FakeConsensus,
    definition: Definition,
) -> Result<Source, SourceError> {
    let mut state = consensus.state.subscribe();
    let reassigned = async {
        drop(
            state
                .wait_for(|state| state.sources.contains_key("shop"))
                .await,
        );
        let epoch = consensus.state.borrow().sources["shop"].epoch;
        consensus.apply([assign("shop", "n1", epoch.0)]);
    };
    let cancel = CancellationToken::new();
    let add = sources.add(definition, &cancel);
    tokio::pin!(add, reassigned);
    tokio::select! {
        added = &mut add => added,
        () = &mut reassigned => add.await,
    }
}

async fn left(server: &Server) -> usize {
    let sql = "SELECT 1 FROM pg_replication_slots UNION ALL SELECT 1 FROM pg_publication";
    connect(server).await.query(sql, &[]).await.unwrap().len()
}

fn code(error: &SourceError) -> &'static str {
    error.error_code().code
}

/// Starts a server that requires a password for the role `cdc`.
async fn guarded_server() -> (Server, Connection) {
    let (server, mut session) = server_with_table().await;
    let role = "CREATE ROLE cdc LOGIN SUPERUSER REPLICATION PASSWORD 'old'";
    session.batch_execute(role).await.unwrap();
    let rules = server.data().join("pg_hba.conf");
    let open = std::fs::read_to_string(&rules).unwrap();
    std::fs::write(&rules, format!("host all cdc all scram-sha-256\n{open}")).unwrap();
    session
        .batch_execute("SELECT pg_reload_conf()")
        .await
        .unwrap();
    (server, session)
}

#[tokio::test]
async fn a_new_password_for_the_same_address_is_stored_only_if_it_works() {
    let (server, mut session) = guarded_server().await;
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    let port = server.port();
    let with = |password| {
        definition_at(format!(
            "postgres://cdc:{password}@127.0.0.1:{port}/postgres"
        ))
    };
    let stored_password = || {
        let source = sources.get("shop").unwrap();
        sources
            .secrets
            .stored("shop", source.password.as_ref())
            .unwrap()
    };
    // The reloaded `pg_hba.conf` applies to new sessions only after a short delay.
    while connect_as(&server, "wrong").await.is_ok() {}
    add_elsewhere(&sources, &consensus, with("old"))
        .await
        .unwrap();
    session
        .batch_execute("ALTER ROLE cdc PASSWORD 'new'")
        .await
        .unwrap();
    let rejected = add_elsewhere(&sources, &consensus, with("wrong")).await;
    assert_eq!(code(&rejected.unwrap_err()), "PGC-S03");
    assert_eq!(stored_password(), "old");
    add_elsewhere(&sources, &consensus, with("new"))
        .await
        .unwrap();
    assert_eq!(stored_password(), "new");
    assert!(!sources.get("shop").unwrap().url.contains("new"));
}

async fn connect_as(server: &Server, password: &str) -> Result<Connection, String> {
    let url = format!("postgres://cdc@127.0.0.1:{}/postgres", server.port());
    let config = pgcapture_actors::postgres::Config::parse(&url).unwrap();
    let config = config.with_password(Secret::new(password));
    let connected = Connection::connect(&config, Replication::Off).await;
    connected.map_err(|error| error.to_string())
}

#[tokio::test]
async fn a_new_address_must_lead_to_the_same_database() {
    let ((server, _first), (other, _second)) =
        tokio::join!(server_with_table(), server_with_table());
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    add_elsewhere(&sources, &consensus, definition_of(&server))
        .await
        .unwrap();
    let rejected = add_elsewhere(&sources, &consensus, definition_of(&other)).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(code(&rejected), "PGC-S28", "{rejected}");
    assert!(
        rejected.next().contains("--other-server"),
        "{}",
        rejected.next()
    );
    assert_eq!(sources.get("shop").unwrap().url, server.url("postgres"));
    let same = server.url("postgres").replace("127.0.0.1", "localhost");
    assert_ne!(same, server.url("postgres"));
    add_elsewhere(&sources, &consensus, definition_at(same.clone()))
        .await
        .unwrap();
    assert_eq!(sources.get("shop").unwrap().url, same);
}

#[tokio::test]
async fn a_conflicting_definition_is_rejected_with_the_command_to_apply_it() {
    let consensus = Arc::<FakeConsensus>::default();
    consensus.apply([add("shop")]);
    let (_folder, sources) = sources(&consensus);
    let mut definition = definition_at(url_of("shop"));
    definition.record.source.tables = vec!["sales.*".to_owned()];
    definition.explicit.tables = true;
    let rejected = sources.plan(&definition).await.unwrap_err();
    assert_eq!(code(&rejected), "PGC-N11", "{rejected}");
    let next = rejected.next();
    assert!(
        next.contains("`pgcapture source set shop --tables 'sales.*'`"),
        "{next}"
    );
}

#[tokio::test]
async fn taking_over_the_slot_of_another_installation_requires_confirmation() {
    let (server, mut session) = server_with_table().await;
    let (first, second) = (
        Arc::<FakeConsensus>::default(),
        Arc::<FakeConsensus>::default(),
    );
    let (_folder, ours) = sources_of(&first, ClusterId(1));
    let (_other_folder, theirs) = sources_of(&second, ClusterId(2));
    add_elsewhere(&ours, &first, definition_of(&server))
        .await
        .unwrap();

    let rejected = add_elsewhere(&theirs, &second, definition_of(&server)).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(code(&rejected), "PGC-S70", "{rejected}");
    assert!(
        rejected.next().contains("--take-slot"),
        "{}",
        rejected.next()
    );
    // A released slot is available to any installation, including its previous owner.
    ours.detach("shop", true).await.unwrap();
    assert!(
        !theirs
            .plan(&definition_of(&server))
            .await
            .unwrap()
            .has_errors()
    );
    first.apply([remove("shop")]);
    add_elsewhere(&ours, &first, definition_of(&server))
        .await
        .unwrap();
    // Take the slot over explicitly.
    let taken = Definition {
        takes_slot: true,
        ..definition_of(&server)
    };
    add_elsewhere(&theirs, &second, taken).await.unwrap();
    let rejected = ours.detach("shop", false).await.unwrap_err();
    assert_eq!(code(&rejected), "PGC-S70", "{rejected}");
    assert_eq!(left(&server).await, 2);
    theirs.detach("shop", false).await.unwrap();
    assert_eq!(left(&server).await, 0);

    // A slot that an administrator created and that has never been read.
    let made = "CREATE PUBLICATION pgcapture_shop FOR TABLE t; \
                SELECT pg_create_logical_replication_slot('shop_pgcapture', 'pgoutput')";
    for statement in made.split(';') {
        session.batch_execute(statement).await.unwrap();
    }
    second.apply([remove("shop")]);
    let plan = theirs.plan(&definition_of(&server)).await.unwrap();
    assert!(!plan.has_errors(), "{plan:?}");
    // A slot that an unknown client has read without leaving a mark.
    let read = "INSERT INTO t VALUES (1); \
                SELECT count(*) FROM pg_logical_slot_get_binary_changes('shop_pgcapture', NULL, NULL, \
                'proto_version', '1', 'publication_names', 'pgcapture_shop')";
    for statement in read.split(';') {
        session.batch_execute(statement).await.unwrap();
    }
    let (_third_folder, other_cluster) = sources_of(&Arc::default(), ClusterId(3));
    let is_refused = async || {
        other_cluster
            .plan(&definition_of(&server))
            .await
            .unwrap()
            .has_errors()
    };
    // The server's statistics are updated with a short delay.
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while !is_refused().await {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the other cluster's use of the slot was not detected"
        );
    }
}

#[tokio::test]
async fn a_blocked_source_add_reports_the_blocker_and_cleans_up_when_cancelled() {
    let (server, mut open) = server_with_table().await;
    open.batch_execute("BEGIN; INSERT INTO t VALUES (1)")
        .await
        .unwrap();
    let (_folder, sources) = sources(&Arc::default());
    let cancel = CancellationToken::new();
    let observe = async {
        let blocker = loop {
            if let Some(first) = sources.setup_waits_for("shop").first() {
                break first.clone();
            }
            tokio::task::yield_now().await;
        };
        cancel.cancel();
        blocker
    };
    let (added, blocker) = tokio::join!(sources.add(definition_of(&server), &cancel), observe);
    assert!(added.is_err());
    assert_eq!(blocker.pid, Some(open.backend_pid()));
    let text = blocker.to_string();
    assert!(
        text.contains("idle in transaction") && text.contains("postgres"),
        "{text}"
    );
    assert!(!text.contains("VALUES"), "{text}");
    assert!(sources.setup_waits_for("shop").is_empty());
    assert_eq!(left(&server).await, 0);
    open.batch_execute("COMMIT").await.unwrap();
}

#[tokio::test]
async fn a_prepared_transaction_is_named_with_the_statement_that_ends_it() {
    let server = Server::setup()
        .setting("max_prepared_transactions", "2")
        .start();
    let server = server.await.unwrap();
    let mut session = connect(&server).await;
    session
        .batch_execute("CREATE TABLE t (id int PRIMARY KEY)")
        .await
        .unwrap();
    let prepared = "BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'night''s work'";
    session.batch_execute(prepared).await.unwrap();
    let (_folder, sources) = sources(&Arc::default());
    let cancel = CancellationToken::new();
    let observe = async {
        while sources.setup_waits_for("shop").is_empty() {
            tokio::task::yield_now().await;
        }
        let blockers = sources.setup_waits_for("shop");
        cancel.cancel();
        blockers
    };
    let (_, blockers) = tokio::join!(sources.add(definition_of(&server), &cancel), observe);
    assert_eq!(blockers[0].end_sql(), "ROLLBACK PREPARED 'night''s work';");
}

#[tokio::test]
async fn a_source_whose_server_is_down_can_be_removed() {
    let (mut server, session) = server_with_table().await;
    drop(session);
    let consensus = Arc::<FakeConsensus>::default();
    let (_folder, sources) = sources(&consensus);
    add_elsewhere(&sources, &consensus, definition_of(&server))
        .await
        .unwrap();
    server.stop(Stop::Fast).await.unwrap();
    let rejected = sources.detach("shop", false).await.unwrap_err();
    assert_eq!(code(&rejected), "PGC-S02", "{rejected}");
    assert!(
        rejected.to_string().contains("slot shop_pgcapture"),
        "{rejected}"
    );
    assert!(
        rejected.next().contains("--keep-slot"),
        "{}",
        rejected.next()
    );
    assert!(
        !sources.get("shop").unwrap().paused,
        "the source must not be paused"
    );
    let source = sources.detach("shop", true).await.unwrap();
    sources.forget(&source).await.unwrap();
    assert!(sources.get("shop").is_err());
}
