//! Tests of cool-downs, rate limits, priorities, fairness and wake-up times.

use super::*;

#[test]
fn a_cool_down_follows_each_range() {
    let mut harness = Harness::new(&[4]);
    harness.create("a", cooling(3), 100);
    let first = harness.pull("a").unwrap();
    harness.now += seconds(10);
    assert!(
        !harness.schedule.read(first.ticket),
        "the pause comes first"
    );
    assert_eq!(harness.pull("a"), None);
    harness.finish(first.ticket);
    assert_eq!(harness.pull("a"), None);
    assert_eq!(harness.next_due(), Some(harness.now + seconds(3)));
    harness.now += seconds(3);
    assert!(harness.pull("a").is_some());
}

#[test]
fn a_subscription_cool_down_applies_to_its_dumps_until_cleared() {
    let mut harness = Harness::new(&[4]);
    harness.create("a", small(1), 100);
    harness.create("b", small(1), 100);
    let set = |harness: &mut Harness, cool_down| {
        let command = DumpCommand::SetCoolDown {
            stream: "shop".to_owned(),
            consumer: "a".to_owned(),
            cool_down,
        };
        harness.apply(Command::Dump(command));
    };
    set(&mut harness, seconds(60));
    for consumer in ["a", "b"] {
        let range = harness.pull(consumer).unwrap();
        harness.finish(range.ticket);
    }
    assert_eq!(harness.pull("a"), None);
    assert!(harness.pull("b").is_some());
    harness.now += seconds(60);
    let range = harness.pull("a").unwrap();
    set(&mut harness, Duration::ZERO);
    harness.finish(range.ticket);
    assert!(harness.pull("a").is_some());
}

#[test]
fn ranges_that_are_done_fast_are_followed_by_larger_ones() {
    let mut harness = Harness::new(&[4]);
    harness.create(
        "a",
        DumpOptions {
            parallel: 1,
            ..DumpOptions::default()
        },
        1_000_000,
    );
    let mut lengths = Vec::new();
    for took in [100, 100, 100, 100, 2_000, 100] {
        let range = harness.pull("a").unwrap();
        let (first, last) = pages(&range);
        lengths.push((last - first + 1) / 4_096);
        harness.now += Duration::from_millis(took);
        let bytes = u64::from(last - first + 1) * 8_192;
        harness.finish_with(range.ticket, 1, bytes);
    }
    assert_eq!(lengths, [1, 2, 4, 8, 8, 4]);
}

#[test]
fn the_rate_limit_holds_on_average() {
    let mut harness = Harness::new(&[4]);
    let options = DumpOptions {
        rate_bytes_per_second: Some(100_000),
        ..small(4)
    };
    harness.create("a", options, 10_000);
    let (begin, mut delivered) = (harness.now, 0);
    while harness.now < begin + seconds(300) {
        while let Some(assignment) = harness.pull("a") {
            // Twice the planned estimate.
            let bytes = 2 * (64 << 10);
            harness.finish_with(assignment.ticket, 1, bytes);
            delivered += bytes;
        }
        harness.now = harness.next_due().unwrap();
    }
    let rate = delivered / 300;
    assert!((95_000..=105_000).contains(&rate), "{rate}");
}

#[test]
fn a_slow_rate_makes_small_ranges() {
    let mut harness = Harness::new(&[4]);
    let options = DumpOptions {
        rate_bytes_per_second: Some(200_000),
        ..DumpOptions::default()
    };
    harness.create("a", options, 10_000);
    assert_eq!(
        harness.pull_pages("a"),
        Some((0, 11)),
        "half a second's worth"
    );
}

#[test]
fn equal_dumps_take_turns_and_the_more_important_goes_first() {
    let mut harness = Harness::new(&[9]);
    let important = |priority| DumpOptions {
        priority,
        ..small(9)
    };
    let dumps = [0, 0, 5].map(|priority| harness.create("a", important(priority), 16));
    let order: Vec<_> = std::iter::from_fn(|| harness.pull("a"))
        .map(|assignment| assignment.dump)
        .collect();
    let [first, second, best] = dumps;
    assert_eq!(order, [best, best, first, second, first, second]);
}

#[test]
fn dumps_of_different_consumers_take_turns_on_one_replica() {
    let mut harness = Harness::new(&[1]);
    for consumer in ["a", "b", "c"] {
        harness.create(consumer, small(1), 1_000);
    }
    let mut served = Vec::new();
    for _ in 0..9 {
        // The same consumer always pulls first.
        let range = ["a", "b", "c"]
            .into_iter()
            .find_map(|name| harness.pull(name));
        for consumer in ["a", "b", "c"] {
            assert_eq!(harness.pull(consumer), None);
        }
        let range = range.unwrap();
        served.push(range.dump.0);
        harness.finish(range.ticket);
    }
    assert_eq!(served, [1, 2, 3, 1, 2, 3, 1, 2, 3]);
}

fn important() -> DumpOptions {
    DumpOptions {
        priority: 1,
        ..small(1)
    }
}

#[test]
fn a_higher_priority_dump_reserves_the_next_free_replica_unless_its_consumer_left() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 100);
    let best = harness.create("b", important(), 100);
    let running = harness.pull("a").unwrap();
    assert_eq!(harness.pull("b"), None, "no replica is free");
    harness.finish(running.ticket);
    assert_eq!(harness.pull("a"), None, "it is reserved");
    assert_eq!(harness.pull("b").unwrap().dump, best);
    let running = harness.schedule.last_ticket();

    assert_eq!(harness.pull("a"), None);
    harness.finish(running);
    assert!(
        harness.pull("a").is_some(),
        "the higher-priority consumer did not pull"
    );
}

#[test]
fn a_reservation_expires() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 100);
    harness.create("b", important(), 100);
    let running = harness.pull("a").unwrap();
    assert_eq!(harness.pull("b"), None);
    harness.finish(running.ticket);
    assert_eq!(harness.pull("a"), None);
    harness.now = harness.next_due().unwrap();
    assert!(harness.pull("a").is_some(), "consumer b stopped pulling");
}

#[test]
fn an_idle_schedule_has_no_wakeup_time() {
    let mut harness = Harness::new(&[1]);
    assert_eq!(harness.next_due(), None);
    let id = harness.create("a", small(1), 0);
    let range = harness.pull("a").unwrap();
    assert_eq!(harness.next_due(), None);
    harness.give_up(range.ticket, RangeFailure::Consumer("no".to_owned()));
    assert_eq!(harness.next_due(), Some(harness.now + seconds(2)));
    harness.act(id, DumpAction::Pause);
    assert_eq!(harness.next_due(), None);
}

/// Simulates two dumps whose ranges keep to their rate shares, and checks the bytes read in every
/// one-second window.
#[test]
fn all_dumps_together_stay_under_the_rate_of_their_replica() {
    const RATE: u64 = 1_000_000;
    let mut harness = Harness::new(&[3]);
    harness.set_rate("r1", Some(RATE));
    harness.create("a", small(2), 20_000);
    harness.create("b", small(4), 20_000);
    let step = Duration::from_millis(10);
    let (mut running, mut taken) = (Vec::new(), Vec::new());
    for _ in 0..6_000 {
        while let Some(range) = harness.pull("a").or_else(|| harness.pull("b")) {
            // Twice the planned estimate.
            running.push((range, 2 * (64 << 10)));
        }
        let shares = running
            .iter()
            .map(|(range, _)| range.rate_bytes_per_second.unwrap());
        assert!(shares.sum::<u64>() <= RATE, "{running:?}");
        harness.now += step;
        let mut read = 0;
        let mut rest = Vec::new();
        for (range, left) in std::mem::take(&mut running) {
            let part = (range.rate_bytes_per_second.unwrap() / 100).min(left);
            read += part;
            if left > part {
                rest.push((range, left - part));
            } else {
                harness.finish_with(range.ticket, 1, 2 * (64 << 10));
            }
        }
        running = rest;
        taken.push(read);
    }
    let second = |taken: &[u64]| taken.iter().sum::<u64>();
    let most = taken.windows(100).map(second).max().unwrap();
    assert!(most <= RATE, "{most} bytes in a second");
    let mean = taken.iter().sum::<u64>() / 60;
    assert!(mean >= RATE * 8 / 10, "{mean} bytes a second");
    let both = harness.state.dumps.values();
    assert!(
        both.map(|dump| dump.tables[0].bytes)
            .all(|bytes| bytes > 15 * RATE)
    );
}

#[test]
fn only_a_replica_with_a_low_rate_limit_gets_small_ranges() {
    let mut harness = Harness::new(&[4, 4]);
    harness.set_rate("r1", Some(200_000));
    let options = DumpOptions {
        parallel: 2,
        ..DumpOptions::default()
    };
    harness.create("a", options, 100_000);
    let ranges = [harness.pull("a").unwrap(), harness.pull("a").unwrap()];
    let reported = ranges.map(|range| {
        let (first, last) = pages(&range);
        (range.replica, last - first + 1, range.rate_bytes_per_second)
    });
    let slow = ("r1".to_owned(), 12, Some(200_000));
    assert_eq!(reported, [slow, ("r2".to_owned(), 4_096, None)]);
    harness.set_rate("r1", None);
    harness.sync();
    assert_eq!(harness.schedule.share("r1", harness.now), None);
    assert!(harness.try_set_rate("r3", Some(1)).is_err());
}

#[test]
fn unread_bytes_are_not_charged_to_the_rate_limit() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 20_000);
    harness.set_rate("r1", Some(1_000));
    harness.sync();
    // The range is charged about 64 seconds of the rate, but ends after one second.
    let range = harness.pull("a").unwrap();
    harness.now += seconds(1);
    harness
        .schedule
        .give_up(range.ticket, RangeFailure::Disconnected, harness.now);
    let range = harness.pull("a");
    let range = range.or_else(|| {
        harness.now += seconds(2);
        harness.pull("a")
    });
    assert!(range.is_some(), "{:?}", harness.next_due());
    // A gateway that reports no counts is charged the estimate.
    let finished = harness
        .schedule
        .finished(range.unwrap().ticket, 0, 0, harness.now);
    record(&mut harness.state, finished.unwrap());
    harness.sync();
    assert!(harness.pull("a").is_none());
    // Changing the limit clears the charge. After the limit is removed, no range waits for it.
    harness.set_rate("r1", Some(2_000));
    harness.sync();
    let range = harness.pull("a").unwrap();
    harness.set_rate("r1", None);
    harness.sync();
    let finished = harness
        .schedule
        .finished(range.ticket, 1, 1 << 20, harness.now);
    record(&mut harness.state, finished.unwrap());
    harness.sync();
    assert!(harness.pull("a").is_some());
}

#[test]
fn a_dump_without_a_connected_consumer_gets_no_share_of_the_rate() {
    let mut harness = Harness::new(&[4]);
    harness.set_rate("r1", Some(1_000_000));
    harness.create("a", small(1), 20_000);
    harness.create("b", small(3), 20_000);
    let range = harness.pull("a").unwrap();
    assert_eq!(range.rate_bytes_per_second, Some(1_000_000));
}

#[test]
fn higher_parallelism_makes_ranges_smaller() {
    for (parallel, expected) in [(1, 4_096), (2, 4_096), (4, 2_048), (8, 1_024), (64, 1_024)] {
        let mut harness = Harness::new(&[64]);
        let options = DumpOptions {
            parallel,
            ..DumpOptions::default()
        };
        harness.create("a", options, 1_000_000);
        let (first, last) = harness.pull_pages("a").unwrap();
        assert_eq!(last - first + 1, expected, "{parallel} at once");
    }
}
