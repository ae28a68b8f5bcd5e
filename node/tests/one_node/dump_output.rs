//! Observability of dumps: log events, metrics and the progress bar on a terminal.

use pgcapture_harness::{Capture, CommandOutput, Harness, Node, Result};
use serde_json::json;
use tokio::process::Command;

use super::dumps::{
    RANGES, harness_with_rows, is_dump_row, ranges, replica, start_dump, until_metrics,
};
use crate::PROGRAM;

/// Consumes everything, requeueing the first row once.
async fn take_all(consumer: &mut Capture) -> Result<()> {
    let first = consumer.next().await?;
    assert!(is_dump_row(&first));
    consumer.requeue(&first, "the index is away").await?;
    consumer.take_forever().await
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_and_metrics_report_the_lifecycle_of_a_dump() -> Result<()> {
    let (harness, _standby) = harness_with_rows().await?;
    let node = &harness.node;
    let dump = start_dump(&harness, "--table public.t").await?;
    node.run(&format!("dump pause {dump}")).await?;
    let reported = async |what: &str, dump: &str| {
        let words = format!("\"message\":\"dump {what}\" … \"dump\":\"{dump}\"");
        node.until_logged(&words).await
    };
    let created = reported("created", &dump).await?;
    for (name, wanted) in [("uri", "shop"), ("source", "shop"), ("level", "INFO")] {
        assert_eq!(created[name], wanted, "{created}");
    }
    reported("paused", &dump).await?;
    node.run(&format!("dump resume {dump}")).await?;
    reported("resumed", &dump).await?;
    let mut consumer = node.join("shop", &[]).await?;
    let rejected = tokio::select! {
        rejected = node.until_logged("dump range returned unfinished") => rejected?,
        ended = take_all(&mut consumer) => return ended,
    };
    for (name, wanted) in [
        ("level", "WARN"),
        ("result", "requeued"),
        ("replica", "r1"),
        ("table", "public.t"),
    ] {
        assert_eq!(rejected[name], wanted, "{rejected}");
    }
    let has = async |lines: &[&str]| until_metrics(node, lines).await;
    has(&[
        "pgcapture_dump_chunks_total{result=\"requeued\"} 1",
        "pgcapture_dumps{state=\"active\"} 1",
    ])
    .await?;
    let finished = tokio::select! {
        finished = reported("finished", &dump) => finished?,
        ended = consumer.take_forever() => return ended,
    };
    assert_eq!(finished["rows"], json!(500), "{finished}");

    let second = start_dump(&harness, "--table public.t").await?;
    node.run(&format!("dump cancel {second} --yes")).await?;
    reported("cancelled", &second).await?;
    has(&[
        "pgcapture_dumps{state=\"finished\"} 1",
        "pgcapture_dumps{state=\"cancelled\"} 1",
        "pgcapture_dumps{state=\"active\"} 0",
        "pgcapture_dump_rows_total 500",
        "pgcapture_dump_chunks_total{result=\"finished\"} 1",
    ])
    .await
}

/// Runs a command on a terminal that is `columns` wide. Returns the raw output, and its text split
/// at carriage returns and newlines.
async fn on_a_terminal(columns: usize, node: &Node, line: &str) -> Result<(String, Vec<String>)> {
    let line = format!("stty cols {columns} rows 24 && exec {PROGRAM} {line}");
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    terminal.env("PGCAPTURE_ENDPOINT", node.address());
    terminal.env("TERM", "xterm").env_remove("NO_COLOR");
    terminal
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true);
    let ended = CommandOutput::of(terminal).await?;
    assert!(ended.is_success(), "{ended:?}");
    let pieces = ended.stdout.split(['\r', '\n']).map(without_escapes);
    let pieces = pieces.filter(|piece| !piece.trim().is_empty()).collect();
    Ok((ended.stdout, pieces))
}

/// Strips escape sequences.
fn without_escapes(text: &str) -> String {
    let mut pieces = text.split('\u{1b}');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let end = piece.find(|letter: char| letter.is_ascii_alphabetic());
        plain.push_str(&piece[end.map_or(piece.len(), |end| end + 1)..]);
    }
    plain
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_terminal_a_bar_shows_rows_rate_time_left_and_retries() -> Result<()> {
    let harness = Harness::of(PROGRAM, &ranges(&RANGES)).await?;
    let _standby = replica(&harness).await?;
    let node = &harness.node;
    let mut consumer = node.join("shop", &[]).await?;
    let start = "dump start shop --table 'public.*' --parallel 1";
    for columns in [120, 50] {
        let (raw, pieces) = tokio::select! {
            output = on_a_terminal(columns, node, start) => output?,
            ended = take_all(&mut consumer) => return ended,
        };
        let is_bar = |piece: &&String| piece.contains('[') && piece.contains('%');
        let bars: Vec<_> = pieces.iter().filter(is_bar).collect();
        let width = bars.iter().map(|bar| bar.chars().count()).max();
        assert!(width.is_some_and(|width| width <= columns), "{raw:?}");
        let words = [" / 80 rows", " rows/s", "eta ", "1 range(s) retried"];
        for word in words.iter().filter(|_| columns == 120) {
            let is_shown = bars.iter().any(|bar| bar.contains(word));
            assert!(is_shown, "no {word}: {pieces:#?}");
        }
        // The progress bar's line is cleared, leaving only the result.
        let last = pieces.last().map_or("", String::as_str);
        assert!(last.contains(" finished in "), "{raw:?}");
        let after = raw.rsplit('%').next().unwrap_or_default();
        assert!(after.contains("\u{1b}[2K"), "{raw:?}");
    }
    let plain = tokio::select! {
        plain = node.run("dump start shop --table public.*") => plain?,
        ended = take_all(&mut consumer) => return ended,
    };
    let all = plain.stderr.clone() + &plain.stdout;
    assert!(!all.contains(['\u{1b}', '\r']), "{all:?}");
    assert!(plain.stderr.contains(" rows"), "{all}");
    Ok(())
}
