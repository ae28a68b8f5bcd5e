//! The control socket through which commands such as `dev kill 2` reach a running `dev`.
//!
//! The protocol is one line of JSON in each direction, over a Unix socket that only its owner may
//! open. The socket is in the temporary directory and is named after the first node's port. It
//! appears atomically with its final permissions and is removed with the cluster.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcapture_cli::{
    Failure,
    show::output::{self, Column, View},
};
use pgcapture_engine::codes;
use pgcapture_harness::Watchdog;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{UnixListener, UnixStream},
};

/// No valid message is longer than this.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Only the owner may open the socket.
const MODE: u32 = 0o600;

/// Permissions of the staging directory in which the socket is created.
const FOLDER_MODE: u32 = 0o700;

/// Timeout for a connected client to send its request.
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Delay after a failed `accept`, for example when out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A request to a running `dev`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    Status,
    /// `kill -9`.
    Kill(u8),
    /// Graceful shutdown.
    Stop(u8),
    /// `SIGSTOP`.
    Pause(u8),
    /// `SIGCONT`.
    Resume(u8),
    /// Restart a stopped node with its existing data.
    Start(u8),
    /// Add a node.
    Add,
    /// Cut the network between these groups.
    Partition(Vec<BTreeSet<u8>>),
    /// Remove the partition.
    Heal,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Response {
    Done {
        /// A description of the action. Empty for `Status`.
        said: String,
        /// The state of all nodes after the action.
        nodes: Vec<NodeView>,
    },
    Refused(#[serde(with = "WireFailure")] Failure),
}

/// The wire format of a [`Failure`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Failure")]
struct WireFailure {
    exit: u8,
    code: String,
    text: String,
    next: String,
}

/// A node's status for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeView {
    /// The number that `dev` commands use for the node.
    pub(super) node: u8,
    /// The node's name in the cluster.
    pub(super) name: String,
    pub(super) state: NodeState,
    pub(super) endpoint: String,
    pub(super) metrics_url: String,
    /// `None` if the process is not running.
    pub(super) pid: Option<u32>,
    /// Numbers of the nodes that this node cannot reach.
    pub(super) cut_off_from: Vec<u8>,
}

/// The state of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeState {
    Running,
    /// Paused by `dev pause`.
    Paused,
    Dead,
}

impl NodeState {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Dead => "dead",
        }
    }
}

impl NodeView {
    pub(super) fn is_running(&self) -> bool {
        self.state == NodeState::Running
    }
}

impl View for NodeView {
    const COLUMNS: &'static [Column] = &[
        ("NODE", false),
        ("NAME", false),
        ("STATE", false),
        ("ENDPOINT", false),
        ("METRICS", false),
        ("CUT OFF FROM", false),
        ("PID", true),
    ];

    fn cells(&self) -> Vec<String> {
        let mark = if self.is_running() { "" } else { "! " };
        let cut: Vec<String> = self.cut_off_from.iter().map(u8::to_string).collect();
        vec![
            self.node.to_string(),
            self.name.clone(),
            format!("{mark}{}", self.state.as_str()),
            self.endpoint.clone(),
            self.metrics_url.clone(),
            output::joined(&cut),
            self.pid
                .map_or_else(|| "–".to_owned(), |pid| pid.to_string()),
        ]
    }
}

/// Returns the socket path for the cluster whose first node uses `port`.
pub(super) fn path(port: u16) -> PathBuf {
    path_in(&std::env::temp_dir(), port)
}

fn path_in(folder: &Path, port: u16) -> PathBuf {
    folder.join(format!("pgcapture-dev-{port}.sock"))
}

/// Sends a request to the control socket at `path`. Returns the result's description and the state
/// of all nodes.
pub(super) async fn call(
    path: &Path,
    request: &Request,
    limit: Duration,
) -> Result<(String, Vec<NodeView>), Failure> {
    let no_dev = |text: String| Failure::new(6, &codes::node::NO_DEV, text);
    let stream = UnixStream::connect(path).await;
    let stream =
        stream.map_err(|error| no_dev(format!("cannot connect to {}: {error}", path.display())))?;
    match tokio::time::timeout(limit, exchange(stream, request)).await {
        Ok(Ok(Response::Done {
            said: output,
            nodes,
        })) => Ok((output, nodes)),
        Ok(Ok(Response::Refused(failure))) => Err(failure),
        Ok(Err(error)) => Err(no_dev(format!(
            "dev did not return a valid response: {error}"
        ))),
        Err(_) => {
            let text = format!("dev did not respond within {} s", limit.as_secs());
            let next = "the request may still complete: check pgcapture dev status; use --timeout to wait \
                        longer";
            Err(no_dev(text).next(next))
        }
    }
}

async fn exchange(mut stream: UnixStream, request: &Request) -> io::Result<Response> {
    stream.write_all(&line(request)?).await?;
    let Some(response) = read_line(&mut stream).await? else {
        return Err(io::Error::other("dev closed the connection"));
    };
    serde_json::from_str(&response).map_err(io::Error::other)
}

fn line<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value).map_err(io::Error::other)?;
    line.push(b'\n');
    Ok(line)
}

/// Reads one line. Returns `None` at end of stream.
async fn read_line(stream: &mut UnixStream) -> io::Result<Option<String>> {
    let mut line = String::new();
    let limited = stream.take(LINE_BYTES_MAX);
    let length = BufReader::new(limited).read_line(&mut line).await?;
    Ok((length > 0).then_some(line))
}

/// The server side of the control socket, which handles one request at a time. The socket file is
/// removed on drop, and also if this process is killed.
#[derive(Debug)]
pub(super) struct Server {
    path: PathBuf,
    listener: UnixListener,
    _caretaker: Watchdog,
}

impl Server {
    /// Listens at `path`, replacing any stale socket left by an earlier `dev`.
    pub(super) async fn start(path: PathBuf) -> Result<Self, Failure> {
        if UnixStream::connect(&path).await.is_ok() {
            let text = format!("another dev is already listening at {}", path.display());
            return Err(Failure::new(1, &codes::node::ADDRESS_IN_USE, text)
                .next("stop it, or choose another --port"));
        }
        let made = listen(&path).and_then(|made| Ok((made, Watchdog::of(&path)?)));
        let (listener, caretaker) = made.map_err(|error| {
            let text = format!("cannot create a socket at {}: {error}", path.display());
            Failure::new(1, &codes::node::ADDRESS_IN_USE, text)
                .next("remove that file, or choose another --port")
        })?;
        Ok(Self {
            path,
            listener,
            _caretaker: caretaker,
        })
    }

    /// Accepts the next connection.
    pub(super) async fn next(&self) -> UnixStream {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => return stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a control connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::debug!(%error, "cannot remove the control socket; it may already be removed");
        }
    }
}

/// Binds the socket in a private directory, sets its permissions and renames it to `path`, so that
/// no other user can open it in between.
///
/// The private directory is next to `path` because a rename is atomic only within one file system.
/// Its name is short because a socket path is limited to 107 bytes.
fn listen(path: &Path) -> io::Result<UnixListener> {
    let beside = path.parent().unwrap_or_else(|| Path::new("."));
    let folder = tempfile::Builder::new()
        .prefix(".pg")
        .permissions(fs::Permissions::from_mode(FOLDER_MODE))
        .tempdir_in(beside)?;
    let made = folder.path().join("s");
    let listener = UnixListener::bind(&made)?;
    fs::set_permissions(&made, fs::Permissions::from_mode(MODE))?;
    fs::rename(made, path)?;
    Ok(listener)
}

/// Reads one request, passes it to the handler and writes the response.
pub(super) async fn serve(
    mut stream: UnixStream,
    obey: impl AsyncFnOnce(Request) -> Result<Response, Failure>,
) -> io::Result<()> {
    let received = tokio::time::timeout(REQUEST_MAX, read_line(&mut stream)).await;
    let Some(received) = received.map_err(io::Error::other)?? else {
        return Ok(());
    };
    let response = match serde_json::from_str(&received) {
        Ok(request) => obey(request).await,
        Err(error) => Err(
            Failure::usage(format!("dev does not recognize this request: {error}"))
                .next("use the same version of pgcapture as dev"),
        ),
    };
    let response = response.unwrap_or_else(Response::Refused);
    stream.write_all(&line(&response)?).await
}

#[cfg(test)]
mod tests;
