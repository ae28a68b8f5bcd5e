//! Fixture that starts a PostgreSQL server and nodes from the data that a released version left
//! behind.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use pgcapture_harness::{Node, Result, Server, ServerSetup, skip};
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use super::releases::Release;
use crate::PROGRAM;

/// The server port recorded in the stored state.
const SERVER: u16 = 24_110;

/// The standalone node: name, client port and metrics port.
pub(crate) const ONE: [(&str, u16, u16); 1] = [("solo", 24_111, 24_112)];

/// The nodes of a cluster.
pub(crate) const THREE: [(&str, u16, u16); 3] = [
    ("n1", 24_121, 24_122),
    ("n2", 24_123, 24_124),
    ("n3", 24_125, 24_126),
];

/// The ports are fixed by the stored state, so only one test can run at a time.
static PORTS: Mutex<()> = Mutex::const_new(());

/// The running server and nodes of one fixture.
pub(crate) struct ReleaseFixture {
    pub(crate) nodes: Vec<Node>,
    pub(crate) server: Server,
    /// What the release reported before it was stopped.
    pub(crate) expected: Value,
    _ports: MutexGuard<'static, ()>,
}

/// Returns the binary directory of PostgreSQL 15. No other major version can open the stored data.
fn programs() -> Option<PathBuf> {
    let named = env::var_os("PGCAPTURE_PG_BIN").map(PathBuf::from);
    let usual = PathBuf::from("/usr/lib/postgresql/15/bin");
    let is_it = |bin: &PathBuf| {
        let output = Command::new(bin.join("postgres")).arg("--version").output();
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(") 15."))
    };
    named.into_iter().chain([usual]).find(is_it)
}

/// Returns the setup for a server that can open the stored data. Without PostgreSQL 15, skips the
/// test and returns `None`.
pub(crate) fn server_setup() -> Result<Option<ServerSetup>> {
    let Some(programs) = programs() else {
        skip("the stored data needs PostgreSQL 15, which is not installed")?;
        return Ok(None);
    };
    Ok(Some(Server::setup().programs(&programs)))
}

/// Starts the current binary on the node data in an archive.
pub(crate) async fn start_nodes(archive: &Path, nodes: &[(&str, u16, u16)]) -> Result<Vec<Node>> {
    let setup = Node::setup(PROGRAM).environment("COMPAT_PASSWORD", "hunter2");
    // The stored changes get older every day, and the default retention would delete them after a week.
    let setup = setup.environment("PGCAPTURE__LOG__RETENTION__TIME", "36500d");
    setup.start_from_archive(archive, nodes).await
}

/// Reads what the release reported before it was stopped.
pub(crate) fn expected(archive: &Path) -> Result<Value> {
    let mut tar = Command::new("tar");
    tar.arg("-xJOf").arg(archive).arg("expected.json");
    Ok(serde_json::from_slice(&tar.output()?.stdout)?)
}

impl ReleaseFixture {
    /// Starts a release's `one` or `three` fixture. Returns `None` if the test is skipped.
    pub(crate) async fn start(
        release: Release,
        set: &str,
        nodes: &[(&str, u16, u16)],
    ) -> Result<Option<Self>> {
        let Some(server) = server_setup()? else {
            return Ok(None);
        };
        let ports = PORTS.lock().await;
        let archive = release.file(&format!("{set}.tar.xz"));
        let server = server.start_from_archive(&archive, SERVER).await?;
        let nodes = start_nodes(&archive, nodes).await?;
        Ok(Some(Self {
            nodes,
            server,
            expected: expected(&archive)?,
            _ports: ports,
        }))
    }

    pub(crate) fn node(&self) -> &Node {
        &self.nodes[0]
    }

    /// Waits until a dump has finished.
    pub(crate) async fn finished(&self, dump: &str) -> Result<()> {
        let is_done = |status: &Value| status["state"] == "finished";
        let show = format!("dump show {dump}");
        self.node().until(&show, is_done).await?;
        Ok(())
    }

    /// Waits until the named sources have no lag.
    pub(crate) async fn caught_up(&self, names: &[&str]) -> Result<()> {
        let have_all = |rows: &Value| {
            names.iter().all(|name| {
                let mut rows = rows.as_array().into_iter().flatten();
                let row = rows.find(|row| row["name"] == *name);
                row.is_some_and(|row| row["state"] == "following" && row["lag_bytes"] == 0)
            })
        };
        self.node().until("source ls", have_all).await?;
        Ok(())
    }
}

/// Returns whether `now` contains everything in `before`. Additional fields are allowed.
pub(crate) fn contains_all(now: &Value, before: &Value) -> bool {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => before.iter().all(|(key, value)| {
            now.get(key).is_some_and(|it| match (it, value) {
                // A node that took over a source may have declared additional gaps.
                (Value::Array(now), Value::Array(before)) if key == "gaps" => before
                    .iter()
                    .all(|gap| now.iter().any(|now| contains_all(now, gap))),
                _ => contains_all(it, value),
            })
        }),
        (Value::Array(now), Value::Array(before)) => {
            now.len() == before.len()
                && now
                    .iter()
                    .zip(before)
                    .all(|(now, it)| contains_all(now, it))
        }
        // Older releases print `1.0` where the current one prints `1`, as PostgreSQL does.
        (Value::Number(now), Value::Number(before)) if now.is_f64() != before.is_f64() => {
            now.as_f64() == before.as_f64()
        }
        _ => now == before,
    }
}
