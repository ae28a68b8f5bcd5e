//! Helpers for tests of sinks: a node that allows the tests' targets, a workload, and a reader of
//! JSON events that follows `docs/sink-formats.md`.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use pgcapture_harness::{
    Folder, Harness, Node, NodeSetup, Result, Rows, Server, ServerSetup, targets::kafka::Record,
    until,
};
use serde_json::{Map, Value};

use crate::PROGRAM;

/// The options of a file sink that writes JSON lines at once.
pub(crate) const JSON: &str = "--format json --option flush_interval=0";

pub(crate) const ADD_DUMP_SOURCE: &str = "replica add r1 --source shop --kind source --url $URL";

/// Table `t` with rows from before the capture.
pub(crate) const FILLED: &str = "CREATE TABLE t (id bigint PRIMARY KEY, v text); \
     INSERT INTO t SELECT n, 'old ' || n FROM generate_series(1, 400) AS n; ANALYZE t";

pub(crate) const ROWS_OF_T: &str = "SELECT id, v FROM t ORDER BY id";

/// Lets sinks write below `folder` and to servers on 127.0.0.1, and read secrets in
/// `$FOLDER/secrets`.
pub(crate) fn allowing(folder: &Folder) -> NodeSetup {
    Node::setup(PROGRAM).config(&format!(
        r#"secrets = ["$FOLDER/secrets"]
           [sinks]
           allow = ["file://{}", "kafka://127.0.0.1:*", "clickhouse://127.0.0.1:*",
               "http://127.0.0.1:*", "s3://lake"]"#,
        folder.path().display()
    ))
}

/// A captured server, and a directory for file sinks. Commands get the directory's URL in `$LAKE`.
pub(crate) struct SinkFixture {
    pub(crate) node: Node,
    pub(crate) server: Server,
    lake: Folder,
}

impl SinkFixture {
    pub(crate) async fn start(schema: &str) -> Result<Self> {
        let fixture = Self::without_dump_source(schema).await?;
        fixture.node.run(ADD_DUMP_SOURCE).await?;
        Ok(fixture)
    }

    pub(crate) async fn without_dump_source(schema: &str) -> Result<Self> {
        Self::configured(schema, "").await
    }

    /// Like `without_dump_source`, with further sections in the node's configuration.
    pub(crate) async fn configured(schema: &str, sections: &str) -> Result<Self> {
        Self::on(Server::setup(), schema, sections).await
    }

    /// Like `configured`, with a custom server.
    pub(crate) async fn on(server: ServerSetup, schema: &str, sections: &str) -> Result<Self> {
        let lake = Folder::new(None)?;
        let mut harness = Harness::bare(server, allowing(&lake).config(sections)).await?;
        harness.node.set("URL", &harness.server.url("postgres"));
        let url = format!("file://{}", lake.path().display());
        harness.node.set("LAKE", &url);
        fs::create_dir(harness.node.file("secrets"))?;
        harness.captures(schema, "").await?;
        let Harness { node, server, .. } = harness;
        Ok(Self { node, server, lake })
    }

    /// Stores a secret that the node allows, and returns the reference to it.
    pub(crate) fn secret(&self, name: &str, content: &str) -> Result<String> {
        let path = self.node.file("secrets").join(name);
        fs::write(&path, content)?;
        Ok(format!("file:{}", path.display()))
    }

    /// Returns the path of `$LAKE/name`.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.lake.path().join(name)
    }

    /// Waits until the JSON files in `$LAKE/table` hold the rows of `query` in their `columns`.
    pub(crate) async fn until_files(
        &self,
        table: &str,
        columns: &[&str],
        query: &str,
    ) -> Result<()> {
        let read = async || Ok(current_rows(&events_in(&self.path(table))?, columns));
        self.until_equal(query, read).await
    }

    /// Waits until `read` returns the rows of `query`.
    pub(crate) async fn until_equal(
        &self,
        query: &str,
        mut read: impl AsyncFnMut() -> Result<Rows>,
    ) -> Result<()> {
        let wanted = self.server.sql(query).await?;
        let equal = until(query, async || {
            let found = read().await.map_err(|error| format!("{error:#}"))?;
            compare(&found, &wanted)
        });
        equal
            .await
            .map_err(|error| error.context(self.node.log_tail()))
    }

    /// Waits until a sink is in `state` and reports the error `code`, and returns its status.
    pub(crate) async fn until_error(&self, sink: &str, state: &str, code: &str) -> Result<Value> {
        let is_so = |it: &Value| it["state"] == state && it["error"]["code"] == code;
        self.node.until(&format!("sink show {sink}"), is_so).await
    }
}

/// Waits until a sink runs and has no stale table.
pub(crate) async fn until_settled(node: &Node, sink: &str) -> Result<Value> {
    let is_so = |it: &Value| it["state"] == "running" && it["stale"][0].is_null();
    node.until(&format!("sink show {sink}"), is_so).await
}

/// Describes the first difference.
pub(crate) fn compare(found: &Rows, wanted: &Rows) -> Result<(), String> {
    if found == wanted {
        return Ok(());
    }
    let first = found.iter().zip(wanted).find(|(a, b)| a != b);
    let first: String = format!("{first:?}").chars().take(500).collect();
    let (found, wanted) = (found.len(), wanted.len());
    Err(format!(
        "{found} of {wanted} rows; first difference: {first}"
    ))
}

/// Runs `work` while another session inserts, updates, deletes and rekeys rows of [`FILLED`].
pub(crate) async fn under_writes<T>(
    server: &Server,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let (session, is_done) = (server.session("postgres").await?, Cell::new(false));
    let write = async {
        let mut round = 0_i64;
        while !is_done.get() {
            round += 1;
            // Deleted rows return, so the table keeps its size however long the work takes.
            let (id, opposite) = (round % 100 * 4, (round + 50) % 100 * 4);
            let statements = format!(
                "DELETE FROM t WHERE id = {id} + 1; \
                 INSERT INTO t VALUES ({opposite} + 1, 'new') ON CONFLICT DO NOTHING; \
                 UPDATE t SET v = 'round {round}' WHERE id = {id} + 2; \
                 UPDATE t SET id = -id WHERE abs(id) = {id} + 3; SELECT pg_sleep(0.02)"
            );
            session.sql(&statements).await?;
        }
        Ok(())
    };
    let work = async {
        let result = work.await;
        is_done.set(true);
        result
    };
    Ok(tokio::try_join!(work, write)?.0)
}

/// Reads the JSON lines of one table's directory, in the order of their files.
pub(crate) fn events_in(table: &Path) -> Result<Vec<Value>> {
    let entries = match fs::read_dir(table) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let files = entries.map(|entry| Ok(entry?.path()));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    files.sort();
    let mut events = Vec::new();
    for file in files {
        for line in fs::read_to_string(file)?.lines() {
            events.push(serde_json::from_str(line)?);
        }
    }
    Ok(events)
}

/// Applies the events of a table whose key is `id`, and returns `columns` of its rows in key order.
pub(crate) fn current_rows(events: &[Value], columns: &[&str]) -> Rows {
    let mut latest = BTreeMap::<i64, (&str, Option<Map<String, Value>>)>::new();
    let mut cutoff = "";
    for event in events {
        let version = event["version"].as_str().expect("a version");
        if event["op"] == "truncate" || event["op"] == "resync" {
            cutoff = cutoff.max(version);
            continue;
        }
        let stored = latest.entry(event["key"]["id"].as_i64().expect("a key"));
        let stored = stored.or_default();
        if version >= stored.0 {
            *stored = (version, event["new"].as_object().cloned());
        }
    }
    let live = latest.into_values().filter(|it| it.0 >= cutoff);
    let rows = live.filter_map(|(_, row)| row);
    let value = |row: &Map<_, _>, name: &str| row.get(name).map_or(Some("absent".into()), text);
    rows.map(|row| columns.iter().map(|name| value(&row, name)).collect())
        .collect()
}

/// Returns the rows that log compaction would keep of a Kafka topic in the Debezium format.
pub(crate) fn compacted(records: &[Record]) -> Result<Rows> {
    let mut rows = BTreeMap::new();
    for record in records {
        let key: Value = serde_json::from_str(record.key.as_deref().expect("a key"))?;
        let id = key["payload"]["id"].as_i64().expect("an id");
        match &record.value {
            None => rows.remove(&id),
            Some(value) => {
                let value: Value = serde_json::from_str(value)?;
                let after = &value["payload"]["after"];
                rows.insert(id, vec![text(&after["id"]), text(&after["v"])])
            }
        };
    }
    Ok(rows.into_values().collect())
}

/// Returns a JSON number or string as PostgreSQL prints it.
pub(crate) fn text(value: &Value) -> Option<String> {
    let text = value.as_str().map(str::to_owned);
    text.or_else(|| (!value.is_null()).then(|| value.to_string()))
}
