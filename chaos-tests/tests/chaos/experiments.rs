//! Each experiment in small, by the built harness; without the options given here it is the full one. Other tests share
//! the machine: less load than in a run of its own, but not none.
//!
//! And before trusting the harness: whole runs against a stand-in for the node that is right, and against the same one
//! with a bug planted. The right one must pass, each wrong one must be caught.

use std::{
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Command,
};

use serde_json::{Value, json};

/// Returns an example that cargo has built beside this test.
fn example(name: &str) -> PathBuf {
    let test = env::current_exe().unwrap();
    let program = test.ancestors().nth(2).unwrap().join("examples").join(name);
    let build = "cargo build --workspace --bins --examples";
    assert!(program.exists(), "{name} is not built: {build}");
    program
}

fn harness(words: &str) -> Command {
    let mut harness = Command::new(example("pgcapture-chaos"));
    harness.args(words.split_whitespace());
    harness
}

/// Runs the harness, which must end with this code and no error of its own; returns its one line.
fn ends_with(code: i32, harness: &mut Command) -> Value {
    let output = harness.output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    let talk = String::from_utf8_lossy(&output.stderr);
    eprintln!("{talk}{said}");
    assert_eq!(output.status.code(), Some(code));
    assert_eq!(said.lines().count(), 1, "one line");
    let verdict: Value = serde_json::from_str(&said).unwrap();
    assert_eq!(verdict["error"], Value::Null);
    verdict
}

/// Runs an experiment on the node that the harness finds: the one in `PGCAPTURE_BIN`, or the one built with it.
fn passes(words: &str) -> Value {
    let verdict = ends_with(0, &mut harness(words));
    assert_eq!(verdict["verdict"], "pass");
    verdict
}

/// Runs a small experiment on the stand-in.
fn planted(bug: &str, seed: u64, code: i32) -> Value {
    // A failing run keeps its files; they go with this directory, which PostgreSQL's user can enter.
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let mut harness = harness(&format!(
        "run --kills 4 --seconds-between 0.3-1 --rate 400 --min-rate 30 --large 500 --seed {seed}"
    ));
    harness.arg("--binary").arg(example("stand_in"));
    harness.env("STAND_IN_BUG", bug).env("TMPDIR", dir.path());
    let verdict = ends_with(code, &mut harness);
    assert_eq!(verdict.get("error"), None);
    verdict
}

#[test]
fn five_kills_under_load_lose_nothing_and_double_nothing() {
    let verdict = passes(
        "run --scenario kill-node --kills 5 --seconds-between 0.2-1.5 --rate 1000 --min-rate 150 --large 5000",
    );
    assert_eq!(verdict["kills"], 5);
    assert_eq!(verdict["lost"], 0);
    assert_eq!(verdict["duplicated"], 0);
    assert!(verdict["committed"].as_u64() > Some(500));
}

/// Two nodes of three are struck in turn, once in each way.
#[test]
fn a_stream_has_everything_once_while_the_other_nodes_are_struck() {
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

/// Without starts of brokers.
#[test]
fn a_topic_has_everything_once_while_its_writer_and_its_readers_are_struck() {
    if !pgcapture_world::Pulsar::is_installed().unwrap() {
        return;
    }
    let verdict = passes(
        "pulsar --kills 6 --faults refuse-entries,remove-acknowledged,remove-everything,kill-agent-in-flight,restart-node,crash-postgres
            --seed 3 --rate 80 --seconds-between 0.3-1",
    );
    assert_eq!(verdict["faults"], 6);
    assert!(verdict["delivered"].as_u64() > Some(100));
}

/// One dump to an old consumer and one to a consumer of batches, at a pace that lets all kills strike while they run.
#[test]
fn copies_built_from_the_stream_alone_equal_the_table_after_kills() {
    let verdict = passes(
        "dump --rows 30000 --runs 2 --kills 3 --pace 6000 --seconds-between 0.2-0.8
            --rate 600 --min-rate 50 --within 240",
    );
    assert_eq!(verdict["runs"], 2);
    assert_eq!(verdict["passed"], 2);
    for who in ["node", "standby", "consumer"] {
        assert_eq!(verdict["kills"][who], 2, "each is killed in each run");
    }
    assert!(verdict["rows_compared"].as_u64() > Some(50_000));
}

#[test]
fn a_copy_from_two_followers_equals_the_table_that_was_rewritten_meanwhile() {
    let verdict = passes(
        "dump --followers 2 --rows 15000 --kills 1 --pace 6000 --seconds-between 0.2-0.8
            --rate 300 --min-rate 30 --within 240",
    );
    assert!(verdict["rows_compared"].as_u64() > Some(10_000));
}

#[test]
fn a_server_that_breaks_under_load_loses_nothing_and_doubles_nothing() {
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

#[test]
fn a_right_node_passes() {
    let verdict = planted("", 1, 0);
    assert_eq!(verdict["kills"], 4);
    assert_eq!(verdict["committed"], verdict["delivered"]);
}

#[test]
fn confirming_before_writing_is_caught() {
    let kinds = planted("early", 2, 1)["violations"].to_string();
    assert!(kinds.contains("confirmed/ahead_of_durable"));
}

#[test]
fn keeping_half_a_transaction_is_caught() {
    assert_ne!(planted("torn", 3, 1)["lost"], 0);
}

#[test]
fn random_migrations_have_the_same_outcome_and_survive_a_cutover_and_a_rollback() {
    let verdict = passes("migration --seed 1 --minutes 1");
    assert!(verdict["switchovers"].as_u64() >= Some(2));
    assert!(verdict["succeeded"].as_u64() > Some(200));
}
