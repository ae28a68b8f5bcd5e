//! Tests that confirmed writes survive reopening the store, and that an unusable store reports the
//! reason.

use pgcapture_actors::consensus::ProposeError;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{
        ACKED_RUNS_MAX, Command, CommandResponse, Cursor, CursorCommand, Node, Outcome,
        OwnershipClaim, OwnershipCommand, Proposal, Rejection, Request, RequestId, SecretRef,
        Source, SubscriptionId,
    },
    formats,
    lsn::{Lsn, PgTime},
};
use redb::{Database, ReadableTable as _};

use super::{
    format::{StateV1, StateV2, StateV4},
    state_rows::BaseRow,
    tables::{FORMAT_KEY, META},
    *,
};

mod damage;
mod dumps;
mod failing;

pub(crate) use failing::Disk;

/// Test helpers that use the store as Raft does, without running Raft.
#[expect(
    clippy::unused_async,
    reason = "tests await them as the seams of the store"
)]
impl Store {
    async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        let mut outcomes = self.commit(Proposal::State(command)).unwrap();
        Ok(outcomes.remove(0)?)
    }

    fn commit(&self, proposal: Proposal) -> Result<Vec<Outcome>, StoreError> {
        let id = RequestId(rand::random());
        self.apply(Batch {
            requests: vec![Request { id, proposal }],
            meta: Vec::new(),
        })
    }

    /// Opens a store and adds the source `shop`, whose committed positions the tests save.
    fn open_with_shop(directory: &Path) -> Self {
        let store = Self::open(directory).unwrap();
        let add = Command::AddSource(Box::new(source("shop")));
        store.commit(Proposal::State(add)).unwrap();
        store
    }

    async fn save(&self, cursors: Vec<(SubscriptionId, Cursor)>) -> Result<(), StoreError> {
        self.commit(Proposal::Cursors(CursorCommand::Save {
            by: "n1".to_owned(),
            cursors,
        }))?;
        // Applied state becomes durable with the next Raft log write.
        self.write_log(&[])
    }

    async fn remove(&self, id: &SubscriptionId) -> Result<(), StoreError> {
        self.commit(Proposal::Cursors(CursorCommand::Remove(id.clone())))
            .map(drop)
    }

    async fn load(&self, id: &SubscriptionId) -> Result<Option<Cursor>, StoreError> {
        Ok(self.with_cursors(|cursors| cursors.get(id).map(|cursor| Cursor::clone(cursor))))
    }

    async fn list(&self) -> Result<Vec<(SubscriptionId, Cursor)>, StoreError> {
        let owned =
            |(id, cursor): (&SubscriptionId, &Arc<Cursor>)| (id.clone(), Cursor::clone(cursor));
        Ok(self.with_cursors(|cursors| cursors.iter().map(owned).collect()))
    }
}

fn source(name: &str) -> Source {
    Source {
        password: Some(SecretRef::File("/run/secrets/shop".to_owned())),
        ..crate::testing::source(name)
    }
}

fn cursor(lsn: u64) -> Cursor {
    Cursor {
        low_watermark: Checkpoint::new(Lsn(lsn), 3),
        acked_above: vec![(
            Checkpoint::new(Lsn(lsn), 5),
            Checkpoint::new(Lsn(lsn + 9), 6),
        )],
    }
}

fn subscription(consumer: &str) -> SubscriptionId {
    SubscriptionId {
        stream: "shop".to_owned(),
        consumer: consumer.to_owned(),
    }
}

#[tokio::test]
async fn committed_state_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let add = Command::AddSource(Box::new(source("shop")));
    assert_eq!(store.propose(add).await.unwrap(), CommandResponse::Done);
    let assign = Command::Assign {
        name: "shop".to_owned(),
        node: "n1".to_owned(),
        after: Epoch(0),
    };
    assert_eq!(
        store.propose(assign).await.unwrap(),
        CommandResponse::Assigned(Epoch(1))
    );
    let before = State::clone(&store.state().borrow());
    drop(store);

    let store = Store::open(directory.path()).unwrap();
    assert_eq!(**store.state().borrow(), before);
    assert_eq!(before.sources["shop"].epoch, Epoch(1));
}

#[tokio::test]
async fn a_rejected_command_returns_a_typed_error() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let removal = Command::RemoveSource {
        name: "nope".to_owned(),
    };
    assert!(matches!(
        store.propose(removal).await,
        Err(ProposeError::Rejected(Rejection::UnknownSource { .. }))
    ));
}

#[tokio::test]
async fn committed_positions_are_saved_together_and_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open_with_shop(directory.path());
    assert_eq!(store.load(&subscription("a")).await.unwrap(), None);
    let both = vec![
        (subscription("a"), cursor(1)),
        (subscription("b"), cursor(2)),
    ];
    store.save(both.clone()).await.unwrap();
    drop(store);

    let store = Store::open(directory.path()).unwrap();
    assert_eq!(store.list().await.unwrap(), both);
    store.remove(&subscription("a")).await.unwrap();
    store.remove(&subscription("a")).await.unwrap();
    assert_eq!(store.load(&subscription("a")).await.unwrap(), None);
    assert_eq!(
        store.load(&subscription("b")).await.unwrap(),
        Some(cursor(2))
    );
}

#[tokio::test]
async fn acknowledged_ranges_over_the_limit_are_dropped_on_save() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open_with_shop(directory.path());
    let run = |n| (Checkpoint::new(Lsn(n), 1), Checkpoint::new(Lsn(n), 2));
    let large = Cursor {
        low_watermark: Checkpoint::default(),
        acked_above: (1..=5_000).map(run).collect(),
    };
    store.save(vec![(subscription("a"), large)]).await.unwrap();
    let saved = store.load(&subscription("a")).await.unwrap().unwrap();
    assert_eq!(saved.acked_above.len(), ACKED_RUNS_MAX);
    assert_eq!(saved.acked_above[0], run(1));
}

#[tokio::test]
async fn the_last_confirmed_write_survives_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open_with_shop(directory.path());
    for lsn in 1..=20 {
        store
            .save(vec![(subscription("a"), cursor(lsn))])
            .await
            .unwrap();
    }
    // Simulate a crash by copying the file while it is open, so that it lacks the markers of a
    // clean close.
    let crashed = tempfile::tempdir().unwrap();
    fs::copy(
        directory.path().join("node.redb"),
        crashed.path().join("node.redb"),
    )
    .unwrap();
    let store = Store::open(crashed.path()).unwrap();
    assert_eq!(
        store.load(&subscription("a")).await.unwrap(),
        Some(cursor(20))
    );
}

#[test]
fn two_nodes_on_one_directory_fail_clearly() {
    let directory = tempfile::tempdir().unwrap();
    let first = Store::open(directory.path()).unwrap();
    let error = Store::open(directory.path()).unwrap_err();
    assert!(matches!(error, StoreError::InUse { .. }));
    assert!(error.to_string().starts_with("PGC-N01"), "{error}");
    drop(first);
    Store::open(directory.path()).unwrap();
}

#[test]
fn a_newer_format_is_refused_and_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.redb");
    {
        let database = Database::create(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction
            .open_table(META)
            .unwrap()
            .insert(FORMAT_KEY, FORMAT_VERSION + 1)
            .unwrap();
        transaction.commit().unwrap();
    }
    for _ in 0..2 {
        let error = Store::open(directory.path()).unwrap_err();
        assert!(
            matches!(error, StoreError::NewerVersion { found, .. } if found == FORMAT_VERSION + 1)
        );
        assert_eq!(error.error_code().code, "PGC-N02");
    }
}

#[test]
fn a_protocol_upgrade_raises_the_store_format_for_older_binaries() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open_with_shop(directory.path());
    let raise = Command::RaiseProtocol {
        to: 2,
        nodes: [].into(),
    };
    store.commit(Proposal::State(raise)).unwrap();
    // Simulate a crash right after the protocol upgrade.
    let crashed = tempfile::tempdir().unwrap();
    let file = crashed.path().join("node.redb");
    fs::copy(directory.path().join("node.redb"), &file).unwrap();
    let version = {
        let database = Database::create(&file).unwrap();
        let transaction = redb::ReadableDatabase::begin_read(&database).unwrap();
        let meta = transaction.open_table(META).unwrap();
        meta.get(FORMAT_KEY).unwrap().unwrap().value()
    };
    assert_eq!(version, formats::store_of(2));
    let store = Store::open(crashed.path()).unwrap();
    assert_eq!(store.state().borrow().protocol(), 2);
}

#[test]
fn a_file_that_is_not_a_database_is_reported_as_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("node.redb"),
        b"not a database at all".repeat(400),
    )
    .unwrap();
    let error = Store::open(directory.path()).unwrap_err();
    assert_eq!(error.error_code().code, "PGC-N05", "{error:?}");
    assert!(fs::metadata(directory.path().join("node.redb")).is_ok());
}

#[test]
fn an_unwritable_data_directory_is_reported_with_its_path() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, b"").unwrap();
    let error = Store::open(&file.join("data")).unwrap_err();
    assert!(matches!(error, StoreError::Unwritable { .. }));
    assert!(error.to_string().contains("file/data"), "{error}");
}

#[tokio::test]
async fn route_watchers_wake_on_source_assignment_but_not_on_subscription_claims() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open_with_shop(directory.path());
    let node = Node {
        name: "n1".to_owned(),
        id: 1,
        address: String::new(),
        joined_at: PgTime(0),
    };
    store.propose(Command::AddNode(node)).await.unwrap();
    let (mut state, mut ways) = (store.state(), store.routes());
    let claims = vec![OwnershipClaim {
        id: SubscriptionId {
            stream: "shop".to_owned(),
            consumer: "search".to_owned(),
        },
        instead_of: None,
    }];
    let node = "n1".to_owned();
    let claim = Command::Ownership(OwnershipCommand::Claim { node, claims });
    assert_eq!(store.propose(claim).await.unwrap(), CommandResponse::Done);
    assert!(state.has_changed().unwrap() && !ways.has_changed().unwrap());
    let assign = Command::Assign {
        name: "shop".to_owned(),
        node: "n1".to_owned(),
        after: Epoch(0),
    };
    store.propose(assign).await.unwrap();
    assert!(ways.has_changed().unwrap());
    // After a route change, both watches show the same route.
    let (state, ways) = (state.borrow_and_update(), ways.borrow_and_update());
    assert_eq!(state.route("shop", "n1"), ways.route("shop", "n1"));
}
