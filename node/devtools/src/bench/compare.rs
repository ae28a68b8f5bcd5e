//! `bench compare`: detects a performance difference between two builds on a noisy machine.
//!
//! Both builds run the same benchmark in pairs, in alternating order, so that drift affects them
//! equally. The median of the pairs' ratios and its confidence interval depend only on ranks, so
//! one outlier barely moves either.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, ensure};
use clap::Args;
use serde_json::Value;
use tokio::process::Command;

use super::{context::Bench, measure::Spread, report::Report};

/// Maximum probability, for each side, that the true ratio is outside the interval.
const TAIL_PROBABILITY: f64 = 0.025;

/// Arguments of `bench compare`.
#[derive(Args, Debug)]
pub(super) struct CompareArgs {
    /// The baseline binary.
    #[arg(value_name = "FILE")]
    old: PathBuf,
    /// The binary to compare with the baseline.
    #[arg(value_name = "FILE")]
    new: PathBuf,
    /// Number of paired runs; at least 6 are needed for a significant result.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(6..=1_000))]
    pairs: u32,
    /// Field of the benchmark's JSON output to compare; separate nested fields with dots, as in insert_1.rate.
    #[arg(long, default_value = "rate")]
    figure: String,
    /// The benchmark to run, with its options.
    #[arg(last = true, default_values = ["capture", "--runs", "1"])]
    measurement: Vec<String>,
}

pub(super) async fn run(args: &CompareArgs, bench: &Bench) -> anyhow::Result<Report> {
    let (mut ratios, data) = (Vec::new(), &bench.data);
    for pair in 1..=args.pairs {
        bench.step(format!("pair {pair} of {}", args.pairs));
        let (old, new) = (figure(args, &args.old, data), figure(args, &args.new, data));
        let (old, new) = if pair % 2 == 1 {
            (old.await?, new.await?)
        } else {
            let new = new.await?;
            (old.await?, new)
        };
        bench.result(&format!("{}: {old:.2} before, {new:.2} now", args.figure));
        ratios.push(new / old);
    }
    let interval = interval(ratios).context("too few pairs")?;
    let verdict = match interval {
        Spread { min, .. } if min > 1.0 => "higher",
        Spread { max, .. } if max < 1.0 => "lower",
        Spread { .. } => "not told apart",
    };
    let report = Report::new("compare")
        .param("figure", args.figure.as_str())
        .runs(args.pairs);
    let mut report = report.spread("ratio_interval", interval);
    report.line(&args.figure, verdict.to_owned(), "");
    report.field("verdict", verdict);
    Ok(report)
}

async fn figure(args: &CompareArgs, program: &Path, data: &Path) -> anyhow::Result<f64> {
    let (mut command, name) = (
        Command::new(std::path::absolute(program)?),
        program.display(),
    );
    command
        .arg("bench")
        .args(&args.measurement)
        .args(["-o", "json", "--data"])
        .arg(data);
    let ended = command
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await;
    let ended = ended.with_context(|| format!("run {name}"))?;
    ensure!(
        ended.status.success(),
        "{name} failed: {}",
        String::from_utf8_lossy(&ended.stderr)
    );
    let report: Value = serde_json::from_slice(&ended.stdout)
        .with_context(|| format!("read the report of {name}"))?;
    positive_field(&report, &args.figure).with_context(|| {
        format!(
            "--figure {} is not a positive number in {report}",
            args.figure
        )
    })
}

/// Looks up a path of field names that are separated by dots.
fn positive_field(report: &Value, path: &str) -> Option<f64> {
    let field = path.split('.').try_fold(report, |it, name| it.get(name))?;
    field.as_f64().filter(|it| *it > 0.0)
}

/// Returns the median's confidence interval, by dropping as many values at each end as the sign
/// test allows.
fn interval(mut values: Vec<f64>) -> Option<Spread> {
    values.sort_by(f64::total_cmp);
    let count = values.len();
    let (mut chance, mut sum) = (0.5_f64.powf(count as f64), 0.0);
    let is_rare = |below: &usize| {
        sum += chance;
        chance *= (count - below) as f64 / (below + 1) as f64;
        sum <= TAIL_PROBABILITY
    };
    let left_out = (0..count).take_while(is_rare).last()?;
    Spread::of(values.get(left_out..count - left_out)?.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_may_be_nested() {
        let report = serde_json::json!({"rate": 2, "lost": 0, "insert_1": {"rate": 3.5}});
        let found = ["rate", "insert_1.rate", "insert_1", "lost", "rate.x"];
        let found = found.map(|path| positive_field(&report, path));
        assert_eq!(found, [Some(2.0), Some(3.5), None, None, None]);
    }

    #[test]
    fn the_interval_has_the_ranks_of_the_sign_test() {
        let ranks = |count: u32| {
            interval((1..=count).rev().map(f64::from).collect()).map(|it| (it.min, it.max))
        };
        assert_eq!(
            [5, 6, 9, 20].map(ranks),
            [None, Some((1.0, 6.0)), Some((2.0, 8.0)), Some((6.0, 15.0))]
        );
    }
}
