//! Tests of the position table and its lock. The table is created either by pgcapture or by the Go
//! implementation's extension.

use pgcapture_actors::postgres::{
    Connection,
    apply::position::{self, Position, PositionError},
    ownership::check_owners,
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    lsn::{Lsn, PgTime},
    slot::fence::SessionOwner,
};
use pgcapture_harness::Server;

use crate::support::server::{Address as _, Sql as _, connect};

async fn session(server: &Server) -> Connection {
    connect(&server.config("postgres").with_application_name("first")).await
}

#[tokio::test]
async fn a_position_round_trips() {
    let server = Server::start().await.unwrap();
    let mut session = session(&server).await;
    position::prepare(&mut session).await.unwrap();
    position::prepare(&mut session).await.unwrap();
    assert_eq!(position::read(&mut session, "it's").await.unwrap(), None);
    let first = Position {
        checkpoint: Checkpoint::new(Lsn(0x16_B374_D848).in_incarnation(4_000), 7),
        commit_time: PgTime(837_518_400_123_457),
    };
    position::write(&mut session, "it's", &first).await.unwrap();
    assert_eq!(
        position::read(&mut session, "it's").await.unwrap(),
        Some(first.clone())
    );
    let copied = Position::before(Lsn(0x17_0000_0000));
    position::write(&mut session, "it's", &copied)
        .await
        .unwrap();
    let found = position::read(&mut session, "it's").await.unwrap().unwrap();
    assert_eq!(found.checkpoint, copied.checkpoint);
    // The Go implementation seeks to `mid`, which can be a timestamp or a message id.
    let seek = "SELECT convert_from(mid, 'UTF8') FROM pgcapture.sources";
    let seek = session.run(seek).await;
    assert_eq!(seek, [[Some("2026-07-16T12:00:00.123457Z".to_owned())]]);
    position::delete(&mut session, "it's").await.unwrap();
    assert_eq!(position::read(&mut session, "it's").await.unwrap(), None);
}

#[tokio::test]
async fn the_table_of_the_go_extension_is_used_as_it_is() {
    let server = Server::start().await.unwrap();
    let mut session = session(&server).await;
    let made = "CREATE SCHEMA pgcapture; \
        CREATE TABLE pgcapture.sources (id TEXT PRIMARY KEY, commit pg_lsn, seq int, commit_ts timestamptz, \
        mid bytea, apply_ts timestamptz DEFAULT CURRENT_TIMESTAMP); \
        INSERT INTO pgcapture.sources (id) VALUES ('new'); \
        INSERT INTO pgcapture.sources VALUES ('old', '0/15AC920', 10, '2030-01-31 08:00:00.000001+00', '\\x0804')";
    session.run(made).await;
    position::prepare(&mut session).await.unwrap();
    assert_eq!(position::read(&mut session, "new").await.unwrap(), None);
    let old = position::read(&mut session, "old").await.unwrap().unwrap();
    assert_eq!(old.checkpoint, Checkpoint::new(Lsn(0x15A_C920), 10));
    assert_eq!(old.commit_time.unix_micros(), 1_896_076_800_000_001);
}

#[tokio::test]
async fn the_owner_of_the_schema_must_be_trusted() {
    let server = Server::start().await.unwrap();
    let mut session = session(&server).await;
    let roles = "CREATE ROLE cdc; CREATE ROLE readers; CREATE ROLE ours IN ROLE cdc, readers; CREATE ROLE member IN ROLE ours; \
        CREATE ROLE rotated IN ROLE cdc, readers; CREATE ROLE admin CREATEROLE; CREATE ROLE app; \
        CREATE ROLE streams REPLICATION IN ROLE app; CREATE SCHEMA pgcapture";
    session.run(roles).await;
    for (user, owner, is_trusted) in [
        ("ours", "ours", true),
        ("ours", "postgres", true),
        ("ours", "member", true),
        ("ours", "rotated", true),
        ("ours", "admin", true),
        ("ours", "readers", false),
        ("ours", "app", false),
        ("app", "ours", false),
        ("streams", "app", false),
        ("postgres", "admin", false),
    ] {
        let sql = format!("RESET ROLE; ALTER SCHEMA pgcapture OWNER TO {owner}; SET ROLE {user}");
        session.run(&sql).await;
        let code = check_owners(&mut session).await.err().map(|it| it.code());
        assert_eq!(code, (!is_trusted).then_some("PGC-A20"), "{user} {owner}");
    }
}

#[tokio::test]
async fn only_one_applier_can_lock_a_database() {
    let server = Server::start().await.unwrap();
    let (mut first, mut second) = (session(&server).await, session(&server).await);
    position::lock(&mut first).await.unwrap();
    let rejected = position::lock(&mut second).await.unwrap_err();
    assert_eq!(rejected.error_code().code, "PGC-A01");
    let PositionError::Held {
        is_ddl: false,
        database,
        holder,
        backend_pid,
    } = rejected
    else {
        panic!("{rejected}");
    };
    assert_eq!(
        (database.as_str(), backend_pid),
        ("postgres", first.backend_pid())
    );
    assert_eq!(holder, format!("process {backend_pid} (\"first\")"));
    second.terminate_sessions(&[backend_pid]).await.unwrap();
    position::lock(&mut second).await.unwrap();
}

#[tokio::test]
async fn only_an_abandoned_session_of_the_same_job_and_epoch_loses_the_lock() {
    let server = Server::start().await.unwrap();
    let open = async |job, epoch| {
        connect(
            &server
                .config("postgres")
                .with_owner(SessionOwner::new(job, Epoch(epoch))),
        )
        .await
    };
    let mut abandoned = open("r1", 2).await;
    position::lock(&mut abandoned).await.unwrap();
    for mut other in [
        open("r1", 1).await,
        open("r2", 2).await,
        session(&server).await,
    ] {
        let held = position::reclaim_lock(&mut other, None).await;
        assert!(matches!(held, Err(PositionError::Held { .. })), "{held:?}");
    }
    position::reclaim_lock(&mut open("r1", 2).await, None)
        .await
        .unwrap();
    assert!(abandoned.batch_execute("SELECT").await.is_err());
}
