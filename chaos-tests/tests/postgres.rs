//! Faults of PostgreSQL in small: a few rounds. The full run is `pgcapture-chaos postgres`, for an hour.

#[path = "harness/run.rs"]
mod harness;

#[test]
fn a_server_that_breaks_under_load_loses_nothing_and_doubles_nothing() {
    let faults = "restart-immediate,end-walsender,refuse";
    let verdict = harness::passes(&["postgres", "--minutes", "0.2", "--faults", faults]);
    assert_eq!(verdict["findings"], serde_json::json!([]));
    assert!(verdict["arrived"].as_u64() > Some(500), "{verdict}");
}

#[test]
fn a_replica_equals_its_source_after_faults_in_copy_and_apply() {
    let faults = "kill-node,crash-source,crash-replica,cut-replica";
    let verdict = harness::passes(&[
        "replica",
        "--minutes",
        "0.01",
        "--rows",
        "5000",
        "--faults",
        faults,
    ]);
    assert_eq!(verdict["faults_in_copy"]["kill_node"], 1, "{verdict}");
    assert!(verdict["rows_compared"].as_u64() > Some(5_000), "{verdict}");
}
