//! `bench capture --mode sustained`: the highest rate of committed changes at which a reader's lag
//! stays below a second.
//!
//! The readers run one at a time. A short probe estimates each reader's rate. A rate counts only if
//! it is sustained for the whole trial. The first measurement has no reader and shows how fast
//! PostgreSQL can commit.

mod backlog;
mod load;
mod reader;
mod search;

use std::{os::unix::fs::MetadataExt as _, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use clap::Args;
use pgcapture_engine::slot::reader_choice::ReaderMode;
use serde_json::{Map, Value, json};

use self::{
    load::Pace,
    reader::{Environment, Reader, ReaderKind, SETTINGS},
    search::{Limit, Search},
};
use super::{
    context::Bench,
    database::{Database, DatabaseArgs, RUN_SLOT},
    peer::{self, RECEIVER},
    replica::SUBSCRIPTION,
    report::{NOTES, Report, value_name},
    workload::{SCHEMA, Table},
};

/// A probe lasts 1/N of a trial.
const PROBE_PART: u32 = 8;

/// A JVM is slow until its JIT has warmed up. An external program is therefore probed again, for
/// 1/`WARM_UP_PART` of a trial and at most `WARM_UPS_MAX` times, as long as it speeds up by a
/// factor of `WARM_UP_GAIN`.
const WARM_UP_PART: u32 = 4;
const WARM_UPS_MAX: u32 = 6;
const WARM_UP_GAIN: f64 = 1.15;

/// Options for sustained mode only.
#[derive(Args, Debug)]
pub(super) struct SustainedArgs {
    /// In sustained mode, the seconds for which a rate must hold.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// In sustained mode, an external reader to measure as well (repeatable).
    ///
    /// The program is run with a URL, a slot and a publication as arguments. It must print its
    /// running count of changes, one number per line.
    #[arg(long = "peer", value_name = "NAME=PROGRAM", value_parser = named_program)]
    peers: Vec<(String, PathBuf)>,
    /// In sustained mode, measure only these readers: nobody, log, slot, pg_recvlogical,
    /// subscription, or names given with --peer.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
}

impl SustainedArgs {
    pub(super) const fn names_readers(&self) -> bool {
        !self.peers.is_empty() || !self.only.is_empty()
    }
}

fn named_program(text: &str) -> Result<(String, PathBuf), &'static str> {
    let parts = text.split_once('=');
    let parts = parts.filter(|(name, program)| !name.is_empty() && !program.is_empty());
    let (name, program) = parts.ok_or("write it as NAME=PROGRAM")?;
    Ok((name.to_owned(), program.into()))
}

/// Parameters of the benchmark.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) args: &'a SustainedArgs,
    pub(super) database: &'a DatabaseArgs,
    /// `None` measures both the WAL reader and the slot.
    pub(super) reader: Option<ReaderMode>,
    pub(super) table: Table,
    pub(super) transaction_rows: u64,
    /// Maximum changes per trial.
    pub(super) rows_max: Option<u64>,
}

impl Plan<'_> {
    fn readers(&self) -> anyhow::Result<Vec<(&str, ReaderKind)>> {
        let both = vec![ReaderMode::Log, ReaderMode::Slot];
        let ours = self.reader.map_or(both, |reader| vec![reader]);
        let mut all = vec![("nobody", ReaderKind::Nobody)];
        all.extend(
            ours.iter()
                .map(|spec| (spec.as_str(), ReaderKind::Ours(*spec))),
        );
        all.extend([
            (RECEIVER, ReaderKind::Receiver),
            (SUBSCRIPTION, ReaderKind::Subscription),
        ]);
        for (name, program) in &self.args.peers {
            let is_new = all.iter().all(|(known, _)| known != name);
            ensure!(is_new, "two readers are named {name}");
            all.push((name, ReaderKind::Program(program.clone())));
        }
        let names: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
        let only = &self.args.only;
        for name in only {
            let is_known = names.contains(&name.as_str());
            ensure!(is_known, "--only accepts {}, not {name}", names.join(", "));
        }
        all.retain(|(name, _)| only.is_empty() || only.iter().any(|wanted| wanted == name));
        Ok(all)
    }
}

pub(super) async fn run(plan: &Plan<'_>, bench: &Bench) -> anyhow::Result<Report> {
    let readers = plan.readers()?;
    bench.step("starting PostgreSQL");
    let database = Database::open(plan.database, &SETTINGS).await?;
    let server = database.server.as_ref();
    let stage = Environment {
        database: &database,
        server: server
            .context("sustained mode overloads the server and fills its disk: omit --url")?,
        bench,
        table: plan.table,
        transaction_rows: plan.transaction_rows,
    };
    if stage.server.data().metadata()?.dev() == bench.data.metadata()?.dev() {
        bench.result("the server's write bursts will delay pgcapture's disk syncs: set TMPDIR to a different \
                      disk from --data");
    }
    let mut setup = plan.table.setup_appending(plan.transaction_rows);
    // The Go pgcapture expects the publication to have the slot's name.
    setup.push(format!(
        "CREATE PUBLICATION {RUN_SLOT} FOR TABLE {SCHEMA}.t WITH (publish = 'insert')"
    ));
    database.run(&setup).await?;
    let mut found = Vec::new();
    for (name, kind) in readers {
        if kind == ReaderKind::Receiver && !peer::is_available(&database).await {
            bench.result("pg_recvlogical was not found and is skipped (see --pg-bin)");
            continue;
        }
        let search = match Box::pin(search(plan, &stage, name, &kind)).await {
            // A failing external program must not discard the other readers' results.
            Err(error) if matches!(kind, ReaderKind::Program(_)) => Err(format!("{error:#}")),
            search => Ok(search.with_context(|| format!("measure {name}"))?),
        };
        found.push(ReaderResult { name, kind, search });
    }
    let report = Report::new("capture")
        .param("mode", "sustained")
        .param("table", value_name(plan.table))
        .param("transaction_rows", plan.transaction_rows)
        .param("seconds", plan.args.seconds)
        .param("writers", load::writers());
    Ok(add_results(database.add_to_report(report, 1), &found))
}

async fn search(
    plan: &Plan<'_>,
    stage: &Environment<'_>,
    name: &str,
    who: &ReaderKind,
) -> anyhow::Result<Search> {
    let bench = stage.bench;
    let time = Duration::from_secs(plan.args.seconds);
    let rate_max = plan.rows_max.map_or(f64::INFINITY, |rows| rows as f64) / time.as_secs_f64();
    let part = |part| Pace {
        rate: rate_max,
        time: time / part,
    };
    let mut reader = Reader::start(who, stage).await?;
    let mut estimate = rate_max;
    if *who != ReaderKind::Nobody {
        bench.step(format!("{name}: estimating"));
        load::wait_until_ready(stage, &mut reader).await?;
        estimate = load::probe(stage, &mut reader, part(PROBE_PART)).await?;
    }
    if matches!(who, ReaderKind::Program(_)) {
        for _ in 0..WARM_UPS_MAX {
            bench.step(format!("{name}: warming up, {estimate:.0} changes/s"));
            let before = estimate;
            estimate = load::probe(stage, &mut reader, part(WARM_UP_PART)).await?;
            if estimate < before * WARM_UP_GAIN {
                break;
            }
        }
    }
    let mut search = Search::new(estimate, rate_max);
    while let Some(rate) = search.next_rate() {
        bench.step(match rate.is_finite() {
            true => format!("{name}: trying {rate:.0} changes/s"),
            false => format!("{name}: writing as fast as possible"),
        });
        reader = reader.reset(stage).await?;
        load::wait_until_ready(stage, &mut reader).await?;
        let trial = load::trial(stage, &mut reader, Pace { rate, time }).await?;
        let end = match trial.failed_by {
            None => "sustained for",
            Some(Limit::Disk) => "filled the disk after",
            Some(_) => "failed after",
        };
        bench.result(&format!(
            "{name:15} {:9.0} changes/s {end} {:.1} s, lag at most {:.2} s",
            trial.committed, trial.seconds, trial.lag_seconds_max
        ));
        search.trials.push(trial);
    }
    reader.stop().await?;
    Ok(search)
}

/// The result for one reader.
struct ReaderResult<'a> {
    name: &'a str,
    kind: ReaderKind,
    search: Result<Search, String>,
}

impl ReaderResult<'_> {
    fn rate(&self) -> Option<f64> {
        Some(self.search.as_ref().ok()?.best()?.committed)
    }

    /// Returns the table note and the JSON value.
    fn summary(&self, peer_rate: Option<f64>) -> (String, Value) {
        let search = match &self.search {
            Ok(search) => search,
            Err(error) => return (format!("not measured: {error}"), json!({ "error": error })),
        };
        let ratio = self.rate().zip(peer_rate).map(|(rate, peer)| rate / peer);
        let best = search.best().filter(|_| self.kind != ReaderKind::Nobody);
        let lag = best.map(|best| best.lag_seconds_max);
        let limit = match (search.limit(), search.failed()) {
            (Limit::Reader, Some(failed)) => format!("fell behind at {:.0}", failed.committed),
            (Limit::Writers, _) => "the writers were the limit".to_owned(),
            (Limit::Disk, _) => "free disk space was the limit".to_owned(),
            _ => "no higher rate was tried".to_owned(),
        };
        let mut notes = Vec::from_iter(ratio.map(|ratio| format!("ratio {ratio:.2}")));
        notes.extend(lag.map(|lag| format!("lag at most {lag:.2} s")));
        notes.push(limit);
        let fields = json!({
            "rate": self.rate(),
            "ratio": ratio,
            "lag_seconds_max": lag,
            "limit": search.limit(),
            "trials": search.trials,
        });
        (notes.join(", "), fields)
    }
}

fn add_results(mut report: Report, found: &[ReaderResult<'_>]) -> Report {
    report.third_column = NOTES;
    let peer = found.iter().find(|one| one.kind == ReaderKind::Receiver);
    let peer_rate = peer.and_then(ReaderResult::rate);
    // Report the first pgcapture reader under the same JSON keys as the other modes use.
    let ours = found
        .iter()
        .find(|one| matches!(one.kind, ReaderKind::Ours(_)));
    if let Some((ours, rate)) = ours.zip(ours.and_then(ReaderResult::rate)) {
        report.field("reader", ours.name);
        report.field("rate", rate);
        if let Some(peer_rate) = peer_rate {
            report.field("peer", RECEIVER);
            report.field("peer_rate", peer_rate);
            report.field("ratio", rate / peer_rate);
        }
    }
    let mut readers = Map::new();
    for one in found {
        let (note, fields) = one.summary(peer_rate);
        let rate = one
            .rate()
            .map_or("-".to_owned(), |rate| format!("{rate:.0}"));
        report.line(&format!("{}, per second", one.name), rate, note);
        readers.insert(one.name.to_owned(), fields);
    }
    report.field("readers", readers);
    report
}
