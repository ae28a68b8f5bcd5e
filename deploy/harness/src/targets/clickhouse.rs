//! The real ClickHouse engine (chDB), with an imitation of ClickHouse's HTTP interface.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::installed::{self, PYTHON};
use crate::{
    folder::Folder,
    port::Port,
    process::{self, Process},
    sql::Rows,
    wait::{LONG_TIMEOUT, TIMEOUT, until_within},
};

pub const USER: &str = "loader";
pub const PASSWORD: &str = "clickhouse-test-password";

const NAME: &str = "clickhouse";
const FRONT: &str = include_str!("../../python/clickhouse_front.py");

/// Long enough for a benchmark's queries.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);

/// When an injected exception is raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The statement does not run.
    Before,
    /// The statement runs, so the client cannot know its outcome.
    After,
    /// The statement does not run. The status is 200, and only the body has the exception.
    InBody,
}

#[derive(Debug)]
pub struct ClickHouse {
    // Declared first, so that it is dropped before the directory.
    process: Option<Process>,
    port: Port,
    folder: Folder,
}

impl ClickHouse {
    /// Returns whether chDB is installed. Otherwise reports that the calling test is skipped.
    pub fn available() -> Result<bool> {
        installed::available_or_skip(&[PYTHON])
    }

    /// Starts a server without any data.
    pub async fn start() -> Result<Self> {
        let mut server = Self {
            process: None,
            port: Port::reserve()?,
            folder: Folder::new(None)?,
        };
        fs::write(server.folder.path().join("front.py"), FRONT)?;
        fs::write(server.password_file(), PASSWORD)?;
        server.restart().await?;
        Ok(server)
    }

    /// Returns the listener as `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        self.port.address()
    }

    /// Returns the value of `--to` for a database.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        format!("clickhouse://{USER}@{}/{database}", self.port.address())
    }

    /// Returns a file that contains [`PASSWORD`].
    #[must_use]
    pub fn password_file(&self) -> PathBuf {
        self.folder.path().join("password")
    }

    /// Ends the server with SIGKILL, if it is running.
    pub async fn kill(&mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            process.terminate(Signal::KILL, TIMEOUT).await?;
        }
        Ok(())
    }

    /// Kills the server if it is running, and starts it with the same data and port.
    pub async fn restart(&mut self) -> Result<()> {
        self.kill().await?;
        let mut command = Command::new(installed::path(PYTHON)?);
        let port = self.port.number().to_string();
        command.current_dir(self.folder.path());
        command.args(["front.py", "data", &port, USER, PASSWORD]);
        let process = Process::spawn(NAME, &self.folder, &mut command, Signal::KILL)?;
        self.process = Some(process);
        let ready = until_within("ClickHouse to start", LONG_TIMEOUT, async || {
            self.query("SELECT 1").await.map_err(|it| format!("{it:#}"))
        });
        let log = || process::tail(&process::log_of(&self.folder, NAME));
        ready.await.map(drop).with_context(log)
    }

    /// Runs a statement, and returns its rows as ClickHouse prints them.
    pub async fn query(&self, statement: &str) -> Result<Rows> {
        let output = self.post("/", statement.as_bytes()).await;
        let output = output.with_context(|| format!("run {statement}"))?;
        let output = String::from_utf8_lossy(&output);
        let row = |line: &str| line.split('\t').map(unescape).collect();
        Ok(output.split_terminator('\n').map(row).collect())
    }

    /// Runs `INSERT INTO … FORMAT …` with `data`.
    pub async fn insert(&self, statement: &str, data: &[u8]) -> Result<()> {
        let path = format!("/?query={}", escape(statement));
        self.post(&path, data).await.map(drop)
    }

    /// Makes the next statement that contains `text` fail with the exception `code`.
    pub async fn fail_next(&self, text: &str, code: u32, fault: Fault) -> Result<()> {
        let when = match fault {
            Fault::Before => "before",
            Fault::After => "after",
            Fault::InBody => "before&status=200",
        };
        let path = format!("/fault?text={}&code={code}&when={when}", escape(text));
        self.post(&path, &[]).await.map(drop)
    }

    /// Sends a request, and returns the body of a successful response.
    pub async fn post(&self, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: clickhouse\r\nConnection: close\r\n\
             X-ClickHouse-User: {USER}\r\nX-ClickHouse-Key: {PASSWORD}\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        let mut response = Vec::new();
        let exchange = async {
            let mut stream = TcpStream::connect(self.port.address()).await?;
            stream.write_all(head.as_bytes()).await?;
            stream.write_all(body).await?;
            stream.read_to_end(&mut response).await
        };
        timeout(REQUEST_TIMEOUT, exchange).await??;
        let end = response.windows(4).position(|it| it == b"\r\n\r\n");
        let body = response.split_off(end.context("the response is truncated")? + 4);
        let is_ok = response.starts_with(b"HTTP/1.1 200");
        ensure!(is_ok, "{}", String::from_utf8_lossy(&body));
        Ok(body)
    }
}

fn escape(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Decodes a field of the format `TabSeparated`.
fn unescape(field: &str) -> Option<String> {
    if field == "\\N" {
        return None;
    }
    let (mut text, mut characters) = (String::new(), field.chars());
    while let Some(character) = characters.next() {
        text.push(match character {
            '\\' => match characters.next() {
                Some('0') => '\0',
                Some('b') => '\u{8}',
                Some('f') => '\u{c}',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                other => other.unwrap_or('\\'),
            },
            other => other,
        });
    }
    Some(text)
}
