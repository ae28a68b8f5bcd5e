//! One round's workload, and the node process that moves it from the source to a sink.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, bail, ensure};
use pgcapture_cli::sink::options::SinkOptions;
use pgcapture_harness::{Folder, Node};
use pgcapture_proto::admin::v1::{
    AddSinkRequest, GetSinkRequest, PauseSourceRequest, ReplicaDefinition, ResumeSourceRequest,
    ResyncSinkRequest, Sink, SinkState, SourceDefinition, admin_client::AdminClient,
    sink_service_client::SinkServiceClient,
};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::args::SinkArgs;
use crate::{
    admin_calls,
    bench::{
        context::Bench,
        database::Database,
        measure::{Cost, CpuScope, process_resident_mib, with_memory},
        node_side::STREAM,
        nodes,
        report::{Report, value_name},
        workload::{PUBLICATION, Table},
    },
};

pub(super) const TRANSACTION_ROWS: u64 = 1_000;

const SINK: &str = "bench";

/// The node's slot, which it creates before the workload is written.
const SLOT: &str = "pgcapture_bench_sink";

/// Interval for polling the sink's progress, which limits the accuracy of a timing.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Interval for checking whether a program under test has failed.
pub(super) const FAILURE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A sink that writes no row for this long has lost rows or hangs.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The parts that all modes share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup<'a> {
    pub(super) args: &'a SinkArgs,
    pub(super) bench: &'a Bench,
    pub(super) database: &'a Database,
}

impl Setup<'_> {
    /// Starts a report with the parameters that all modes share.
    pub(super) fn report(self) -> Report {
        let options = Some(self.args.option.clone()).filter(|it| !it.is_empty());
        Report::new("sink")
            .param("mode", value_name(self.args.mode))
            .param("reader", self.args.reader.as_str())
            .param("table", value_name(Table::Narrow))
            .param("options", options)
    }

    /// Returns the number of changes in a backlog, including the end marker row.
    pub(super) fn backlog_changes(self) -> u64 {
        self.args.rows() + 1
    }

    /// Returns the number of rows that a backlog leaves in the table.
    pub(super) fn backlog_keys(self) -> u64 {
        self.args.rows().div_ceil(2) + 1
    }

    /// Writes a backlog. Its last change inserts the row whose ID is the value of `--rows`.
    pub(super) async fn write_backlog(self) -> anyhow::Result<()> {
        let rows = self.args.rows();
        let mut statements = vec!["SET synchronous_commit = off".to_owned()];
        statements.extend(Table::Narrow.fill(rows, TRANSACTION_ROWS));
        statements.extend([Table::Narrow.mark(rows), "CHECKPOINT".to_owned()]);
        self.database.run(&statements).await
    }
}

/// The resources that a process used for a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) cost: Cost,
    pub(super) rss_peak_mib: f64,
}

impl Usage {
    /// Measures a process while `work` runs.
    pub(super) async fn of(
        process: u32,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Self> {
        let meter = CpuScope::Processes(vec![process]).meter();
        let ((), rss_peak_mib) = with_memory(|| process_resident_mib(process), work).await?;
        Ok(Self {
            cost: meter.read(),
            rss_peak_mib,
        })
    }

    pub(super) fn describe(self, program: &str, rows: u64) -> String {
        let Self { cost, rss_peak_mib } = self;
        let (rate, seconds, cpu) = (cost.rate(rows), cost.seconds, cost.cpu_seconds);
        format!(
            "{program:10} {rate:8.0} rows/s in {seconds:.2} s, {cpu:.2} s of CPU, \
             {rss_peak_mib:.0} MiB"
        )
    }
}

/// A sink's destination and options.
#[derive(Debug, Default)]
pub(super) struct Destination {
    pub(super) url: String,
    /// The entry of `[sinks] allow` for the URL.
    pub(super) allowed: String,
    pub(super) password_file: Option<PathBuf>,
    /// Each as `NAME=VALUE`.
    pub(super) options: Vec<String>,
}

/// A node with a source for the benchmark's publication. It is killed on drop.
#[derive(Debug)]
pub(super) struct Pipeline<'a> {
    setup: Setup<'a>,
    pub(super) node: Node,
    channel: Channel,
    _folder: Folder,
}

impl<'a> Pipeline<'a> {
    /// Starts the node, and waits until the source and the sink, if any, are running.
    pub(super) async fn start(setup: Setup<'a>, to: Option<&Destination>) -> anyhow::Result<Self> {
        let folder = setup.bench.folder()?;
        let secrets = Vec::from_iter(to.and_then(Destination::password));
        let allowed = Vec::from_iter(to.map(|it| &it.allowed));
        // A JSON array of strings is also a TOML array.
        let (secrets, allowed) = (json!(secrets), json!(allowed));
        let config = format!("secrets = {secrets}\n[sinks]\nallow = {allowed}");
        let node = nodes::setup(&folder)?.config(&config).start().await?;
        let source = SourceDefinition {
            slot: SLOT.to_owned(),
            publication: PUBLICATION.to_owned(),
            reader: setup.args.reader.as_str().to_owned(),
            ..setup.database.source(STREAM, &[])
        };
        admin_calls::add_source(&node.address(), source).await?;
        node.until_state(STREAM, "following").await?;
        let pipeline = Self {
            setup,
            channel: node.admin_channel()?,
            node,
            _folder: folder,
        };
        if let Some(to) = to {
            pipeline.add_sink(to).await?;
        }
        Ok(pipeline)
    }

    async fn add_sink(&self, to: &Destination) -> anyhow::Result<()> {
        let mut options = SinkOptions::default();
        options.set("to", &to.url)?;
        if let Some(password) = to.password() {
            options.set("password", &password)?;
        }
        options.assign(&to.options)?;
        options.assign(&self.setup.args.option)?;
        let request = AddSinkRequest {
            name: SINK.to_owned(),
            source: STREAM.to_owned(),
            options: options.into_map(),
            ..AddSinkRequest::default()
        };
        admin_calls::add_sink(&self.node.address(), request).await?;
        self.until(|sink| sink.state() == SinkState::Running).await
    }

    pub(super) fn process(&self) -> anyhow::Result<u32> {
        self.node.process().context("the node is not running")
    }

    /// Stops reading the source, so that a backlog can build up in the WAL.
    pub(super) async fn pause_source(&self) -> anyhow::Result<()> {
        let name = STREAM.to_owned();
        let mut client = AdminClient::new(self.channel.clone());
        client.pause_source(PauseSourceRequest { name }).await?;
        self.node.until_state(STREAM, "paused").await.map(drop)
    }

    pub(super) async fn resume_source(&self) -> anyhow::Result<()> {
        let request = ResumeSourceRequest {
            name: STREAM.to_owned(),
            accept_gap: false,
        };
        let mut client = AdminClient::new(self.channel.clone());
        Ok(client.resume_source(request).await.map(drop)?)
    }

    /// Registers the source itself as the dump source.
    pub(super) async fn add_dump_source(&self) -> anyhow::Result<()> {
        let replica = ReplicaDefinition {
            name: "primary".to_owned(),
            source: STREAM.to_owned(),
            url: self.setup.database.url.clone(),
            kind: "source".to_owned(),
            ..ReplicaDefinition::default()
        };
        Ok(admin_calls::add_replica(&self.node.address(), replica).await?)
    }

    pub(super) async fn start_dump(&self) -> anyhow::Result<()> {
        let request = ResyncSinkRequest {
            name: SINK.to_owned(),
            ..ResyncSinkRequest::default()
        };
        let mut client = SinkServiceClient::new(self.channel.clone());
        Ok(client.resync_sink(request).await.map(drop)?)
    }

    /// Returns the sink's status. Fails if it has an error, because a retry would distort a timing.
    async fn sink(&self) -> anyhow::Result<Sink> {
        let name = SINK.to_owned();
        let mut client = SinkServiceClient::new(self.channel.clone());
        let response = client.get_sink(GetSinkRequest { name }).await?;
        let sink = response.into_inner().sink.context("the sink is missing")?;
        if let Some(error) = sink.error.as_ref().or(sink.resync_error.as_ref()) {
            bail!("the sink has failed: {} {}", error.code, error.text);
        }
        Ok(sink)
    }

    /// Polls the sink until `is_done`, for as long as it makes progress.
    pub(super) async fn until(&self, is_done: impl Fn(&Sink) -> bool) -> anyhow::Result<()> {
        let (mut rows, mut since) = (0, Instant::now());
        loop {
            let sink = self.sink().await?;
            if is_done(&sink) {
                return Ok(());
            }
            if sink.rows > rows {
                (rows, since) = (sink.rows, Instant::now());
            }
            ensure!(
                since.elapsed() < STALL_TIMEOUT,
                "the sink has stalled after {rows} rows; {}",
                self.node.log_tail()
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the sink fails, and returns the error.
    pub(super) async fn failure(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.sink().await {
                return error;
            }
            sleep(FAILURE_POLL_INTERVAL).await;
        }
    }

    /// Stops the node and drops its slot.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.node.stop().await?;
        self.setup.database.drop_slot(SLOT).await
    }
}

impl Destination {
    fn password(&self) -> Option<String> {
        let file = self.password_file.as_ref();
        file.map(|file| format!("file:{}", file.display()))
    }
}
