//! A webhook receiver that verifies each request with the official `standardwebhooks` library, and
//! stores it durably before it responds.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::PathBuf,
    process::Command,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::installed::{self, PYTHON};
use crate::{
    folder::Folder,
    port::Port,
    process::{Process, log_of, tail},
    wait::{TIMEOUT, until},
};

/// The secret that a receiver verifies with by default.
pub const SECRET: &str = "whsec_cGdjYXB0dXJlIHRlc3Qgc2VjcmV0LCAzMiBieXRlcy4=";

const NAME: &str = "webhook-receiver";
const SCRIPT: &str = include_str!("../../python/webhook_receiver.py");
const SCRIPT_FILE: &str = "webhook_receiver.py";
const SECRET_FILE: &str = "webhook.secret";
const ATTEMPTS_FILE: &str = "attempts.jsonl";

/// Which requests a receiver accepts.
#[derive(Clone, Debug)]
pub struct Rules {
    /// A request without a signature by this secret gets 401.
    pub secret: String,
    /// A larger body gets 413.
    pub max_body_bytes: Option<usize>,
    /// A body that contains this text gets 422.
    pub refused_text: Option<String>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            secret: SECRET.to_owned(),
            max_body_bytes: None,
            refused_text: None,
        }
    }
}

/// A POST request and the status of its response.
#[derive(Clone, Debug)]
pub struct Request {
    /// The header `webhook-id`.
    pub id: String,
    /// Includes the query.
    pub path: String,
    pub status: u16,
    pub received_at: SystemTime,
    pub body: String,
}

impl Request {
    fn parse(line: &[u8]) -> Option<Self> {
        let fields: Value = serde_json::from_slice(line).ok()?;
        let text = |name| Some(fields.get(name)?.as_str()?.to_owned());
        let number = |name| fields.get(name)?.as_u64();
        Some(Self {
            id: text("id")?,
            path: text("path")?,
            status: number("status")?.try_into().ok()?,
            received_at: SystemTime::UNIX_EPOCH + Duration::from_micros(number("received_micros")?),
            body: text("body")?,
        })
    }

    pub fn events(&self) -> Result<Vec<Value>> {
        serde_json::from_str(&self.body).context("the body is not a JSON array")
    }
}

#[derive(Debug)]
pub struct Receiver {
    // Declared first, so that it is dropped before the directory.
    process: Option<Process>,
    port: Port,
    folder: Folder,
}

impl Receiver {
    /// Returns whether the receiver is installed. Otherwise reports that the test is skipped.
    pub fn available() -> Result<bool> {
        installed::available_or_skip(&[PYTHON])
    }

    pub async fn start() -> Result<Self> {
        let mut receiver = Self {
            process: None,
            port: Port::reserve()?,
            folder: Folder::new(None)?,
        };
        receiver.replace(SCRIPT_FILE, SCRIPT)?;
        receiver.replace(SECRET_FILE, SECRET)?;
        receiver.reset()?;
        receiver.restart().await?;
        Ok(receiver)
    }

    /// Returns the URL for `--to`. `path` starts with a slash, and every path is served.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.port.address())
    }

    /// Returns a file that contains [`SECRET`], for `--secret file:…`.
    #[must_use]
    pub fn secret_file(&self) -> PathBuf {
        self.folder.path().join(SECRET_FILE)
    }

    /// Sends SIGKILL if the receiver is running, and waits for it to exit.
    pub async fn kill(&mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            process.terminate(Signal::KILL, TIMEOUT).await?;
        }
        Ok(())
    }

    /// Kills the receiver if it is running, and starts it with the same port, rules and requests.
    pub async fn restart(&mut self) -> Result<()> {
        self.kill().await?;
        let mut command = Command::new(installed::path(PYTHON)?);
        command.arg(self.folder.path().join(SCRIPT_FILE));
        command.arg(self.port.number().to_string());
        command.arg(self.folder.path());
        let process = Process::spawn(NAME, &self.folder, &mut command, Signal::KILL)?;
        self.process = Some(process);
        let (address, log) = (self.port.address(), log_of(&self.folder, NAME));
        until("the webhook receiver to listen", async || {
            let connected = TcpStream::connect(&address).await.map(drop);
            connected.map_err(|error| format!("{error}\n{}", tail(&log)))
        })
        .await
    }

    pub fn set_rules(&self, rules: &Rules) -> Result<()> {
        let rules = json!({
            "secret": rules.secret,
            "max_body_bytes": rules.max_body_bytes,
            "refused_text": rules.refused_text,
        });
        self.replace("rules.json", &rules.to_string())
    }

    /// Sets the statuses of the next requests that have a valid signature. Later requests follow
    /// the rules again. A kill discards the rest of a list that is partly used.
    pub fn respond_with(&self, statuses: &[u16]) -> Result<()> {
        self.replace("statuses.json", &json!(statuses).to_string())
    }

    /// Deletes all stored requests and restores the default behaviour. No request may be in flight.
    pub fn reset(&self) -> Result<&Self> {
        self.set_rules(&Rules::default())?;
        self.respond_with(&[])?;
        // Truncated in place, because the receiver keeps the file open.
        File::create(self.folder.path().join(ATTEMPTS_FILE)).context("delete the requests")?;
        Ok(self)
    }

    /// Returns all POST requests in order, including those that were not accepted.
    pub fn attempts(&self) -> Result<Vec<Request>> {
        let file = File::open(self.folder.path().join(ATTEMPTS_FILE));
        let mut file = BufReader::new(file.context("open the stored requests")?);
        let (mut attempts, mut line) = (Vec::new(), Vec::new());
        // The last line is incomplete while the receiver writes it.
        while file.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            attempts.push(Request::parse(&line).context("a stored request is malformed")?);
            line.clear();
        }
        Ok(attempts)
    }

    /// Returns the accepted requests in order.
    pub fn requests(&self) -> Result<Vec<Request>> {
        let mut requests = self.attempts()?;
        requests.retain(|request| (200..300).contains(&request.status));
        Ok(requests)
    }

    /// Returns the events of all accepted requests in order, including repeats.
    pub fn events(&self) -> Result<Vec<Value>> {
        events_of(&self.requests()?)
    }

    /// Returns the events that remain if requests with a known `webhook-id` are dropped.
    pub fn deduplicated_events(&self) -> Result<Vec<Value>> {
        let (mut requests, mut seen) = (self.requests()?, HashSet::new());
        requests.retain(|request| seen.insert(request.id.clone()));
        events_of(&requests)
    }

    /// Writes a file atomically, so that the receiver never reads a part of it.
    fn replace(&self, name: &str, content: &str) -> Result<()> {
        let path = self.folder.path().join(name);
        let temporary = path.with_extension("new");
        let written = fs::write(&temporary, content).and_then(|()| fs::rename(&temporary, &path));
        written.with_context(|| format!("write {name}"))
    }
}

fn events_of(requests: &[Request]) -> Result<Vec<Value>> {
    let mut events = Vec::new();
    for request in requests {
        events.extend(request.events()?);
    }
    Ok(events)
}
