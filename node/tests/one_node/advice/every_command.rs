//! Runs every command that an error code or a string in the source code suggests.
//!
//! The commands are collected from the sources, so a new message is run without a change here. If
//! its command fails, correct the message, teach [`filled`] its placeholder, or list it in [`ELSEWHERE`].

#[path = "../../../src/cli/tests/texts.rs"]
#[expect(dead_code, reason = "the unit tests of the binary use the rest")]
#[expect(
    clippy::unwrap_used,
    reason = "in a helper of tests, a panic is a failure"
)]
mod texts;

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::{Context as _, ensure};
use pgcapture_engine::codes;
use pgcapture_harness::{CommandOutput, Node, Result, Server, until};

use crate::{
    T,
    support::{
        advice::commands,
        setups::captured_with,
        sinks::{FILLED, JSON, SinkFixture, until_settled},
    },
};

/// The source directories, relative to this crate.
const FOLDERS: &str = "src api/src cli/src cluster/src config/src console/src devtools/src server/src \
                       ../actors/src ../actors/engine/src ../actors/sinks/src";

/// Prose that only looks like a command.
const PROSE: [&str; 3] = ["cluster", "dev cluster", "upgrade status names.'"];

/// Commands that messages mention without arguments. The test runs them only with `--help`.
const NAMED: &str = "apply, cluster recover, config check, dump start, replica add, sink add, sink set, \
                     sink show, source add, source show, tail";

/// Commands that need a state that this file's fixtures lack. Each entry has the command's first
/// words, the test file that sets up the state, and the source text that runs the command there.
const ELSEWHERE: [(&str, &str, &str); 15] = [
    (
        "cluster remove",
        "cluster/missing_ranges.rs",
        r#", "cluster remove")?"#,
    ),
    (
        "cluster restore",
        "cluster/recover/restore_one_node.rs",
        r#", "cluster restore")?"#,
    ),
    (
        "replica skip",
        "one_node/replicas/repair.rs",
        r#", "replica skip")?"#,
    ),
    (
        "source resume NAME --accept-gap",
        "one_node/advice.rs",
        r#", "--accept-gap")?"#,
    ),
    (
        "source set NAME\n",
        "one_node/advice.rs",
        r#", "source set")?"#,
    ),
    (
        "sink verify",
        "one_node/sinks/verify.rs",
        "sink verify olap",
    ),
    (
        "start",
        "cluster/recover/restore_one_node.rs",
        "start -c $CONFIG",
    ),
    ("dev\n", "commands/cli.rs", "dev --port 0"),
    ("dev --", "commands/dev_cluster.rs", "dev --nodes 3"),
    ("dev heal", "commands/dev_cluster.rs", r#"run("dev heal")"#),
    (
        "dev kill",
        "commands/dev_cluster.rs",
        r#"run("dev kill 1")"#,
    ),
    (
        "dev partition",
        "commands/dev_cluster.rs",
        "dev partition '1|2,3'",
    ),
    ("dev resume", "commands/dev_cluster.rs", "dev resume 3"),
    ("dev start", "commands/dev_cluster.rs", "dev start n2"),
    (
        "dev status",
        "commands/dev_cluster.rs",
        r#"json("dev status")"#,
    ),
];

/// The order of the steps of an upgrade.
const UPGRADE_STEPS: [&str; 7] = [
    "plan", "start", "status", "rehearse", "cutover", "rollback", "finish",
];

/// Returns every suggested command, with its placeholders in capitals.
fn suggested() -> BTreeSet<String> {
    let literals = texts::literals_in(&Vec::from_iter(FOLDERS.split(' ')));
    // Explanations of error codes describe commands, but only their next steps suggest them.
    let literals = literals.iter().filter(|it| !it.file.contains("/codes/"));
    let texts = literals.map(|it| it.text.as_str());
    let texts = texts.chain(codes::all().map(|code| code.next));
    let lines = texts.flat_map(commands).map(|line| capitalized(&line));
    lines.filter(|it| !PROSE.contains(&it.as_str())).collect()
}

/// Replaces each format argument with a placeholder such as `URL` or `SOURCE`, chosen by the preceding word.
fn capitalized(line: &str) -> String {
    let line = line.replace("{endpoint}", "").replace("{last}", "");
    let line = line.replace("--consumer=", "--consumer ");
    let line = line.replace("dump start NAME", "dump start SOURCE");
    let mut words: Vec<&str> = Vec::new();
    for word in line.split_whitespace() {
        let noun = words.first().copied().unwrap_or_default();
        words.push(match (noun, words.last().copied().unwrap_or_default()) {
            _ if !word.starts_with('{') => word,
            ("tail", "--from" | "--to") => "LSN",
            (_, "--url" | "--to") => "URL",
            (_, "--source") | ("doctor" | "tail" | "upgrade", _) | ("dump", "start") => "SOURCE",
            (_, "--table") => "SCHEMA.TABLE",
            (_, "--slot" | "--publication") => "NEW",
            (_, "--dir") => "DIR",
            (_, "--timeout") => "60s",
            (_, "--consumer") => "NAME",
            ("consumer" | "lag", _) => "URI",
            ("dump", _) => "ID",
            ("explain", _) => "CODE",
            _ => "NAME",
        });
    }
    words.join(" ")
}

fn is_elsewhere(line: &str) -> bool {
    let line = format!("{line}\n");
    ELSEWHERE.iter().any(|(start, ..)| line.starts_with(start))
}

/// Replaces the placeholders with objects of the fixture. An object that the command adds or removes
/// is named `own`.
fn filled(line: &str, own: &str) -> String {
    let starts = |words: &str| line.starts_with(words);
    let has_own = line.contains(" add ") || line.contains(" rm ") || starts("cert");
    let name = match () {
        () if starts("dump start") => own,
        () if has_own => own,
        () if starts("replica") => "copy",
        () if starts("sink") => "out",
        () => "shop",
    };
    let url = match () {
        () if starts("sink") => format!("$LAKE/{own}"),
        () if starts("upgrade") => "$NEW".to_owned(),
        () if line.contains("--follow") => format!("${{COPIES}}{own}"),
        () if starts("replica") && !line.contains("--kind source") => "$STANDBY".to_owned(),
        () => "$URL".to_owned(),
    };
    let uri = format!("shop/{}", if has_own { own } else { "app" });
    let words = line.split(' ').map(|word| match word {
        "NAME" => name,
        "NEW" | "NODE" | "OPERATOR" => own,
        "SOURCE" | "STREAM" | "orders" => "shop",
        "URI" => &uri,
        "URL" | "postgres://USER@HOST/DATABASE" | "kafka://BROKER:9092/PREFIX" => &url,
        "ID" => "$DUMP",
        "HOST" => "localhost",
        "DIR" => "issued",
        "CODE" => "PGC-N07",
        "LSN" => "$LSN",
        "PLACE" => "embedded",
        "TABLE" if starts("source") => "public.none",
        "TABLE" | "SCHEMA.TABLE" => "public.t",
        "PATTERNS" => "public.*",
        "SIZE" => "9GiB",
        "OPTION" => "poll_slot",
        "OPTION=VALUE" => "flush_interval=1s",
        _ => word,
    });
    let filled = words.collect::<Vec<_>>().join(" ");
    match () {
        // A consumer can have only one dump of a table.
        () if starts("dump start") && !NAMED.contains(line) && !line.contains("--consumer") => {
            format!("{filled} --consumer {own}")
        }
        () if NAMED.split(", ").any(|it| it == line) => filled + " --help",
        // `pgcapture dev` has only one source, so the command that it suggests omits `--source`.
        () if starts("sink add") && !line.contains("--source") => filled + " --source shop",
        () => filled,
    }
}

/// Orders the commands so that each finds the objects that it needs.
fn phase(line: &str) -> u8 {
    match () {
        () if line.starts_with("cert init") => 0,
        () if line.starts_with("source add") || line.starts_with("source rm") => 5,
        () if line.starts_with("source ddl remove") => 4,
        () if line.contains(" cancel ") => 3,
        () if line.contains("source pause") || line.contains("source resume") => 2,
        () => 1,
    }
}

/// For a command that keeps running, returns text that it prints once it works. Returns `None` for other commands.
fn endless(line: &str) -> Option<&'static str> {
    match () {
        () if line.ends_with("--help") || line.contains("--detach") => None,
        () if line.starts_with("tail") && !line.contains("--to") => Some("INSERT"),
        () if line.starts_with("dump start") || line.starts_with("dump watch") => Some("d-"),
        () => line.contains("--watch").then_some("shop"),
    }
}

/// Runs a command, and reruns it with `--yes` if it asks for confirmation.
async fn run(node: &Node, server: &Server, line: &str) -> Result<()> {
    if let Some(text) = endless(line) {
        let mut running = node.start(line)?;
        let output = until(line, async || {
            let insert = "INSERT INTO t SELECT max(id) + 1 FROM t";
            server.sql(insert).await.map_err(|it| it.to_string())?;
            let has_ended = !matches!(running.status(), Ok(None));
            let output = running.output();
            (has_ended || output.contains(text))
                .then(|| output.clone())
                .ok_or(output)
        });
        let output = output.await?;
        ensure!(
            output.contains(text) && !output.contains("Error"),
            "{output}"
        );
        return Ok(());
    }
    let mut command = node.command(line);
    command.current_dir(node.temporary());
    let mut output = CommandOutput::of(command).await?;
    if output.exit == Some(7) && output.stderr.contains("--yes") {
        output = node.output(&format!("{line} --yes")).await?;
    }
    ensure!(output.is_success(), "{output:?}");
    Ok(())
}

/// Creates the object that `line` removes, or the empty database that it fills.
async fn prepare(node: &Node, copies: &Server, line: &str, own: &str) -> Result<()> {
    if line.contains("--follow") {
        copies.sql(&format!("CREATE DATABASE {own}")).await?;
    }
    let add = match line.split_once(" rm ").map(|(noun, _)| noun) {
        Some("consumer") => format!("consumer seek shop/{own} --to latest --yes"),
        Some("replica") => format!("replica add {own} --source shop --kind source --url $URL"),
        Some("sink") => format!("sink add {own} --source shop --to $LAKE/{own}"),
        Some(_) => format!("source add {own} --url $URL"),
        None => return Ok(()),
    };
    node.run(&add).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_suggested_command_runs() -> Result<()> {
    let mut it = SinkFixture::start(FILLED).await?;
    let (standby, copies) = tokio::try_join!(it.server.standby(), Server::start())?;
    it.node.set("STANDBY", &standby.url("postgres"));
    it.node.set("COPIES", &copies.url(""));
    let objects = format!(
        "replica add copy --source shop --follow --url ${{COPIES}}postgres
         sink add out --source shop --to $LAKE/out {JSON} --dump
         consumer seek shop/app --to latest --yes"
    );
    it.node.run(&objects).await?;
    until_settled(&it.node, "out").await?;
    let dump = "dump start shop --table public.t --consumer app --detach";
    let dump = it.node.json(dump).await?;
    it.node
        .set("DUMP", dump["id"].to_string().trim_matches('"'));
    let lsn = it.server.value("SELECT pg_current_wal_lsn()").await?;
    it.node.set("LSN", &lsn);

    let mut lines = Vec::from_iter(suggested());
    lines.retain(|line| !is_elsewhere(line) && !line.starts_with("upgrade"));
    lines.sort_by_key(|line| phase(line));
    assert!(lines.len() > 90, "{lines:?}");
    let (node, mut failures) = (&it.node, Vec::new());
    for (number, line) in lines.iter().enumerate() {
        let own = format!("new{number}");
        prepare(node, &copies, line, &own).await?;
        let filled = filled(line, &own);
        if let Err(error) = run(node, &it.server, &filled).await {
            failures.push(format!("{line}: {error:#}"));
        }
        if line.starts_with("source set") {
            node.run("source show shop --until healthy").await?;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{} commands ran", lines.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_suggested_command_of_an_upgrade_runs() -> Result<()> {
    let (mut harness, new) = tokio::try_join!(captured_with(T, ""), Server::start())?;
    harness.node.set("NEW", &new.url("postgres"));
    let mut steps = Vec::new();
    for line in suggested() {
        let Some(verb) = line.strip_prefix("upgrade ") else {
            continue;
        };
        let step = UPGRADE_STEPS.iter().position(|it| verb.starts_with(it));
        steps.push((step.with_context(|| line.clone())?, line));
    }
    steps.sort();
    assert!(steps.len() >= UPGRADE_STEPS.len(), "{steps:?}");
    // `upgrade finish` works only once, so drop its variant with `--yes`. `run` adds that flag when needed.
    steps.dedup_by_key(|(_, line)| line.replace(" --yes", ""));
    for (step, line) in steps {
        let mut line = filled(&line, "");
        if ["rehearse", "cutover", "rollback"].contains(&UPGRADE_STEPS[step]) {
            harness
                .node
                .run("upgrade status shop --until healthy")
                .await?;
            // A busy machine must not abort the switchover.
            line.push_str(" --max-downtime 60s");
        }
        run(&harness.node, &harness.server, &line)
            .await
            .context(line)?;
    }
    Ok(())
}

#[test]
fn the_commands_that_are_left_out_run_in_other_tests() -> Result<()> {
    let lines = Vec::from_iter(suggested().into_iter().map(|line| line + "\n"));
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    for (start, file, code) in ELSEWHERE {
        let is_used = lines.iter().any(|line| line.starts_with(start));
        assert!(is_used, "no message suggests \"{start}\" any more");
        let is_run = fs::read_to_string(tests.join(file))?.contains(code);
        assert!(is_run, "{file} no longer runs \"{start}\"");
    }
    Ok(())
}
