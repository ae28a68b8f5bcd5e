//! Tests of the programs in `docs/consumers.md`. Runs the page's own commands in a copy of the
//! checkout, against the mock gateway.
//!
//! The programs in other languages download their dependencies, so their test names start with
//! `quickstart_` and `deploy/quickstart test --fast` skips them. `deploy/quickstart install --test`
//! installs the required tools.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a panic is a failure")]

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use pgcapture::{
    Error,
    testkit::{Gateway, TestRow, row},
};
use postgres_types::Type;
use tempfile::TempDir;
use tokio::process::Command;

#[allow(
    dead_code,
    unreachable_pub,
    reason = "an example is a program of its own"
)]
#[path = "../../examples/consumer.rs"]
mod consumer;

const PAGE: &str = include_str!("../../../docs/consumers.md");

/// Long enough to download and build on a busy machine. The tests wait for conditions, so this
/// timeout only ends a hang.
const TIMEOUT: Duration = Duration::from_secs(900);

/// The gateway address that the commands on the docs page use.
const ADDRESS: &str = "127.0.0.1:7700";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the shell commands under a heading, split into the setup commands and the last command,
/// which starts the program.
fn commands(heading: &str) -> (&'static str, &'static str) {
    let (_, section) = PAGE.split_once(&format!("\n## {heading}\n")).unwrap();
    let (_, block) = section.split_once("```sh\n").unwrap();
    let (block, _) = block.split_once("\n```").unwrap();
    block.rsplit_once('\n').unwrap()
}

/// Copies the needed part of the checkout to a temporary directory, so that the test leaves no
/// files in the checkout.
fn checkout(language: &str) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for folder in ["proto/proto", &format!("client/examples/{language}")] {
        let to = copy.path().join(folder);
        fs::create_dir_all(&to).unwrap();
        for entry in fs::read_dir(root().join(folder)).unwrap() {
            let path = entry.unwrap().path();
            if path.is_file() {
                fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
            }
        }
    }
    copy
}

async fn shell(folder: &Path, script: &str) -> Output {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(folder);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    output.expect("the program exits in time").unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A row with a serial key and one value of each kind that the programs format differently.
fn order(id: i32) -> TestRow {
    row("public.orders")
        .set("id", id)
        .text("total", Type::NUMERIC.oid(), "12.50")
        .set("tags", vec![Some("a"), None])
        .null("note")
}

/// Runs a program through a lost connection and then a gap. The program must exit at the gap, with
/// all earlier changes acknowledged.
async fn reads_until_the_gap(folder: &Path, run: &str) -> (String, String) {
    let gateway = Gateway::start().await;
    gateway.insert(order(7)).update(order(7)).commit();
    let address = gateway.endpoints().replace("http://", "");
    let script = run.replace(ADDRESS, &address);
    let scenario = async {
        gateway.wait_for_acks(2).await;
        gateway.disconnect();
        gateway
            .delete(row("public.orders").set("id", 7_i32))
            .commit();
        gateway.wait_for_acks(3).await;
        gateway.gap("slot_lost").insert(order(8)).commit();
        std::future::pending::<()>().await;
    };
    let output = tokio::select! {
        output = shell(folder, &script) => output,
        () = scenario => unreachable!("the scenario waits until the program exits"),
    };
    let (printed, stderr) = (text(&output.stdout), text(&output.stderr));
    assert!(
        !output.status.success() && stderr.contains("slot_lost"),
        "{stderr}"
    );
    assert_eq!(gateway.acked(), 3, "{printed}{stderr}");
    (printed, stderr)
}

/// Sends a value that the program's language cannot represent. The program must exit, name the
/// column and not acknowledge the change.
async fn exits_on_undecodable_value(folder: &Path, run: &str, pg_type: Type, bytes: &[u8]) {
    let gateway = Gateway::start().await;
    let unfit = row("public.orders").binary("id", pg_type.oid(), bytes);
    gateway.insert(unfit).insert(order(8)).commit();
    let address = gateway.endpoints().replace("http://", "");
    let script = run.replace(ADDRESS, &address);
    let output = tokio::select! {
        output = shell(folder, &script) => output,
        () = gateway.wait_for_acks(1) => panic!("the program acknowledged an undecodable change"),
    };
    let stderr = text(&output.stderr);
    let names_it = stderr.contains("column id of public.orders");
    assert!(!output.status.success() && names_it, "{stderr}");
    assert_eq!(gateway.acked(), 0);
}

#[test]
fn the_docs_page_matches_the_example_programs() {
    for (language, file) in [
        ("python", "python/consumer.py"),
        ("go", "go/main.go"),
        ("rust", "consumer.rs"),
    ] {
        let program = fs::read_to_string(root().join("client/examples").join(file)).unwrap();
        // The docs page omits the lint attribute, which only this workspace needs.
        let ours = program.lines().find(|line| line.starts_with("#![expect("));
        let program = program.replace(&format!("{}\n\n", ours.unwrap_or("-")), "");
        let block = format!("```{language}\n{program}```\n");
        assert!(PAGE.contains(&block), "copy {file} to the page");
    }
}

#[tokio::test]
async fn quickstart_consumer_in_python() {
    let checkout = checkout("python");
    let (prepare, run) = commands("Python");
    let prepared = shell(checkout.path(), prepare).await;
    assert!(prepared.status.success(), "{}", text(&prepared.stderr));
    let folder = checkout.path().join("client/examples/python");
    let (printed, _) = reads_until_the_gap(&folder, run).await;
    let row = "{'id': 7, 'total': Decimal('12.50'), 'tags': ['a', None], 'note': None}";
    let wanted = format!("INSERT orders {row}\nUPDATE orders {row}\nDELETE orders {{'id': 7}}\n");
    assert_eq!(printed, wanted);
    let infinity = i64::MAX.to_be_bytes();
    exits_on_undecodable_value(&folder, run, Type::TIMESTAMPTZ, &infinity).await;
}

#[tokio::test]
async fn quickstart_consumer_in_go() {
    let checkout = checkout("go");
    let (prepare, run) = commands("Go");
    let prepared = shell(checkout.path(), prepare).await;
    assert!(prepared.status.success(), "{}", text(&prepared.stderr));
    let folder = checkout.path().join("client/examples/go");
    let (printed, _) = reads_until_the_gap(&folder, run).await;
    let row = "map[id:7 note:<nil> tags:[a <nil>] total:{1250 -2 false finite true}]";
    let wanted = format!("INSERT orders {row}\nUPDATE orders {row}\nDELETE orders map[id:7]\n");
    assert_eq!(printed, wanted);
    exits_on_undecodable_value(&folder, run, Type::INT4, &[1, 2, 3]).await;
}

#[tokio::test]
async fn the_rust_consumer_stops_before_it_would_lose_a_change() {
    let gateway = Gateway::start().await;
    let whole = |id| order(id).binary("status", 16_385, b"paid");
    gateway
        .insert(whole(7))
        .update(whole(7))
        .delete(row("public.orders").set("id", 7_i32))
        .commit();
    let address = gateway.endpoints();
    let follow = consumer::follow(&address, "orders");
    let scenario = async {
        gateway.wait_for_acks(3).await;
        gateway.gap("slot_lost");
        std::future::pending::<()>().await;
    };
    let ended = tokio::select! {
        ended = follow => ended,
        () = scenario => unreachable!("the scenario waits until the program exits"),
    };
    assert!(matches!(ended, Err(Error::Gap(_))), "{ended:?}");
    assert_eq!(gateway.acked(), 3);

    let gateway = Gateway::start().await;
    gateway.insert(order(8)).insert(whole(9)).commit();
    let ended = consumer::follow(&gateway.endpoints(), "orders").await;
    let output = ended.unwrap_err().to_string();
    assert!(
        output.contains("column status (not sent) of public.orders"),
        "{output}"
    );
    assert_eq!(gateway.acked(), 0);
}
