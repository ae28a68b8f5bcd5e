//! The mode `encoding`: the CPU time for encoding each change's key and event as JSON.
//!
//! This process reads a backlog from a node as a sink does, and hands each batch to the sinks'
//! encoders. Only the encoders are timed. Each batch is encoded once for every round and format, so
//! that the backlog does not have to fit in memory.

use std::{hint::black_box, time::Duration};

use anyhow::{Context as _, anyhow, ensure};
use bytes::BufMut as _;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::Options,
    lsn::PgTime,
    sink::{
        collector::{Collecting, Collector},
        event::{Body, Event},
        frames,
        settings::{Format, Settings},
        stamp::Writer,
    },
};
use pgcapture_harness::Capture;
use pgcapture_proto::pgcapture::CaptureMessage;
use pgcapture_sinks::{
    definition::kind_of,
    format::{self, Encoder, Output, Unencodable},
    sink::{Names, Secrets, Target},
};
use prost::Message as _;

use super::pipeline::{Pipeline, Setup, TRANSACTION_ROWS};
use crate::bench::{
    measure::{Cost, thread_cpu},
    node_side::STREAM,
    report::{Figures, Report},
    workload::Table,
};

/// Each format's name in the results, and whether it has Debezium's schema part.
const FORMATS: [(&str, Format, bool); 3] = [
    ("json", Format::Json, false),
    ("debezium_with_schema", Format::Debezium, true),
    ("debezium_without_schema", Format::Debezium, false),
];

/// A dummy destination, used only to get the settings of a Kafka sink. Nothing connects to it.
const DESTINATION: &str = "kafka://127.0.0.1/bench";

/// An encoder, and its CPU time in each round.
struct Timed {
    encoder: Box<dyn Encoder>,
    rounds: Vec<Duration>,
    /// The size of the keys and events of all rounds.
    bytes: usize,
}

impl Timed {
    fn new(settings: &Settings, format: Format, has_debezium_schema: bool, runs: u32) -> Self {
        let target = Target {
            url: settings.to.clone(),
            format,
            has_debezium_schema,
            options: Options::new(),
            secrets: Secrets::default(),
            names: Names {
                sink: STREAM.to_owned(),
                source: STREAM.to_owned(),
                database: "postgres".to_owned(),
            },
            writer: Writer {
                id: STREAM.to_owned(),
                epoch: Epoch(1),
                takes_over: false,
            },
        };
        Self {
            encoder: format::encoder(&target, STREAM),
            rounds: vec![Duration::ZERO; runs as usize],
            bytes: 0,
        }
    }

    fn encode(&mut self, events: &[Event]) -> Result<(), Unencodable> {
        let now = events.first().and_then(|it| it.commit_time);
        let (now, mut out) = (now.unwrap_or(PgTime(0)), Output::default());
        for round in &mut self.rounds {
            let started = thread_cpu();
            for event in events {
                out.clear();
                if let Body::Row(row) = &event.body {
                    self.encoder.key(&row.table, row.cells(), &mut out)?;
                }
                self.encoder.event(event, now, &mut out)?;
                self.bytes += black_box(&out).len();
            }
            *round += thread_cpu().saturating_sub(started);
        }
        Ok(())
    }

    fn figures(&self, changes: u64) -> Figures {
        let mut figures = Figures::default();
        for round in &self.rounds {
            let cost = Cost {
                seconds: round.as_secs_f64(),
                cpu_seconds: round.as_secs_f64(),
            };
            figures.ours.push(cost.rate(changes));
            figures.record("cpu_seconds_per_million", cost.per_million(changes));
        }
        let records = changes as f64 * self.rounds.len() as f64;
        figures.record("record_bytes", self.bytes as f64 / records);
        figures
    }
}

pub(super) async fn run(setup: Setup<'_>) -> anyhow::Result<Report> {
    let (changes, runs) = (setup.backlog_changes(), setup.args.runs);
    setup.bench.step(format!("writing {changes} changes"));
    setup.database.prepare(Table::Narrow).await?;
    let pipeline = Pipeline::start(setup, None).await?;
    let settings = Settings::parse(&Options::from([("to".into(), DESTINATION.into())]))?;
    let fields = settings.session_parameters(true).fields;
    let parameters = Vec::from_iter(fields.iter().map(|it| (it.0.as_str(), it.1.clone())));
    let mut capture = pipeline.node.join(STREAM, &parameters).await?;
    setup.write_backlog().await?;

    setup.bench.step("encoding");
    let mut formats = FORMATS.map(|it| Timed::new(&settings, it.1, it.2, runs));
    let kind = kind_of(&settings.to).context("this build has no Kafka sink")?;
    let collecting = Collecting {
        settings,
        batching: kind.batching,
        follows_schemas: kind.follows_schemas,
        fills_unchanged: kind.fills_unchanged,
        mask_key: None,
    };
    let (mut collector, mut count) = (Collector::new(collecting, None), 0);
    while count < changes {
        receive(&mut capture, &mut collector).await?;
        while let Some(work) = collector.take(Duration::MAX)? {
            count += work.batch.events.len() as u64;
            for timed in &mut formats {
                let encoded = timed.encode(&work.batch.events);
                encoded.map_err(|Unencodable(reason)| anyhow!("cannot encode a row: {reason}"))?;
            }
        }
    }
    ensure!(count == changes, "got {count} changes instead of {changes}");
    drop(capture);
    pipeline.stop().await?;

    let report = setup.report().param("rows", changes);
    let report = report.param("transaction_rows", TRANSACTION_ROWS);
    let mut report = setup.database.add_to_report(report, runs);
    for ((name, ..), timed) in FORMATS.iter().zip(&formats) {
        report = report.comparison(name, &timed.figures(changes));
    }
    Ok(report)
}

/// Hands the next message to the collector, and acknowledges it.
async fn receive(capture: &mut Capture, collector: &mut Collector) -> anyhow::Result<()> {
    let message = capture.next().await?;
    let last = message.batch.as_ref().and_then(|it| it.messages.last());
    let last: &CaptureMessage = last.unwrap_or(&message);
    if last.checkpoint.is_some() {
        capture.ack_up_to(last).await?;
    }
    // A gRPC frame: no compression, the length and the message.
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len().try_into()?);
    message.encode(&mut frame)?;
    let delivery = frames::parse(&frame.into())?;
    if collector.lacks_types(&delivery) {
        // The table has only built-in types.
        collector.add_types(Vec::new());
    }
    collector.push(&delivery, Duration::ZERO);
    Ok(())
}
