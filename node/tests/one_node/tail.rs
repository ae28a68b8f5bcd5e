//! `tail` prints one line per change whatever the data contains, and exits when asked to regardless
//! of what its reader does.

use std::process::Stdio;

use pgcapture_harness::{Harness, Node, Result, TIMEOUT};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, ChildStdout},
    time::timeout,
};

use crate::PROGRAM;

/// A table name that contains a clear-screen sequence, a newline and a right-to-left override.
const EVIL: &str = "U&\"a\\001b[2J\\000ab\\202e\"";

/// Starts a node that captures a table with `rows` and an empty table named `EVIL`.
async fn captured(rows: &str) -> Result<Harness> {
    let tables = format!(
        "CREATE TABLE t (id int PRIMARY KEY, note text); CREATE TABLE {EVIL} (id int PRIMARY KEY)"
    );
    let harness = Harness::of(PROGRAM, &tables).await?;
    harness.server.sql(&format!("INSERT INTO t {rows}")).await?;
    Ok(harness)
}

/// Starts `tail` and reads its first line.
async fn start_tail(node: &Node) -> Result<(Child, BufReader<ChildStdout>)> {
    let mut command = node.command("tail shop --from earliest");
    let mut tail = command.stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::with_capacity(64, tail.stdout.take().expect("the stream is piped"));
    let mut line = String::new();
    timeout(TIMEOUT, lines.read_line(&mut line)).await??;
    assert!(line.contains("INSERT public.t id=1 "), "{line}");
    Ok((tail, lines))
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_exits_promptly_when_its_output_is_closed() -> Result<()> {
    let harness = captured("VALUES (1, 'a')").await?;
    let (mut tail, lines) = start_tail(&harness.node).await?;
    drop(lines);
    let ended = timeout(TIMEOUT, tail.wait()).await??;
    assert_eq!(ended.code(), Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_exits_on_sigterm_while_its_output_is_blocked() -> Result<()> {
    let many = "SELECT i, repeat('x', 10000) FROM generate_series(1, 1000) i";
    let harness = captured(many).await?;
    let (mut tail, _lines) = start_tail(&harness.node).await?;
    let pid = tail.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(pid.expect("the process is running"), Signal::TERM)?;
    let ended = timeout(TIMEOUT, tail.wait()).await??;
    assert_eq!(ended.code(), Some(130));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_escapes_control_characters_in_names_and_values() -> Result<()> {
    let harness = captured("VALUES (1, E'\\x1b[2J\\r\\n')").await?;
    let Harness { server, node, .. } = &harness;
    let insert = format!("INSERT INTO {EVIL} VALUES (7)");
    server.sql(&insert).await?;
    let lines = node.run("tail shop --from earliest -n 2").await?.stdout;
    assert_eq!(lines.lines().count(), 2, "{lines:?}");
    assert!(
        lines.contains("public.a\\u001b[2J\\nb\\u202e id=7 "),
        "{lines:?}"
    );
    for command in [
        "source show shop",
        "source show shop -o json",
        "source rm shop --dry-run",
    ] {
        let output = node.run(command).await?;
        let output = output.stdout + &output.stderr;
        assert!(!output.contains(['\u{1b}', '\u{202e}']), "{output:?}");
    }
    Ok(())
}
