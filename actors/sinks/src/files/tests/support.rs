//! Helpers for the tests of the files sink.

use std::{
    fs,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use pgcapture_engine::{
    codes::sink,
    sink::{
        error::SinkError,
        event::{Batch, Operation},
        settings::Format,
    },
};
use pgcapture_harness::Rows;
use tokio::sync::mpsc;

use crate::{
    files::{Files, store::Store},
    sink::{Connector as _, Opened, Target, WriteError},
    testing::{self, RecordedRepairs, batch, int8, orders, row, text},
};

pub(super) fn local(root: &Path, format: Format, options: &[(&str, &str)]) -> Target {
    testing::target(&format!("file://{}", root.display()), format, options)
}

pub(super) async fn open(target: &Target) -> Result<Opened, SinkError> {
    let repairs = Arc::new(RecordedRepairs::default());
    Files::new(target.clone())?.open(repairs).await
}

pub(super) async fn check(target: &Target) -> Result<Vec<String>, SinkError> {
    Files::new(target.clone())?.check(&[]).await
}

pub(super) fn code<T>(result: Result<T, impl Into<WriteError>>) -> &'static str {
    match result.map_err(Into::into) {
        Ok(_) => "ok",
        Err(WriteError::Failed(error)) => error.code.code,
        Err(WriteError::Rejected { .. }) => "rejected",
    }
}

/// Inserts each ID into `orders` and `items`, with the ID as the LSN.
pub(super) fn inserts(ids: Range<u64>) -> Arc<Batch> {
    let items = Arc::new(testing::table("items", orders().columns.clone()));
    let tables = [orders(), items];
    batch(ids.flat_map(|id| {
        let cells = vec![int8(id.cast_signed()), text("note")];
        let insert = |table| row(id, table, Operation::Insert, cells.clone());
        tables.each_ref().map(insert)
    }))
}

/// Returns the sorted names in a directory, which need not exist.
pub(super) fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

/// Returns the IDs in a table's JSON files, in the order of the files.
pub(super) fn ids(directory: &Path) -> Vec<u64> {
    let mut ids = Vec::new();
    for name in names(directory) {
        for line in fs::read_to_string(directory.join(name)).unwrap().lines() {
            let event: serde_json::Value = serde_json::from_str(line).unwrap();
            let id = event["new"]["id"].to_string();
            ids.push(id.trim_matches('"').parse().unwrap());
        }
    }
    ids
}

/// Joins each row's values with `|`.
pub(super) fn lines(rows: Rows) -> Vec<String> {
    let line = |row: Vec<Option<String>>| {
        let values: Vec<_> = row.iter().map(|it| it.as_deref().unwrap_or("∅")).collect();
        values.join("|")
    };
    rows.into_iter().map(line).collect()
}

/// A store that fails for good at a given step. Each change has two steps: the request and the
/// response.
pub(super) struct Crashing {
    pub(super) store: Arc<dyn Store>,
    pub(super) steps_left: AtomicUsize,
}

impl Crashing {
    fn step(&self) -> Result<(), SinkError> {
        let order = Ordering::SeqCst;
        let left = self
            .steps_left
            .try_update(order, order, |it| it.checked_sub(1));
        left.map(drop)
            .map_err(|_| SinkError::new(&sink::UNAVAILABLE, "crashed"))
    }

    async fn change<T>(
        &self,
        change: impl Future<Output = Result<T, SinkError>>,
    ) -> Result<T, SinkError> {
        self.step()?;
        let result = change.await;
        self.step().and(result)
    }
}

#[async_trait]
impl Store for Crashing {
    async fn check_writable(&self) -> Result<(), SinkError> {
        self.store.check_writable().await
    }

    async fn prepare(&self) -> Result<(), SinkError> {
        self.store.prepare().await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, SinkError> {
        self.store.list(directory).await
    }

    async fn read(&self, path: &str) -> Result<Option<Bytes>, SinkError> {
        self.store.read(path).await
    }

    async fn write(&self, path: &str, content: Bytes) -> Result<(), SinkError> {
        self.change(self.store.write(path, content)).await
    }

    async fn write_pieces(
        &self,
        path: &str,
        pieces: mpsc::Receiver<Bytes>,
    ) -> Result<(), SinkError> {
        self.change(self.store.write_pieces(path, pieces)).await
    }

    async fn create(&self, path: &str, scratch: &str, content: Bytes) -> Result<bool, SinkError> {
        self.change(self.store.create(path, scratch, content)).await
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), SinkError> {
        self.change(self.store.copy(from, to)).await
    }

    async fn remove(&self, path: &str) -> Result<(), SinkError> {
        self.change(self.store.remove(path)).await
    }
}

/// Opens the target and writes a batch, with a crash after `steps`. Returns whether both succeeded.
pub(super) async fn crash(target: &Target, steps: usize, batch: Option<&Arc<Batch>>) -> bool {
    let mut files = Files::new(target.clone()).unwrap();
    files.store = Arc::new(Crashing {
        store: files.store,
        steps_left: steps.into(),
    });
    let result = async {
        let mut opened = files.open(Arc::new(RecordedRepairs::default())).await?;
        // A batch of a few rows then has both kinds of content.
        opened.sink.limit_output(700);
        match batch {
            Some(batch) => opened.sink.write(batch).await,
            None => Ok(()),
        }
    };
    match result.await {
        Ok(()) => true,
        Err(WriteError::Failed(error)) if error.message == "crashed" => false,
        Err(error) => panic!("{error:?}"),
    }
}

/// Opens the target and writes the IDs before `end` that its position does not cover.
pub(super) async fn resume(target: &Target, end: u64) {
    let mut opened = open(target).await.unwrap();
    let next = opened.position.map_or(1, |position| position.lsn.0 + 1);
    if next < end {
        opened.sink.write(&inserts(next..end)).await.unwrap();
    }
}

/// Checks that a target in JSON format has each ID before `end` once, and no staged file.
pub(super) fn assert_complete(root: &Path, end: u64) {
    for table in ["public/orders", "public/items"] {
        assert_eq!(ids(&root.join(table)), Vec::from_iter(1..end), "{table}");
    }
    assert_eq!(names(&root.join("_pgcapture/staged")), [""; 0]);
}

/// Writes the same batch without and with a limit on its JSON. One of its two files has 12 MB.
pub(super) async fn write_whole_and_streamed(target: &Target) {
    let note = "\u{1}".repeat(2_000_000);
    let large = vec![int8(1), text(&note)];
    let large = row(1, &orders(), Operation::Insert, large);
    let events = batch([large].into_iter().chain(inserts(2..3).events.clone()));
    let mut opened = open(target).await.unwrap();
    for bytes_max in [usize::MAX, 10] {
        opened.sink.limit_output(bytes_max);
        opened.sink.write(&events).await.unwrap();
    }
}

/// Checks the files of [`write_whole_and_streamed`].
pub(super) fn assert_equal_files(root: &Path) {
    for (table, bytes_min) in [("public/orders", 12_000_000), ("public/items", 100)] {
        let read = |name: &String| fs::read(root.join(table).join(name)).unwrap();
        let files: Vec<_> = names(&root.join(table)).iter().map(read).collect();
        assert!(files.len() == 2 && files[0].len() > bytes_min, "{table}");
        assert!(files[0] == files[1], "{table}");
    }
}

/// Checks an empty target with a stale instance, a second sink and a takeover.
pub(super) async fn fence(target: &Target) {
    let mut first = open(target).await.unwrap();
    first.sink.write(&inserts(1..3)).await.unwrap();
    let mut newer = target.clone();
    newer.writer.epoch.0 += 1;
    let mut second = open(&newer).await.unwrap();
    assert_eq!(second.position, inserts(1..3).position);
    assert_eq!(code(first.sink.write(&inserts(3..9)).await), "PGC-K11");
    assert_eq!(code(open(target).await), "PGC-K11");
    assert_eq!(code(check(target).await), "ok");

    let mut other = target.clone();
    other.writer.id = "other".to_owned();
    assert_eq!(code(check(&other).await), "PGC-K10");
    assert_eq!(code(open(&other).await), "PGC-K10");
    second.sink.write(&inserts(3..4)).await.unwrap();

    other.writer.takes_over = true;
    assert_eq!(open(&other).await.unwrap().position, None);
    assert_eq!(code(second.sink.write(&inserts(4..9)).await), "PGC-K10");
    open(&other).await.unwrap();
}
