//! The modes `kafka` and `latency`: pgcapture and Debezium write to the same broker in turn.
//!
//! Both read the same backlog from the WAL. Our timing starts before the paused source is resumed.
//! Debezium's starts at its first record in Kafka, so it excludes the start of the connector. Both
//! end when a `read_committed` consumer has the last record.

use anyhow::ensure;
use pgcapture_harness::targets::{kafka::Kafka, observer::Observer};
use serde_json::json;

use super::{
    args::Mode,
    debezium::{DEBEZIUM, Debezium},
    pipeline::{Destination, Pipeline, Setup, TRANSACTION_ROWS, Usage},
};
use crate::bench::{
    context::rounds,
    latency::WARM_UP_SECONDS,
    measure::CpuScope,
    report::{Figures, Report},
    workload::{SCHEMA, Table},
    writer,
};

pub(super) async fn run(setup: Setup<'_>) -> anyhow::Result<Report> {
    let Setup { args, bench, .. } = setup;
    bench.step("starting Kafka");
    let kafka = Kafka::start_optimized().await?;
    let debezium = Debezium::start(setup, &kafka).await?;
    let is_latency = args.mode == Mode::Latency;
    let heap_mib = debezium.as_ref().map(|_| args.debezium_heap_mib);
    let report = setup
        .report()
        .param("rows", (!is_latency).then(|| setup.backlog_changes()))
        .param(
            "transaction_rows",
            if is_latency { 1 } else { TRANSACTION_ROWS },
        )
        .param("written_rate", is_latency.then_some(args.rate))
        .param("seconds", is_latency.then_some(args.seconds))
        .param("partitions", args.partitions)
        .param("peer_heap_mib", heap_mib);
    let mut report = setup.database.add_to_report(report, args.runs);
    let chosen = args.debezium_schema.or(is_latency.then_some(true));
    for (name, has_schema) in [("with_schema", true), ("without_schema", false)] {
        if chosen.is_some_and(|chosen| chosen != has_schema) {
            continue;
        }
        let (mut counted, mut uncounted) = (Figures::with_baseline(DEBEZIUM), Figures::default());
        let warm_up = rounds(args.warm_up).map(|it| (false, format!("warm-up {}", it.1)));
        let all = warm_up.chain(rounds(args.runs).map(|it| (true, it.1)));
        for (number, (is_counted, title)) in all.enumerate() {
            bench.result(&format!("{name}, {title}"));
            let round = Round {
                setup,
                kafka: &kafka,
                debezium: debezium.as_ref(),
                has_schema,
                prefix: format!("ours-{name}-{number}"),
                peer_prefix: format!("peer-{name}-{number}"),
            };
            let figures = if is_counted {
                &mut counted
            } else {
                &mut uncounted
            };
            Box::pin(round.run(figures)).await?;
        }
        report = report.comparison(name, &counted);
    }
    Ok(report)
}

fn topic(prefix: &str) -> String {
    format!("{prefix}.{SCHEMA}.t")
}

#[derive(Debug)]
struct Round<'a> {
    setup: Setup<'a>,
    kafka: &'a Kafka,
    debezium: Option<&'a Debezium<'a>>,
    has_schema: bool,
    /// pgcapture's topic prefix. It is as long as `peer_prefix`, because the prefix adds to each record's size.
    prefix: String,
    peer_prefix: String,
}

impl Round<'_> {
    async fn run(&self, figures: &mut Figures) -> anyhow::Result<()> {
        self.setup.bench.step("starting a node");
        self.setup.database.prepare(Table::Narrow).await?;
        let partitions = self.setup.args.partitions.into();
        self.kafka
            .create_topic(&topic(&self.prefix), partitions, &[])
            .await?;
        if self.debezium.is_some() {
            let topic = topic(&self.peer_prefix);
            self.kafka.create_topic(&topic, partitions, &[]).await?;
        }
        let to = Destination {
            url: self.kafka.url(&self.prefix),
            allowed: self.kafka.url(&self.prefix),
            options: vec![format!("debezium_schema={}", self.has_schema)],
            ..Destination::default()
        };
        let pipeline = Pipeline::start(self.setup, Some(&to)).await?;
        if self.setup.args.mode == Mode::Latency {
            self.our_latency(pipeline, figures).await?;
            return self.peer_latency(figures).await;
        }
        let ours = self.our_backlog(pipeline, figures).await?;
        self.peer_backlog(ours, figures).await
    }

    /// Starts a consumer that responds at the backlog's first record, and at its last.
    async fn watch(&self, prefix: &str) -> anyhow::Result<Observer> {
        let (count, last_id) = (self.setup.backlog_changes(), self.setup.args.rows());
        let arguments = json!({"count": count, "last_id": last_id});
        Observer::start(self.kafka, &topic(prefix), "watch", arguments).await
    }

    async fn our_backlog(
        &self,
        pipeline: Pipeline<'_>,
        figures: &mut Figures,
    ) -> anyhow::Result<Usage> {
        let (bench, changes) = (self.setup.bench, self.setup.backlog_changes());
        pipeline.pause_source().await?;
        bench.step(format!("writing {changes} changes"));
        self.setup.write_backlog().await?;
        bench.step("pgcapture");
        let mut observer = self.watch(&self.prefix).await?;
        let broker = CpuScope::Processes(Vec::from_iter(self.kafka.process())).meter();
        let server = self.setup.database.meter();
        let work = async {
            pipeline.resume_source().await?;
            observer.response().await?;
            observer.response().await.map(drop)
        };
        let usage = tokio::select! {
            usage = Usage::of(pipeline.process()?, work) => usage?,
            error = pipeline.failure() => return Err(error),
        };
        let broker = broker.read().per_million(changes);
        figures.record("kafka_cpu_seconds_per_million", broker);
        if let Some(server) = server {
            let server = server.read().per_million(changes);
            figures.record("server_cpu_seconds_per_million", server);
        }
        pipeline.stop().await?;
        let bytes = self.verify(&self.prefix, changes, self.setup.backlog_keys());
        figures.record("record_bytes", bytes.await?);
        figures.ours.push(usage.cost.rate(changes));
        figures.record("cpu_seconds_per_million", usage.cost.per_million(changes));
        figures.record("rss_peak_mib", usage.rss_peak_mib);
        bench.result(&usage.describe("pgcapture", changes));
        Ok(usage)
    }

    async fn peer_backlog(&self, ours: Usage, figures: &mut Figures) -> anyhow::Result<()> {
        let Some(debezium) = self.debezium else {
            return Ok(());
        };
        let (prefix, changes) = (&self.peer_prefix, self.setup.backlog_changes());
        self.setup.bench.step(DEBEZIUM);
        let mut observer = self.watch(prefix).await?;
        debezium.capture(prefix, self.has_schema).await?;
        let work = async {
            observer.response().await?;
            let last = async { observer.response().await.map(drop) };
            Usage::of(debezium.process(), last).await
        };
        let usage = tokio::select! {
            usage = work => usage?,
            error = debezium.failure(prefix) => return Err(error),
        };
        debezium.stop(prefix).await?;
        let bytes = self.verify(prefix, changes, self.setup.backlog_keys());
        figures.record("peer_record_bytes", bytes.await?);
        figures.theirs.push(usage.cost.rate(changes));
        let cpu = usage.cost.per_million(changes);
        figures.record("peer_cpu_seconds_per_million", cpu);
        figures.record("peer_rss_peak_mib", usage.rss_peak_mib);
        figures.record("rss_ratio", ours.rss_peak_mib / usage.rss_peak_mib);
        self.setup.bench.result(&usage.describe(DEBEZIUM, changes));
        Ok(())
    }

    /// Reads a whole topic, and fails unless it has this many records and distinct keys. Returns
    /// the mean size of a record's key and value.
    async fn verify(&self, prefix: &str, records: u64, keys: u64) -> anyhow::Result<f64> {
        let topic = topic(prefix);
        self.setup.bench.step(format!("checking {topic}"));
        let mut observer = Observer::start(self.kafka, &topic, "totals", json!({})).await?;
        let [found, found_keys, bytes]: [u64; 3] =
            serde_json::from_value(observer.response().await?)?;
        ensure!(
            (found, found_keys) == (records, keys),
            "{topic} has {found} records with {found_keys} keys instead of {records} with {keys}"
        );
        Ok(bytes as f64 / records as f64)
    }

    /// Returns the number of transactions of a latency round, including its warm-up.
    fn transactions(&self) -> u64 {
        u64::from(self.setup.args.rate) * (self.setup.args.seconds + WARM_UP_SECONDS)
    }

    /// Writes at the given rate. Returns the p50, p99 and maximum latency in milliseconds.
    async fn paced(&self, program: &str, prefix: &str) -> anyhow::Result<[f64; 3]> {
        let (rate, count) = (self.setup.args.rate, self.transactions());
        self.setup.bench.step(program);
        let arguments = json!({"count": count, "skipped": u64::from(rate) * WARM_UP_SECONDS});
        let mut observer =
            Observer::start(self.kafka, &topic(prefix), "latency", arguments).await?;
        let mut writer = writer::start(self.setup.database, rate, count).await?;
        let written_rate = count as f64 / writer.response::<f64>().await?;
        let [p50, p99, max]: [f64; 3] = serde_json::from_value(observer.response().await?)?;
        writer.end().await?;
        self.setup.bench.result(&format!(
            "{program:10} {written_rate:.0} transactions/s: p50 {p50:.2} ms, p99 {p99:.2} ms, \
             max {max:.2} ms"
        ));
        self.verify(prefix, count, count).await?;
        Ok([p50, p99, max])
    }

    async fn our_latency(
        &self,
        pipeline: Pipeline<'_>,
        figures: &mut Figures,
    ) -> anyhow::Result<()> {
        let meter = CpuScope::Processes(vec![pipeline.process()?]).meter();
        let latency = tokio::select! {
            latency = self.paced("pgcapture", &self.prefix) => latency?,
            error = pipeline.failure() => return Err(error),
        };
        let cpu = meter.read().per_million(self.transactions());
        figures.record("cpu_seconds_per_million", cpu);
        for (name, ms) in ["p50_ms", "p99_ms", "max_ms"].into_iter().zip(latency) {
            figures.record(name, ms);
        }
        pipeline.stop().await
    }

    async fn peer_latency(&self, figures: &mut Figures) -> anyhow::Result<()> {
        let Some(debezium) = self.debezium else {
            return Ok(());
        };
        let prefix = &self.peer_prefix;
        self.setup.database.prepare(Table::Narrow).await?;
        debezium.capture(prefix, self.has_schema).await?;
        let work = async {
            debezium.until_streaming().await?;
            let meter = CpuScope::Processes(vec![debezium.process()]).meter();
            anyhow::Ok((self.paced(DEBEZIUM, prefix).await?, meter.read()))
        };
        let (latency, cost) = tokio::select! {
            measured = work => measured?,
            error = debezium.failure(prefix) => return Err(error),
        };
        let cpu = cost.per_million(self.transactions());
        figures.record("peer_cpu_seconds_per_million", cpu);
        let names = ["peer_p50_ms", "peer_p99_ms", "peer_max_ms"];
        for (name, ms) in names.into_iter().zip(latency) {
            figures.record(name, ms);
        }
        debezium.stop(prefix).await
    }
}
