//! The actions that the console offers: their texts, their equivalent commands and their calls.

use std::time::Duration;

use futures_util::future::BoxFuture;
use pgcapture_engine::excerpt::shell_word;
use pgcapture_proto::admin::v1::{
    CancelDumpRequest, MoveSourceRequest, PauseDumpRequest, PauseReplicaRequest, PauseSinkRequest,
    PauseSourceRequest, RecopyTablesRequest, ResumeDumpRequest, ResumeReplicaRequest,
    ResumeSinkRequest, ResumeSourceRequest, ResyncSinkRequest, RetryDumpRequest,
    SeekConsumerRequest, SkipChangeRequest, StartDumpRequest,
};

use crate::{backend::Access, error::Error, grpc::Api, paths};

/// Timeout of an action. Equal to the CLI's default `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    PauseSource,
    ResumeSource,
    AcceptGap,
    MoveSlot,
    SeekConsumer,
    StartDump,
    PauseDump,
    ResumeDump,
    RetryDump,
    CancelDump,
    PauseSink,
    ResumeSink,
    ResyncSink,
    PauseReplica,
    ResumeReplica,
    SkipChange,
    RecopyTables,
}

/// The argument that an action needs besides the name of its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    Node,
    Position,
    Tables,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Spec {
    pub(crate) action: Action,
    /// The last segment of the action's URL path.
    pub(crate) slug: &'static str,
    pub(crate) label: &'static str,
    /// The arguments of `pgcapture`, with the placeholders `{name}` and `{value}`.
    command: &'static str,
    pub(crate) input: Option<Input>,
    pub(crate) effect: &'static str,
    /// A warning that describes what the action can lose. If set, the visitor must confirm it.
    pub(crate) loss: Option<&'static str>,
}

const fn spec(
    action: Action,
    slug: &'static str,
    label: &'static str,
    command: &'static str,
    effect: &'static str,
) -> Spec {
    Spec {
        action,
        slug,
        label,
        command,
        input: None,
        effect,
        loss: None,
    }
}

#[rustfmt::skip]
const SPECS: [Spec; 17] = [
    spec(Action::PauseSource, "pause-source", "Pause source", "source pause {name}",
        "Capture stops. PostgreSQL retains the WAL until you resume the source, which can fill its disk."),
    spec(Action::ResumeSource, "resume-source", "Resume source", "source resume {name}",
        "Capture continues where it stopped."),
    spec(Action::AcceptGap, "accept-gap", "Accept the gap", "source resume {name} --accept-gap",
        "The source continues with a new slot. Only consumers that set the option Gaps are notified.")
        .losing("the changes in the gap are never delivered"),
    spec(Action::MoveSlot, "move-slot", "Move slot", "slot move {name} {value}",
        "Another node reads the slot. Capture stops for a moment, and no change is lost.")
        .asking(Input::Node),
    spec(Action::SeekConsumer, "seek-consumer", "Seek", "consumer seek {name} --to={value} --yes",
        "The consumer's sessions reconnect and continue at the new position.")
        .asking(Input::Position)
        .losing("a later position skips changes, and an earlier one delivers changes again"),
    spec(Action::StartDump, "start-dump", "Start a dump", "dump start {stream} --consumer={consumer} --table={value} --detach",
        "The consumer receives the existing rows of these tables between its changes.")
        .asking(Input::Tables),
    spec(Action::PauseDump, "pause-dump", "Pause dump", "dump pause {name}",
        "The running ranges end, and no further range starts. Changes are still delivered."),
    spec(Action::ResumeDump, "resume-dump", "Resume dump", "dump resume {name}",
        "The dump continues with its remaining ranges."),
    spec(Action::RetryDump, "retry-dump", "Retry dump", "dump retry {name}",
        "The failed ranges run again. Finished ranges are not repeated."),
    spec(Action::CancelDump, "cancel-dump", "Cancel dump", "dump cancel {name} --yes",
        "The dump ends and cannot be resumed. The rows that were delivered stay delivered.")
        .losing("the remaining rows are not delivered"),
    spec(Action::PauseSink, "pause-sink", "Pause sink", "sink pause {name}",
        "The sink stops writing. Its changes wait in the change log."),
    spec(Action::ResumeSink, "resume-sink", "Resume sink", "sink resume {name}",
        "The sink continues at its position, or retries at once."),
    spec(Action::ResyncSink, "resync-sink", "Resync", "sink resync {name} --tables={value} --detach",
        "The sink dumps these tables into its target while it keeps streaming.")
        .asking(Input::Tables)
        .losing("the sink may remove rows from the target that the source no longer has"),
    spec(Action::PauseReplica, "pause-replica", "Pause replica", "replica pause {name}",
        "No further change is applied. The changes wait in the change log."),
    spec(Action::ResumeReplica, "resume-replica", "Resume replica", "replica resume {name}",
        "The replica continues at its position. If it has halted, the failed change is tried again."),
    spec(Action::SkipChange, "skip-change", "Skip the change", "replica skip {name}",
        "The replica continues after the statement or change at which it has halted.")
        .losing("that change is never applied, so the replica may differ from its source"),
    spec(Action::RecopyTables, "recopy-tables", "Copy tables again", "replica recopy {name} -- {value}",
        "These tables are copied from the source again. A halted replica resumes.")
        .asking(Input::Tables)
        .losing("the replica's rows in these tables are replaced"),
];

impl Spec {
    const fn asking(self, input: Input) -> Self {
        Self {
            input: Some(input),
            ..self
        }
    }

    const fn losing(self, loss: &'static str) -> Self {
        Self {
            loss: Some(loss),
            ..self
        }
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        SPECS.into_iter()
    }

    pub(crate) fn is_permitted(&self, access: &Access) -> bool {
        match self.command.starts_with("dump ") {
            true => access.may_dump,
            false => access.may_operate,
        }
    }

    /// Returns the equivalent command, quoted for a shell.
    pub(crate) fn command(&self, name: &str, value: &str) -> String {
        let (stream, consumer) = name.split_once('/').unwrap_or((name, name));
        let values = [
            ("{name}", name),
            ("{value}", value),
            ("{stream}", stream),
            ("{consumer}", consumer),
        ];
        let words = self.command.split(' ').map(|word| {
            let filled = values.iter().find_map(|(key, value)| {
                Some(word.strip_suffix(key)?.to_owned() + &shell_word(value))
            });
            filled.unwrap_or_else(|| word.to_owned())
        });
        format!("pgcapture {}", words.collect::<Vec<_>>().join(" "))
    }

    /// Returns the page of the object that the action changes.
    pub(crate) fn page(&self, name: &str) -> String {
        let list = match self.command.split(' ').next() {
            _ if matches!(self.action, Action::SeekConsumer | Action::StartDump) => "/lag",
            Some("dump") => "/dumps",
            Some("sink") => "/sinks",
            Some("replica") => "/replicas",
            Some(_) | None => "/sources",
        };
        paths::item(list, name)
    }

    /// Runs the action with the visitor's permissions, and returns the page that shows its effect.
    pub(crate) fn run<'a>(
        &'a self,
        api: &'a Api,
        name: &'a str,
        value: &'a str,
    ) -> BoxFuture<'a, Result<String, Error>> {
        Box::pin(async move {
            let new_dump = call(
                self.action,
                &api.with_timeout(TIMEOUT),
                name.to_owned(),
                value.to_owned(),
            )
            .await?;
            Ok(new_dump.map_or_else(|| self.page(name), |id| paths::item("/dumps", &id)))
        })
    }
}

/// Returns the id of the dump, if the action has started one.
async fn call(
    action: Action,
    api: &Api,
    name: String,
    value: String,
) -> Result<Option<String>, tonic::Status> {
    #[rustfmt::skip]
    let done = match action {
        Action::PauseSource => api.admin().pause_source(PauseSourceRequest { name }).await.map(drop),
        Action::ResumeSource | Action::AcceptGap => {
            let accept_gap = action == Action::AcceptGap;
            api.admin().resume_source(ResumeSourceRequest { name, accept_gap }).await.map(drop)
        }
        Action::MoveSlot => {
            let (source, node) = (name, value);
            api.cluster().move_source(MoveSourceRequest { source, node }).await.map(drop)
        }
        Action::SeekConsumer => {
            let (uri, to, dry_run) = (name, value, false);
            api.admin().seek_consumer(SeekConsumerRequest { uri, to, dry_run }).await.map(drop)
        }
        Action::StartDump => {
            let request = StartDumpRequest { uri: name, tables: vec![value], ..StartDumpRequest::default() };
            return Ok(Some(api.dumps().start_dump(request).await?.into_inner().id));
        }
        Action::PauseDump => api.dumps().pause_dump(PauseDumpRequest { id: name }).await.map(drop),
        Action::ResumeDump => api.dumps().resume_dump(ResumeDumpRequest { id: name }).await.map(drop),
        Action::RetryDump => api.dumps().retry_dump(RetryDumpRequest { id: name }).await.map(drop),
        Action::CancelDump => api.dumps().cancel_dump(CancelDumpRequest { id: name }).await.map(drop),
        Action::PauseSink => api.sinks().pause_sink(PauseSinkRequest { name }).await.map(drop),
        Action::ResumeSink => api.sinks().resume_sink(ResumeSinkRequest { name }).await.map(drop),
        Action::ResyncSink => {
            let request = ResyncSinkRequest {
                name,
                tables: vec![value],
                ..ResyncSinkRequest::default()
            };
            api.sinks().resync_sink(request).await.map(drop)
        }
        Action::PauseReplica => api.replicas().pause_replica(PauseReplicaRequest { name }).await.map(drop),
        Action::ResumeReplica => api.replicas().resume_replica(ResumeReplicaRequest { name }).await.map(drop),
        Action::SkipChange => api.replicas().skip_change(SkipChangeRequest { name }).await.map(drop),
        Action::RecopyTables => {
            let tables = vec![value];
            api.replicas().recopy_tables(RecopyTablesRequest { name, tables }).await.map(drop)
        }
    };
    done.map(|()| None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_one_argument_of_the_equivalent_command() {
        let start = Spec::all()
            .find(|it| it.action == Action::StartDump)
            .unwrap();
        assert_eq!(
            start.command("shop/it's {value}; ls", "public.*"),
            "pgcapture dump start shop --consumer='it'\\''s {value}; ls' --table='public.*' --detach"
        );
    }
}
