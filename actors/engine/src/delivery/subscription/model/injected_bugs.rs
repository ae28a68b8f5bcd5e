//! Validates the model test by checking that it detects bugs injected into the subscription's
//! driver.

use proptest::test_runner::{Config, RngSeed, TestRunner};

use super::*;

/// Far more cases than needed. The run stops at the first failing case.
const CASES: u32 = 8_192;

/// Aligns snapshots exactly with commits, where `<` and `<=` differ.
fn at_commits(mut act: Act) -> Act {
    if let Act::Open { late, .. } = &mut act {
        *late -= *late % STEP;
    }
    act
}

/// Runs the model with an injected bug until it fails, and returns the failure message.
fn found(is_ordered: bool, plant: impl Fn(&mut Simulation)) -> Option<String> {
    let mut runner = TestRunner::new(Config {
        cases: CASES,
        failure_persistence: None,
        max_shrink_iters: 0,
        rng_seed: RngSeed::Fixed(1),
        ..Config::default()
    });
    let all = prop::collection::vec(act().prop_map(at_commits), 0..160);
    let outcome = runner.run(&all, |acts| {
        let mut harness = Simulation::new(is_ordered);
        plant(&mut harness);
        acts.iter().for_each(|act| harness.act(act));
        harness.drain_and_check();
        Ok(())
    });
    outcome.err().map(|error| error.to_string())
}

/// With `<=` instead of `<`, the change at the snapshot's position is delivered before rows that do
/// not reflect it.
#[test]
fn a_feed_that_goes_one_change_too_far_is_found() {
    let plant = |harness: &mut Simulation| harness.passes_limit = true;
    let shared = found(false, plant).unwrap();
    assert!(shared.contains("a row over newer data"), "{shared}");
    assert!(found(true, plant).is_some());
}

#[test]
fn a_lost_wakeup_is_detected() {
    for is_ordered in [false, true] {
        let found = found(is_ordered, |harness| harness.loses_wakeups = true).unwrap();
        assert!(found.contains("missed wakeup"), "{found}");
    }
}
