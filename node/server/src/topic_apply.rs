//! An applier configured like the Go version's: it reads a topic and stores its position in the
//! target database.
//!
//! The parameters come from `pgcapture pulsar2pg` or from `Agent.Configure`. They are stored
//! neither in the cluster state nor on the node.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

use pgcapture_actors::{
    agent::Diagnostic,
    apply::{Applier, ApplyOptions, OnConflict},
    causes::with_causes,
    dump::AppliedDatabase,
    postgres::{Config, apply::position::Position},
};
use pgcapture_cluster::logs::Logs;
use pgcapture_engine::{
    apply::recovery::recovered_until,
    codes::{self, node::BAD_REQUEST},
    log::backend::{LogBackend, PulsarTopic, object_name},
};

use crate::sources::diagnostic;

/// Maximum number of bytes read from the end of the server log.
const SERVER_LOG_BYTES_MAX: u64 = 256 << 20;

/// The parameters of `pulsar2pg`.
#[derive(Debug)]
pub struct TopicApply {
    /// The database to write to.
    pub target: Config,
    /// Pulsar service URL: `pulsar://HOST:PORT`.
    pub service: String,
    /// The topic name as the user gave it.
    pub topic: String,
    /// The server log of a promoted standby, which shows how far the database has already
    /// recovered.
    pub server_log: Option<PathBuf>,
    /// Maximum number of source transactions per commit.
    pub transactions_max: u32,
    /// Action to take when a change conflicts with a row.
    pub on_conflict: OnConflict,
}

impl TopicApply {
    /// Opens the topic and starts applying it. Returns the applier and a reader of its database for
    /// dumps.
    pub async fn start(self, logs: &Logs) -> Result<(Applier, AppliedDatabase), Diagnostic> {
        let topic = PulsarTopic::new(&self.service, &self.topic);
        let topic = topic.map_err(|error| diagnostic(&BAD_REQUEST, error.to_string()))?;
        // Without a stored position, start at the oldest message, as the Go version does.
        let start = match self.server_log {
            None => Position::default(),
            Some(file) => recovered(file).await?,
        };
        // The topic belongs to no source, so it maintains no subscriptions.
        let opened = logs
            .open_unregistered("", &LogBackend::Followed(topic), "pgcapture/pulsar2pg")
            .await;
        let opened = opened.map_err(|error| {
            diagnostic(
                error.error_code().unwrap_or(&codes::pulsar::UNREACHABLE),
                with_causes(&error),
            )
        })?;
        let id = object_name(&self.topic);
        let database = AppliedDatabase::new(self.target.clone(), id.clone(), opened.log());
        let mut options = ApplyOptions::new(opened.log(), self.target, id);
        options.on_conflict = self.on_conflict;
        options.transactions_max = self.transactions_max;
        options.start = Some(start);
        Ok((Applier::start(options), database))
    }
}

/// Parses a promoted standby's server log for the position up to which it has its source's changes.
async fn recovered(file: PathBuf) -> Result<Position, Diagnostic> {
    let name = file.display().to_string();
    let read = move || read_end(&file).map(|text| recovered_until(&String::from_utf8_lossy(&text)));
    let read = tokio::task::spawn_blocking(read)
        .await
        .map_err(io::Error::other)
        .flatten();
    let text = match read {
        Ok(Some(until)) => return Ok(Position::through(until)),
        Ok(None) => format!("{name} contains no record of a recovery"),
        Err(error) => format!("cannot read {name}: {error}"),
    };
    Err(diagnostic(&BAD_REQUEST, text))
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let about = path.metadata()?;
    if !about.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let (mut file, mut text) = (File::open(path)?, Vec::new());
    let length = about.len().min(SERVER_LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(about.len() - length))?;
    file.take(length).read_to_end(&mut text)?;
    Ok(text)
}
