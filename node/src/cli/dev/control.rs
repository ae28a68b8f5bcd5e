//! How `dev kill 2` and its like reach the running `dev`: one line of JSON each way over a unix
//! socket that only its user may open.
//!
//! The socket lies in the temporary folder and is named after the port of the first node. It is put
//! there in one step, with its rights, and goes with the cluster.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcapture_commands::{
    Failure,
    show::output::{self, Column, View},
};
use pgcapture_engine::codes;
use pgcapture_world::Caretaker;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{UnixListener, UnixStream},
};

/// A longer line is none of ours.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Rights of the socket: its user's alone.
const MODE: u32 = 0o600;

/// Rights of the folder that the socket is made in.
const FOLDER_MODE: u32 = 0o700;

/// A command that has connected says what it wants within this time.
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Pause after a connection that could not be taken, such as for want of file handles.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// What is asked of a running `dev`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// How the nodes are.
    Status,
    /// `kill -9`.
    Kill(u8),
    /// An ordered stop.
    Stop(u8),
    /// Freeze.
    Pause(u8),
    /// Unfreeze.
    Resume(u8),
    /// Start a dead node on its data.
    Start(u8),
    /// One node more.
    Add,
    /// Groups that do not reach each other.
    Partition(Vec<BTreeSet<u8>>),
    /// Everybody reaches everybody.
    Heal,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    /// It is done.
    Done {
        /// What, in words; empty for a question.
        said: String,
        /// All nodes, after it.
        nodes: Vec<NodeView>,
    },
    /// It is not.
    Refused(#[serde(with = "Refusal")] Failure),
}

/// A [`Failure`] on the socket.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Failure")]
struct Refusal {
    exit: u8,
    code: String,
    text: String,
    next: String,
}

/// A node as it is shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeView {
    /// What the commands of `dev` call it.
    pub(super) node: u8,
    /// What the cluster calls it.
    pub(super) name: String,
    pub(super) state: NodeState,
    pub(super) endpoint: String,
    pub(super) metrics_url: String,
    /// `None` while it is dead.
    pub(super) pid: Option<u32>,
    /// Numbers of the nodes to which it has no way.
    pub(super) cut_off_from: Vec<u8>,
}

/// What a node's process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeState {
    Running,
    /// Frozen by `dev pause`.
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
    /// Tells whether it can answer.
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

/// Returns where the socket of a cluster lies.
pub(super) fn path(port: u16) -> PathBuf {
    path_in(&std::env::temp_dir(), port)
}

fn path_in(folder: &Path, port: u16) -> PathBuf {
    folder.join(format!("pgcapture-dev-{port}.sock"))
}

/// Asks the `dev` whose socket is at `path`; returns what it said, and all nodes.
pub(super) async fn ask(
    path: &Path,
    request: &Request,
    limit: Duration,
) -> Result<(String, Vec<NodeView>), Failure> {
    let no_dev = |text: String| Failure::new(6, &codes::node::NO_DEV, text);
    let stream = UnixStream::connect(path).await;
    let stream =
        stream.map_err(|error| no_dev(format!("nobody answers at {}: {error}", path.display())))?;
    match tokio::time::timeout(limit, exchange(stream, request)).await {
        Ok(Ok(Answer::Done { said, nodes })) => Ok((said, nodes)),
        Ok(Ok(Answer::Refused(failure))) => Err(failure),
        Ok(Err(error)) => Err(no_dev(format!("dev does not answer as it should: {error}"))),
        Err(_) => {
            let text = format!("dev did not answer within {} s", limit.as_secs());
            let next = "it may still do it: look at pgcapture dev status; --timeout waits longer";
            Err(no_dev(text).next(next))
        }
    }
}

async fn exchange(mut stream: UnixStream, request: &Request) -> io::Result<Answer> {
    stream.write_all(&line(request)?).await?;
    let Some(answer) = read_line(&mut stream).await? else {
        return Err(io::Error::other("it has ended"));
    };
    serde_json::from_str(&answer).map_err(io::Error::other)
}

fn line<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value).map_err(io::Error::other)?;
    line.push(b'\n');
    Ok(line)
}

/// Reads one line; `None` when there is none.
async fn read_line(stream: &mut UnixStream) -> io::Result<Option<String>> {
    let mut line = String::new();
    let limited = stream.take(LINE_BYTES_MAX);
    let length = BufReader::new(limited).read_line(&mut line).await?;
    Ok((length > 0).then_some(line))
}

/// The side of the running `dev`, which takes requests one after another. Gone when dropped, and when this process is killed.
#[derive(Debug)]
pub(super) struct Server {
    path: PathBuf,
    listener: UnixListener,
    _caretaker: Caretaker,
}

impl Server {
    /// Listens at a path. What a dead `dev` left there is replaced.
    pub(super) async fn start(path: PathBuf) -> Result<Self, Failure> {
        if UnixStream::connect(&path).await.is_ok() {
            let text = format!("a dev answers at {} already", path.display());
            return Err(Failure::new(1, &codes::node::ADDRESS_IN_USE, text)
                .next("end it, or choose another --port"));
        }
        let made = listen(&path).and_then(|made| Ok((made, Caretaker::of(&path)?)));
        let (listener, caretaker) = made.map_err(|error| {
            let text = format!("no socket at {}: {error}", path.display());
            Failure::new(1, &codes::node::ADDRESS_IN_USE, text)
                .next("remove that file, or choose another --port")
        })?;
        Ok(Self {
            path,
            listener,
            _caretaker: caretaker,
        })
    }

    /// Waits for a command.
    pub(super) async fn next(&self) -> UnixStream {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => return stream,
                Err(error) => {
                    tracing::warn!(%error, "a command cannot be heard");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::debug!(%error, "the socket was gone already");
        }
    }
}

/// Makes the socket where nobody else can open it before it has its rights, then puts it in its place. It
/// is made beside that place, since a file moves in one step within one file system only, and under a
/// shorter name, since a socket's path is limited to 107 bytes.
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

/// Hears what a command wants, has it done, and answers.
pub(super) async fn serve(
    mut stream: UnixStream,
    obey: impl AsyncFnOnce(Request) -> Result<Answer, Failure>,
) -> io::Result<()> {
    let heard = tokio::time::timeout(REQUEST_MAX, read_line(&mut stream)).await;
    let Some(heard) = heard.map_err(io::Error::other)?? else {
        return Ok(());
    };
    let answer = match serde_json::from_str(&heard) {
        Ok(request) => obey(request).await,
        Err(error) => Err(Failure::usage(format!("dev does not know this: {error}"))
            .next("use the same version of pgcapture as dev")),
    };
    let answer = answer.unwrap_or_else(Answer::Refused);
    stream.write_all(&line(&answer)?).await
}

#[cfg(test)]
mod tests;
