//! `Agent.Configure`, which the Go version's `configure` command calls repeatedly to assign work to
//! an agent.
//!
//! The Go agent is stateless, but a node persists its sources and resumes them automatically. The
//! first call therefore adds a source, and later calls return its status, unless they change the
//! broker address. Responses never contain a password.
//!
//! An applier is not persisted. It runs until the node stops, and the next call starts it again.

use std::sync::{Arc, Weak};

use pgcapture_actors::{
    agent::{AgentState, Diagnostic},
    apply::{Applier, ApplyState, OnConflict},
    dump::AppliedDatabase,
    postgres::Config,
};
use pgcapture_cluster::logs::Logs;
use pgcapture_config::config::SourceSection;
use pgcapture_engine::{
    cluster::{Origin, SourceRecord},
    codes,
};
use pgcapture_proto::status::status;
use prost_types::{Struct, Value, value::Kind};
use tokio::sync::{Mutex, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Status;

use crate::{
    rpc::{coded, run_operation},
    sources::{SourceError, Sources, TopicCapture},
    topic_apply::TopicApply,
};

/// The Go agent's methods for finding the end of its topic. This implementation always reads the
/// topic's last message.
const TRACKERS: [&str; 3] = ["", "pulsar", "pulsarSub"];

/// The subscription of the tracker `pulsarSub`. Left in place, it would make the broker retain every message.
const TRACKER_SUBSCRIPTION: &str = "pulsar-subscription-tracker-consumer";

/// Default number of transactions applied per batch.
const BATCH_SIZE: u32 = 100;

/// Implements `Agent.Configure` for a node.
#[derive(Debug)]
pub(crate) struct Configurer {
    sources: Arc<Sources>,
    logs: Arc<Logs>,
    operations: TaskTracker,
    /// The first accepted configuration, without passwords. The lock is held while a source is
    /// being added, because the next call follows soon.
    first: Mutex<Option<Configured>>,
    /// The database of the applier in `first`. Stored separately, so that dumps need not wait for the lock on `first`.
    applied: watch::Sender<Weak<AppliedDatabase>>,
}

#[derive(Clone, Debug)]
struct Configured {
    work: Work,
    parameters: Struct,
}

#[derive(Clone, Debug)]
enum Work {
    /// Captures the source with this name.
    Capture(String),
    Apply {
        applier: Arc<Applier>,
        /// Keeps the applier's database available to dumps for as long as the applier is configured.
        _database: Arc<AppliedDatabase>,
    },
}

impl Configured {
    /// Returns whether this is an applier that has worked before and retries automatically. An
    /// applier that has never worked may have a wrong address.
    fn is_retrying(&self) -> bool {
        let Work::Apply { applier, .. } = &self.work else {
            return false;
        };
        let now = applier.status().borrow().clone();
        now.state != ApplyState::Halted && now.applied.is_some()
    }

    /// Returns whether `parameters` give the same topic a new broker address. Any other change in a
    /// repeated call is ignored.
    fn has_moved(&self, parameters: Option<&Struct>) -> bool {
        parameters.is_some_and(|output| {
            let is_same = |name| text(output, name) == text(&self.parameters, name);
            is_same("Command") && is_same("PulsarTopic") && !is_same("PulsarURL")
        })
    }
}

impl Configurer {
    /// Shutdown waits for the tasks in `operations`.
    pub(crate) fn new(sources: Arc<Sources>, logs: Arc<Logs>, operations: TaskTracker) -> Self {
        Self {
            sources,
            logs,
            operations,
            first: Mutex::default(),
            applied: watch::Sender::default(),
        }
    }

    /// Returns the database that this agent writes with `pulsar2pg`.
    pub(super) fn applied_database(&self) -> Option<Arc<AppliedDatabase>> {
        self.applied.borrow().upgrade()
    }

    /// Applies the parameters unless the agent is already configured, and returns a status report.
    pub(super) async fn configure(&self, parameters: Option<Struct>) -> Result<Struct, Status> {
        let mut first = self.first.lock().await;
        let has_moved = |configured: &Configured| configured.has_moved(parameters.as_ref());
        if let Some(configured) = first.clone().filter(|first| !has_moved(first)) {
            let report = self.report(&configured);
            if report.is_err() && !configured.is_retrying() {
                // The error needs operator action. Let the next call configure the node again.
                *first = None;
            }
            return report;
        }
        let parameters = parameters.ok_or_else(|| bad("parameters are required".to_owned()))?;
        let commands = "\"Command\" must be pg2pulsar, pulsar2pg or status";
        let configured = match text(&parameters, "Command") {
            "pg2pulsar" => self.add(parameters).await?,
            "pulsar2pg" => {
                // Drop the previous applier first. After a broker move, it still holds the database
                // lock.
                *first = None;
                self.apply(parameters).await?
            }
            "status" => {
                return self
                    .persisted()
                    .map_or_else(|| Ok(Struct::default()), |it| self.report(&it));
            }
            _ => return Err(bad(commands.to_owned())),
        };
        let report = self.report(&configured)?;
        *first = Some(configured);
        Ok(report)
    }

    /// Adds the source, or reuses the existing one.
    async fn add(&self, parameters: Struct) -> Result<Configured, Status> {
        let capture = read(&parameters)?;
        let source = capture.name();
        let definitions = capture.definitions(&SourceSection::default(), Origin::Command)?;
        let sources = Arc::clone(&self.sources);
        run_operation(&self.operations, async move {
            let definition = sources.choose(definitions).await?;
            sources.add(definition, &CancellationToken::new()).await?;
            Ok::<_, SourceError>(())
        })
        .await?;
        if text(&parameters, "PulsarTracker") == "pulsarSub" {
            self.remove_tracker(&source).await;
        }
        let parameters = without_passwords(parameters);
        Ok(Configured {
            work: Work::Capture(source),
            parameters,
        })
    }

    async fn remove_tracker(&self, source: &str) {
        let records = self.sources.records();
        let record = records.iter().find(|record| record.name == source);
        if let Some(topic) = record.and_then(|record| record.log.topic()) {
            Box::pin(self.logs.remove_subscription(topic, TRACKER_SUBSCRIPTION)).await;
        }
    }

    /// Starts applying a topic to a database.
    async fn apply(&self, parameters: Struct) -> Result<Configured, Status> {
        let url = required(&parameters, "PGConnURL")?;
        self.sources.check_credentials(&url, None).await?;
        let server_log = text(&parameters, "PGLogPath");
        if !server_log.is_empty() {
            self.sources.check_file(server_log)?;
        }
        let spec = TopicApply {
            target: Config::parse(&url).map_err(|error| bad(error.to_string()))?,
            service: required(&parameters, "PulsarURL")?,
            topic: required(&parameters, "PulsarTopic")?,
            server_log: (!server_log.is_empty()).then(|| server_log.into()),
            transactions_max: batch_size(&parameters)?,
            on_conflict: OnConflict::Halt,
        };
        let (applier, database) = spec.start(&self.logs).await.map_err(diagnostic_status)?;
        let database = Arc::new(database);
        self.applied.send_replace(Arc::downgrade(&database));
        Ok(Configured {
            work: Work::Apply {
                applier: Arc::new(applier),
                _database: database,
            },
            parameters: without_passwords(parameters),
        })
    }

    /// Reconstructs the parameters of a source that was added before this node restarted.
    fn persisted(&self) -> Option<Configured> {
        let records = self.sources.records();
        let is_captured =
            |record: &&SourceRecord| record.has_database() && record.log.topic().is_some();
        let record = records.iter().find(is_captured)?;
        let topic = record.log.topic()?;
        let fields = [
            ("Command", "pg2pulsar".to_owned()),
            ("PGConnURL", record.url.clone()),
            ("PulsarURL", topic.service_url()),
            ("PulsarTopic", topic.full_name()),
        ];
        let fields = fields.map(|(name, value)| (name.to_owned(), string(value)));
        Some(Configured {
            work: Work::Capture(record.name.clone()),
            parameters: Struct {
                fields: fields.into(),
            },
        })
    }

    /// Returns the parameters plus the transaction count or the lag. Returns the error if the work
    /// is failing.
    fn report(&self, configured: &Configured) -> Result<Struct, Status> {
        let (name, number) = match &configured.work {
            Work::Capture(source) => ("SourceTxCounter", self.transactions(source)?),
            Work::Apply { applier, .. } => ("ReplicationLagMilliseconds", lag(applier)?),
        };
        let mut report = configured.parameters.clone();
        report.fields.insert(name.to_owned(), number.into());
        Ok(report)
    }

    fn transactions(&self, source: &str) -> Result<f64, Status> {
        let source = self.sources.get(source)?;
        let (_, agent) = self.sources.status(&source);
        match (agent.state, agent.diagnostic) {
            (AgentState::Halted, Some(diagnostic)) => Err(diagnostic_status(diagnostic)),
            _ => Ok(agent.transaction_count as f64),
        }
    }
}

/// Returns the lag in milliseconds, or -1 before the first commit. Every problem is returned as an
/// error, because the Go agent exits on any error.
fn lag(applier: &Applier) -> Result<f64, Status> {
    let now = applier.status().borrow().clone();
    match now.diagnostic {
        Some(diagnostic) => Err(diagnostic_status(diagnostic)),
        None if now.transaction_count == 0 => Ok(-1.0),
        None => Ok(now.lag.as_millis() as f64),
    }
}

fn diagnostic_status(Diagnostic { code, text, next }: Diagnostic) -> Status {
    status(code, text, &next)
}

fn required(parameters: &Struct, name: &str) -> Result<String, Status> {
    match text(parameters, name) {
        "" => Err(bad(format!("parameter \"{name}\" is required"))),
        text => Ok(text.to_owned()),
    }
}

fn batch_size(parameters: &Struct) -> Result<u32, Status> {
    match parameters
        .fields
        .get("BatchTxSize")
        .and_then(|it| it.kind.as_ref())
    {
        None => Ok(BATCH_SIZE),
        Some(Kind::NumberValue(size)) if *size >= 0.0 => Ok((*size as u32).max(1)),
        Some(_) => Err(bad(
            "\"BatchTxSize\" must be a number of transactions".to_owned()
        )),
    }
}

fn read(parameters: &Struct) -> Result<TopicCapture, Status> {
    let needed = |name| required(parameters, name);
    let tables = text(parameters, "Tables").split(',');
    let capture = TopicCapture {
        url: needed("PGConnURL")?,
        replication_url: needed("PGReplURL")?,
        service: needed("PulsarURL")?,
        topic: needed("PulsarTopic")?,
        plugin: needed("DecodePlugin")?,
        tables: tables.map(str::to_owned).collect(),
    };
    let tracker = text(parameters, "PulsarTracker");
    if !TRACKERS.contains(&tracker) {
        return Err(bad(
            "\"PulsarTracker\" must be pulsar or pulsarSub".to_owned()
        ));
    }
    if !text(parameters, "StartLSN").is_empty() {
        tracing::warn!(
            topic = capture.topic,
            "StartLSN has no effect: the topic and the slot determine where capture resumes"
        );
    }
    Ok(capture)
}

fn text<'a>(parameters: &'a Struct, name: &str) -> &'a str {
    match parameters
        .fields
        .get(name)
        .and_then(|value| value.kind.as_ref())
    {
        Some(Kind::StringValue(text)) => text,
        _ => "",
    }
}

fn string(text: String) -> Value {
    Value {
        kind: Some(Kind::StringValue(text)),
    }
}

/// Redacts the connection strings. One that cannot be parsed is removed, because any part of it
/// could be a password.
fn without_passwords(mut parameters: Struct) -> Struct {
    for name in ["PGConnURL", "PGReplURL"] {
        let address = text(&parameters, name);
        match Config::parse(address).map(|config| config.redacted()) {
            Ok(url) => drop(parameters.fields.insert(name.to_owned(), string(url))),
            Err(_) => drop(parameters.fields.remove(name)),
        }
    }
    parameters
}

fn bad(what: String) -> Status {
    coded(&codes::node::BAD_REQUEST, what)
}
