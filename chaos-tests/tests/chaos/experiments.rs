//! Runs a small version of each chaos scenario with the built harness.
//!
//! Without the options given here, each scenario runs at full size. The load is reduced, though not
//! to zero, because other tests share the machine.
//!
//! The harness itself is validated with complete runs against a stand-in for the node. The correct
//! stand-in must pass, and each injected bug must be detected.

use std::{
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Command,
};

use pgcapture_harness::targets::{clickhouse::ClickHouse, lake::DuckDb};
use serde_json::{Value, json};

/// Returns the path of an example that cargo built together with this test.
fn example(name: &str) -> PathBuf {
    let test = env::current_exe().unwrap();
    // Cargo does not specify how deep below the profile's directory it puts a test.
    let mut candidates = test.ancestors().map(|it| it.join("examples").join(name));
    let program = candidates.find(|it| it.is_file());
    let build = "cargo build --workspace --bins --examples";
    program.unwrap_or_else(|| panic!("{name} is not built: {build}"))
}

fn harness(words: &str) -> Command {
    let mut harness = Command::new(example("pgcapture-chaos"));
    harness.args(words.split_whitespace());
    harness
}

/// Runs the harness and returns its JSON output. Asserts the exit code and that there was no
/// harness error.
fn run_expecting(code: i32, harness: &mut Command) -> Value {
    let output = harness.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    eprintln!("{stderr}{stdout}");
    assert_eq!(output.status.code(), Some(code));
    assert_eq!(stdout.lines().count(), 1, "one line");
    let verdict: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(verdict["error"], Value::Null);
    verdict
}

/// Runs a scenario and asserts that it passes. The node is `PGCAPTURE_BIN`, or else the one built
/// with the harness.
fn passes(words: &str) -> Value {
    let verdict = run_expecting(0, &mut harness(words));
    assert_eq!(verdict["verdict"], "pass");
    verdict
}

/// Runs a small scenario against the stand-in with the given bug.
fn run_with_bug(bug: &str, seed: u64, code: i32) -> Value {
    // A failed run keeps its files, so put them in a temporary directory that PostgreSQL's OS user
    // can enter.
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let mut harness = harness(&format!(
        "run --kills 4 --seconds-between 0.3-1 --rate 400 --min-rate 30 --large 500 --seed {seed}"
    ));
    harness.arg("--binary").arg(example("stand_in"));
    harness.env("STAND_IN_BUG", bug).env("TMPDIR", dir.path());
    let verdict = run_expecting(code, &mut harness);
    assert_eq!(verdict.get("error"), None);
    verdict
}

#[test]
fn five_kills_under_load_lose_and_duplicate_nothing() {
    let verdict = passes(
        "run --scenario kill-node --kills 5 --seconds-between 0.2-1.5 --rate 1000 --min-rate 150 --large 5000",
    );
    assert_eq!(verdict["kills"], 5);
    assert_eq!(verdict["lost"], 0);
    assert_eq!(verdict["duplicated"], 0);
    assert!(verdict["committed"].as_u64() > Some(500));
}

/// Two of the three nodes get faults in turn, one fault of each kind.
#[test]
fn a_stream_delivers_everything_once_while_other_nodes_fail() {
    let verdict = passes(
        "cluster --kills 4 --seed 11 --rate 150 --min-rate 20 --large 1000 --seconds-between 0.3-1",
    );
    let struck = ["kills", "restarts", "freezes"].map(|kind| verdict[kind].as_u64());
    assert_eq!(struck, [Some(2), Some(1), Some(1)]);
    for none in ["lost", "doubled", "out_of_order"] {
        assert_eq!(verdict[none], 0, "{none}");
    }
    assert_eq!(verdict["sessions"], 1);
    assert_eq!(verdict["committed"], verdict["delivered"]);
    assert!(verdict["committed"].as_u64() > Some(300));
}

/// Omits the faults that restart a broker.
#[test]
fn a_topic_has_everything_once_while_its_writer_and_readers_fail() {
    if !pgcapture_harness::Pulsar::is_installed().unwrap() {
        return;
    }
    let verdict = passes(
        "pulsar --kills 6 --faults refuse-entries,remove-acknowledged,remove-everything,kill-agent-in-flight,restart-node,crash-postgres
            --seed 3 --rate 80 --seconds-between 0.3-1",
    );
    assert_eq!(verdict["faults"], 6);
    assert!(verdict["delivered"].as_u64() > Some(100));
}

/// Runs one dump to a legacy consumer and one to a batching consumer, slowly enough that all kills
/// happen during the dumps.
#[test]
fn copies_built_from_the_stream_alone_equal_the_table_after_kills() {
    let verdict = passes(
        "dump --rows 30000 --runs 2 --kills 3 --pace 6000 --seconds-between 0.2-0.8
            --rate 600 --min-rate 50 --within 240",
    );
    assert_eq!(verdict["runs"], 2);
    assert_eq!(verdict["passed"], 2);
    for who in ["node", "standby", "consumer"] {
        assert_eq!(
            verdict["kills"][who], 2,
            "each process is killed once per run"
        );
    }
    assert!(verdict["rows_compared"].as_u64() > Some(50_000));
}

#[test]
fn a_copy_from_two_dump_sources_equals_the_concurrently_rewritten_table() {
    let verdict = passes(
        "dump --followers 2 --rows 15000 --kills 1 --pace 6000 --seconds-between 0.2-0.8
            --rate 300 --min-rate 30 --within 240",
    );
    assert!(verdict["rows_compared"].as_u64() > Some(10_000));
}

#[test]
fn server_faults_under_load_lose_and_duplicate_nothing() {
    let verdict = passes("postgres --minutes 0.2 --faults restart-immediate,end-walsender,refuse");
    assert_eq!(verdict["findings"], json!([]));
    assert!(verdict["arrived"].as_u64() > Some(500));
}

#[test]
fn a_replica_equals_its_source_after_faults_in_copy_and_apply() {
    let verdict = passes(
        "replica --minutes 0.01 --rows 5000 --faults kill-node,crash-source,crash-replica,cut-replica",
    );
    assert_eq!(verdict["faults_in_copy"]["kill_node"], 1);
    assert!(verdict["rows_compared"].as_u64() > Some(5_000));
}

/// Injects one fault during the first dump and two after it.
fn sink_passes(target: &str, faults: &str) -> Value {
    let verdict = passes(&format!(
        "sink --target {target} --faults {faults} --kills 3 --rows 2000 --seconds-between 0.2-0.5"
    ));
    assert!(verdict["rows_compared"].as_u64() > Some(3_000));
    verdict
}

#[test]
fn files_have_each_change_once_after_crashes_in_dumps_and_ddl() {
    if DuckDb::available().unwrap() {
        let verdict = sink_passes("files", "kill-node,crash-source,crash-all");
        assert!(verdict["events"].as_u64() > verdict["rows_compared"].as_u64());
    }
}

#[test]
fn clickhouse_equals_its_source_after_crashes_in_dumps_and_ddl() {
    if ClickHouse::available().unwrap() {
        sink_passes("clickhouse", "kill-node,kill-target,crash-all");
    }
}

#[test]
fn a_correct_node_passes() {
    let verdict = run_with_bug("", 1, 0);
    assert_eq!(verdict["kills"], 4);
    assert_eq!(verdict["committed"], verdict["delivered"]);
}

#[test]
fn confirming_before_writing_is_caught() {
    let kinds = run_with_bug("early", 2, 1)["violations"].to_string();
    assert!(kinds.contains("confirmed/ahead_of_durable"));
}

#[test]
fn keeping_half_a_transaction_is_caught() {
    assert_ne!(run_with_bug("torn", 3, 1)["lost"], 0);
}

#[test]
fn random_migrations_have_the_same_outcome_and_survive_a_cutover_and_a_rollback() {
    let verdict = passes("migration --seed 1 --minutes 1");
    assert!(verdict["switchovers"].as_u64() >= Some(2));
    assert!(verdict["succeeded"].as_u64() > Some(200));
}

#[test]
fn a_replica_without_the_whole_schema_follows_random_migrations() {
    let verdict = passes("migration --partial-replica --seed 1 --minutes 0.01");
    assert!(verdict["equal_replicas"].as_u64() > Some(4));
}
