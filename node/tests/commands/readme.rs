//! Runs the commands printed in the documentation and `--help` verbatim, against test servers.
//! Benchmarks are scaled down.

use std::{collections::BTreeSet, path::Path};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pgcapture_harness::{
    CommandOutput, Result, Running, Server, Shell, targets::kafka::Kafka, until,
};
use rustix::process::Signal;

use crate::{DEV, PROGRAM, entries, measure, serve, shell};

/// The pages with commands for users who have their own database, in reading order.
const PAGES: [&str; 6] = [
    include_str!("../../../README.md"),
    include_str!("../../../docs/sources.md"),
    include_str!("../../../docs/monitoring.md"),
    include_str!("../../../docs/dumps.md"),
    include_str!("../../../docs/cluster.md"),
    include_str!("../../../docs/security.md"),
];

const FIGURES: &str = include_str!("../../../docs/figures.md");

/// Options that scale down each benchmark, by name. They replace the options in the documentation.
const SMALL: &[(&str, &str)] = &[
    ("capture", "--rows 2000 --runs 1 --seconds 1"),
    ("sources", "--count 2 --rows 2000 --runs 1"),
    ("latency", "--rate 100 --seconds 1 --runs 1"),
    ("log", "--rows 2000 --runs 1 --consumers 3 --slow 2"),
    ("remote", "--rows 2000 --runs 1"),
    ("sessions", "--count 20"),
    ("stuck", "--backlog-gib 0.01"),
    ("dump", "--rows 2000 --runs 1 --seconds 1"),
    ("apply", "--rows 1000 --runs 1"),
    ("copy", "--rows 2000 --runs 1"),
    (
        "sink",
        "--rows 2000 --runs 1 --warm-up 0 --rate 100 --seconds 1",
    ),
    ("failover", "--kills 1 --rate 100"),
    (
        "cluster",
        "--sources 3 --subscriptions 10 --seconds 1 --rates 1000",
    ),
];

/// These benchmarks run even if the figures page omits them: they have consumers, whose
/// subscriptions the cluster state must accept.
const WITH_CONSUMERS: [&str; 4] = ["capture --mode end-to-end", "latency", "log", "sessions"];

/// Number of benchmarks run concurrently.
const AT_ONCE: usize = 4;

/// Returns the lines of the fenced shell blocks, without trailing comments.
fn lines() -> Vec<&'static str> {
    let blocks = PAGES
        .into_iter()
        .flat_map(|page| page.split("```").skip(1).step_by(2));
    let shells = blocks.filter(|block| block.starts_with("sh\n") || block.starts_with("console\n"));
    let lines = shells.flat_map(|block| block.lines().skip(1));
    let lines = lines.map(|line| line.split(" #").next().unwrap_or_default().trim());
    let lines = lines.map(|line| line.trim_start_matches("$ "));
    lines.filter(|line| !line.is_empty()).collect()
}

/// Returns the benchmark commands in the first column of the figures tables, scaled down.
fn measurements() -> BTreeSet<String> {
    let tables = FIGURES.split("\n\n");
    let measured = tables.filter(|table| table.starts_with("| `pgcapture bench …`"));
    let rows = measured.flat_map(|table| table.lines().skip(1));
    let cells = rows.filter_map(|line| line.strip_prefix("| `"));
    let lines = cells.filter_map(|cell| cell.split('`').next());
    lines.map(small).collect()
}

/// Scales down a benchmark command.
fn small(line: &str) -> String {
    let mut words = line.split(' ').peekable();
    let kind = words.next().unwrap_or_default();
    let known = SMALL.iter().find(|(known, _)| *known == kind);
    let (_, options) = known.unwrap_or_else(|| panic!("add options for {line} to SMALL"));
    let mut small = format!("{kind} {options}");
    while let Some(word) = words.next() {
        let value = words.next_if(|next| !next.starts_with("--"));
        if !options.split(' ').any(|option| option == word) {
            small.push_str(&format!(" {word}"));
            small.extend(value.map(|value| format!(" {value}")));
        }
    }
    small
}

#[tokio::test(flavor = "multi_thread")]
async fn every_documented_benchmark_command_runs() -> Result<()> {
    let mut measurements = measurements();
    assert!(measurements.len() > 10, "{measurements:?}");
    measurements.extend(WITH_CONSUMERS.map(small));
    if !Kafka::available()? {
        measurements.retain(|line| !line.starts_with("sink "));
    }
    let shell = shell()?;
    // Run several benchmarks at once, because they spend most of their time waiting for servers and nodes.
    let running = stream::iter(&measurements).map(|line| measure(&shell, line));
    running
        .buffer_unordered(AT_ONCE)
        .try_collect::<Vec<_>>()
        .await?;
    assert_eq!(entries(&shell.file("data")), [""; 0]);
    Ok(())
}

/// A shell that runs complete command lines, with the binary on `PATH`.
struct Terminal {
    shell: Shell,
    /// Substitutions: text in the documentation, and its replacement in the test.
    substitutions: Vec<(&'static str, String)>,
}

impl Terminal {
    /// Prepares a line to run in the shell's directory. Returns the `sh` arguments that run it.
    fn line(&mut self, line: &str) -> &'static str {
        let substitutions = self.substitutions.iter();
        let line = substitutions.fold(line.to_owned(), |line, (from, to)| line.replace(from, to));
        self.shell.set("LINE", &format!("cd $FOLDER; {line}"));
        "-c \"$LINE\""
    }

    /// Runs a line to completion and requires it to succeed.
    async fn run(&mut self, line: &str) -> Result<CommandOutput> {
        let line = self.line(line);
        self.shell.run(line).await
    }

    /// Starts a long-running command and waits until it prints `word`.
    async fn start(&mut self, line: &str, word: &str) -> Result<Running> {
        let line = self.line(&format!("exec {line}"));
        serve(&mut self.shell, line, word).await
    }
}

/// Starts a server and a standby with the table that the documentation uses.
async fn servers() -> Result<(Server, Server)> {
    let server = Server::start().await?;
    let table = "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)";
    server.sql(table).await?;
    let standby = server.standby().await?;
    Ok((server, standby))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_commands_behave_as_described() -> Result<()> {
    let (server, standby) = servers().await?;
    let (own, copy) = (server.url("postgres"), standby.url("postgres"));
    let mut shell = Shell::new("/bin/sh")?;
    let programs = Path::new(PROGRAM).with_file_name("");
    let path = std::env::var("PATH")?;
    shell.set("PATH", &format!("{}:{path}", programs.display()));
    let mut terminal = Terminal {
        shell,
        substitutions: vec![
            ("target/release/pgcapture", "pgcapture".to_owned()),
            ("postgres://pgcapture@db.internal/shop", own),
            ("postgres://pgcapture@standby.internal/shop", copy),
        ],
    };
    let mut running = Vec::new();
    for line in lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            // These are covered by their own tests and by CI.
            ["deploy/quickstart", "run" | "test" | "package", ..] | ["cargo", "install", ..] => {}
            ["target/release/pgcapture", "tail", "orders"] => {}
            ["pgcapture", "start", ..] => {
                let start = format!("{line} --listen 127.0.0.1:0 --metrics 127.0.0.1:0");
                running.push(terminal.start(&start, "is ready").await?);
            }
            ["pgcapture", "dev", "--nodes", ..] => {
                let start = format!("{line} --port 0");
                running.push(terminal.start(&start, DEV).await?);
                let members = terminal.run("pgcapture cluster members -o json").await?;
                let second = members.json()?[1]["address"].clone();
                let second = second.as_str().unwrap_or_default().to_owned();
                terminal.substitutions.push(("127.0.0.1:7702", second));
            }
            ["pgcapture", "tail", ..] => {
                let tail = format!("{line} --from earliest -n 1");
                let seen = terminal.run(&tail).await?.stdout;
                assert!(seen.contains(" public."), "{line}: {seen}");
            }
            // The dump would wait for a consumer, so detach. It continues without a watcher.
            ["pgcapture", "dump", "start", ..] => {
                terminal.run(&format!("{line} --detach")).await?;
            }
            // With the first node down, these commands find another node only if `dev` lists its
            // running nodes in time.
            ["pgcapture", "cluster", "status"] | ["pgcapture", "slot", "ls"] => {
                until(line, async || {
                    let ended = terminal.run(line).await;
                    ended.map(drop).map_err(|error| format!("{error:#}"))
                })
                .await?;
            }
            _ => {
                terminal.run(line).await?;
                if words.starts_with(&["pgcapture", "source", "add"]) {
                    server.sql("INSERT INTO orders VALUES (2)").await?;
                }
            }
        }
    }
    for mut program in running {
        let ended = program.terminate(Signal::TERM).await?;
        assert!(matches!(ended, Some(0 | 130)), "{ended:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_of_the_help_runs() -> Result<()> {
    let mut shell = shell()?;
    let help = shell.run("--help").await?.stdout;
    let example = help.lines().find(|line| line.starts_with("Start here:"));
    let commands: Vec<_> = example
        .unwrap_or_default()
        .split("pgcapture ")
        .skip(1)
        .collect();
    let [dev, tail] = commands[..] else {
        panic!("{help}");
    };
    let dev = dev.split("  ").next().unwrap_or_default();
    let mut dev = serve(&mut shell, &format!("{dev} --port 0"), DEV).await?;
    let seen = format!("{} -n 1 # public.", tail.trim());
    shell.run(&seen).await?;
    assert_eq!(dev.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sink_benchmark_needs_servers_except_for_encoding() -> Result<()> {
    let mut shell = shell()?;
    shell.set("PGCAPTURE_KAFKA_LIBS", "missing");
    let without_kafka = "bench sink # 1: PGCAPTURE_KAFKA_LIBS … just bench sink";
    shell.run(without_kafka).await?;
    let report = measure(&shell, &small("sink --mode encoding")).await?;
    let bytes = ["json", "debezium_without_schema", "debezium_with_schema"];
    let bytes = bytes.map(|format| report[format]["record_bytes"].as_f64());
    assert!(Some(200.0) < bytes[0] && bytes.is_sorted(), "{report}");
    Ok(())
}
