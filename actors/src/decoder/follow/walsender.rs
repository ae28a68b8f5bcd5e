//! A scripted walsender for tests.
//!
//! Accepts any login and one `START_REPLICATION`, then sends the events that the test supplies, one
//! write per call. It responds to the end of the stream and discards all other client messages.

use std::path::Path;

use pgcapture_engine::lsn::Lsn;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        UnixListener,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
};

use crate::{
    postgres::Config,
    supervise::{Task, TaskKind, spawn},
};

/// Used only in the name of the Unix socket.
const PORT: u16 = 5_432;

/// Maximum number of queued writes.
const WRITES_MAX: usize = 4;

/// The `CopyBothResponse` message.
const COPY_BOTH: &[u8] = b"W\0\0\0\x07\0\0\0";

/// A listening server socket.
#[derive(Debug)]
pub(super) struct Listening {
    listener: UnixListener,
    pub(super) config: Config,
}

/// An established replication stream.
#[derive(Debug)]
pub(super) struct Walsender {
    writes: mpsc::Sender<Vec<u8>>,
    _tasks: [Task<()>; 2],
}

impl Listening {
    pub(super) fn new(folder: &Path) -> Self {
        let url = format!("postgres://u@/d?host={}&port={PORT}", folder.display());
        Self {
            listener: UnixListener::bind(folder.join(format!(".s.PGSQL.{PORT}"))).unwrap(),
            config: Config::parse(&url).unwrap(),
        }
    }

    /// Accepts a client and runs the protocol up to the start of streaming.
    pub(super) async fn accept(&self) -> Walsender {
        let (client, _) = self.listener.accept().await.unwrap();
        let (mut from_client, mut to_client) = client.into_split();
        read_body(&mut from_client).await;
        let parameter = |name: &str, value: &str| frame(b'S', [name, "\0", value, "\0"].concat());
        let login = [
            frame(b'R', "\0\0\0\0"),
            parameter("server_version", "15.0"),
            parameter("in_hot_standby", "off"),
            parameter("default_transaction_read_only", "off"),
            frame(b'K', "\0\0\0\x07\0\0\0\0"),
            frame(b'Z', "I"),
        ];
        to_client.write_all(&login.concat()).await.unwrap();
        // The client queries its backend's process ID and then its publications. Each reply has one text column.
        for value in ["7", "p"] {
            assert_eq!(from_client.read_u8().await.unwrap(), b'Q');
            let query = read_body(&mut from_client).await;
            assert!(query.starts_with(b"SELECT"), "{query:?}");
            let done = [
                frame(b'T', [&b"\0\x01pid\0"[..], &[0; 18]].concat()),
                frame(b'D', ["\0\x01\0\0\0\x01", value].concat()),
                frame(b'C', "SELECT 1\0"),
                frame(b'Z', "I"),
            ];
            to_client.write_all(&done.concat()).await.unwrap();
        }
        assert_eq!(from_client.read_u8().await.unwrap(), b'Q');
        let command = read_body(&mut from_client).await;
        assert!(command.starts_with(b"START_REPLICATION"), "{command:?}");
        to_client.write_all(COPY_BOTH).await.unwrap();
        let (writes, written) = mpsc::channel(WRITES_MAX);
        let reader = read_loop(from_client, writes.clone());
        Walsender {
            writes,
            _tasks: [
                spawn(TaskKind::Tool, "walsender reads", reader),
                spawn(
                    TaskKind::Tool,
                    "walsender writes",
                    write_loop(to_client, written),
                ),
            ],
        }
    }
}

impl Walsender {
    /// Sends events in one write.
    pub(super) async fn send(&self, events: &[Vec<u8>]) {
        self.writes.send(events.concat()).await.unwrap();
    }
}

/// Builds a keepalive, which states that everything before `end` has been sent.
pub(super) fn keepalive(end: Lsn, is_reply_requested: bool) -> Vec<u8> {
    let body = [
        &b"k"[..],
        &end.0.to_be_bytes(),
        &[0; 8],
        &[u8::from(is_reply_requested)],
    ];
    frame(b'd', body.concat())
}

/// Builds a transaction that commits at `lsn` and contains one logical message (not a row change)
/// with `bytes` bytes of content.
pub(super) fn transaction(lsn: Lsn, bytes: usize) -> Vec<u8> {
    let (at, end) = (lsn.0.to_be_bytes(), (lsn.0 + 1).to_be_bytes());
    let length = u32::try_from(bytes).unwrap().to_be_bytes();
    let begin = [&b"B"[..], &at, &[0; 8], &[0, 0, 0, 9]].concat();
    let content = vec![b'x'; bytes];
    let message = [&b"M\x01"[..], &at, b"p\0", &length, &content].concat();
    let commit = [&b"C\0"[..], &at, &end, &[0; 8]].concat();
    let event = |payload: Vec<u8>| {
        let body = [&b"w"[..], &at, &end, &[0; 8], &payload];
        frame(b'd', body.concat())
    };
    [begin, message, commit].map(event).concat()
}

fn frame(tag: u8, body: impl AsRef<[u8]>) -> Vec<u8> {
    let body = body.as_ref();
    let length = u32::try_from(body.len() + 4).unwrap();
    [&[tag], &length.to_be_bytes()[..], body].concat()
}

/// Reads a message's length and body, and returns the body.
async fn read_body(client: &mut OwnedReadHalf) -> Vec<u8> {
    let length = client.read_u32().await.unwrap();
    let mut body = vec![0; length as usize - 4];
    client.read_exact(&mut body).await.unwrap();
    body
}

/// Reads client messages until the client disconnects. Ends the stream when the client ends it.
async fn read_loop(mut client: OwnedReadHalf, writes: mpsc::Sender<Vec<u8>>) {
    while let Ok(tag) = client.read_u8().await {
        read_body(&mut client).await;
        if tag == b'c' {
            let ended = [frame(b'c', ""), frame(b'C', "COPY 0\0"), frame(b'Z', "I")];
            drop(writes.send(ended.concat()).await);
        }
    }
}

async fn write_loop(mut client: OwnedWriteHalf, mut written: mpsc::Receiver<Vec<u8>>) {
    while let Some(bytes) = written.recv().await {
        if client.write_all(&bytes).await.is_err() {
            return;
        }
    }
}
