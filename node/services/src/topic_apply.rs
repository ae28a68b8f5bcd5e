//! An applier as the Go program is told of it: a topic, and a database that keeps the position.
//!
//! Its parameters come from a command line (`pgcapture pulsar2pg`) or from `Agent.Configure`. Nothing of it is agreed
//! on or kept by a node.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

use pgcapture_actors::{
    agent::Trouble,
    apply::{Applier, ApplyOptions, OnConflict},
    causes::with_causes,
    dump::AppliedDatabase,
    postgres::{Config, apply::position::Position},
};
use pgcapture_agreed::logs::Logs;
use pgcapture_engine::{
    apply::recovery::recovered_until,
    codes::{self, node::BAD_REQUEST},
    log_place::{LogPlace, PulsarTopic, object_name},
};

use crate::sources::trouble;

/// So much is read of the end of a server's log.
const SERVER_LOG_BYTES_MAX: u64 = 256 << 20;

/// The parameters of `pulsar2pg`.
#[derive(Debug)]
pub struct TopicApply {
    /// The database.
    pub target: Config,
    /// Where Pulsar is: `pulsar://HOST:PORT`.
    pub service: String,
    /// The topic, as it was typed.
    pub topic: String,
    /// The log of a promoted standby, which says what the database has already.
    pub server_log: Option<PathBuf>,
    /// Transactions that are committed together, at most.
    pub transactions_max: u32,
    /// What happens to a change that does not fit.
    pub on_conflict: OnConflict,
}

impl TopicApply {
    /// Opens the topic and begins to apply it. Returns the applier, and a reader of its database for dumps.
    ///
    /// # Errors
    ///
    /// What stands against it, with the next step.
    pub async fn start(self, logs: &Logs) -> Result<(Applier, AppliedDatabase), Trouble> {
        let topic = PulsarTopic::new(&self.service, &self.topic);
        let topic = topic.map_err(|error| trouble(&BAD_REQUEST, error.to_string()))?;
        // Without a position the Go program begins with the oldest message.
        let start = match self.server_log {
            None => Position::default(),
            Some(file) => recovered(file).await?,
        };
        // Of no source: it keeps no subscriptions.
        let opened = logs
            .open_beside("", &LogPlace::Followed(topic), "pgcapture/pulsar2pg")
            .await;
        let opened = opened.map_err(|error| {
            trouble(
                error.explanation().unwrap_or(&codes::pulsar::UNREACHABLE),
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

/// Reads from the log of a promoted standby up to where it has its source's changes.
async fn recovered(file: PathBuf) -> Result<Position, Trouble> {
    let name = file.display().to_string();
    let read = move || read_end(&file).map(|text| recovered_until(&String::from_utf8_lossy(&text)));
    let read = tokio::task::spawn_blocking(read)
        .await
        .map_err(io::Error::other)
        .flatten();
    let text = match read {
        Ok(Some(until)) => return Ok(Position::through(until)),
        Ok(None) => format!("{name} tells of no recovery"),
        Err(error) => format!("cannot read {name}: {error}"),
    };
    Err(trouble(&BAD_REQUEST, text))
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let about = path.metadata()?;
    if !about.is_file() {
        return Err(io::Error::other("it is no regular file"));
    }
    let (mut file, mut text) = (File::open(path)?, Vec::new());
    let length = about.len().min(SERVER_LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(about.len() - length))?;
    file.take(length).read_to_end(&mut text)?;
    Ok(text)
}
