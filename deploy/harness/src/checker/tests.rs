//! Tests that the checker finds each injected fault and reports no false positives.

use super::*;
use crate::history::{IDS_PER_LANE, Outcome};

/// Transaction ids: three in lane 1 and one in lane 2.
const FIRST: i64 = IDS_PER_LANE + 11;
const SECOND: i64 = IDS_PER_LANE + 12;
const THIRD: i64 = IDS_PER_LANE + 13;
const OTHER: i64 = 2 * IDS_PER_LANE + 1;
const ALL: [i64; 4] = [FIRST, SECOND, THIRD, OTHER];

/// The test history. Lane 1 inserts, updates and deletes; lane 2 only inserts.
fn written() -> Vec<Transaction> {
    let transaction = |id, keys: [i64; 2], updated: &[i64], deleted: &[i64]| Transaction {
        id,
        lane: id / IDS_PER_LANE,
        inserted: keys[0]..keys[1],
        updated: updated.to_vec(),
        deleted: deleted.to_vec(),
        outcome: Outcome::Confirmed,
    };
    let key = |number| IDS_PER_LANE + number;
    let other = 2 * IDS_PER_LANE;
    vec![
        transaction(FIRST, [key(1), key(4)], &[], &[]),
        transaction(SECOND, [key(4), key(4)], &[key(1)], &[key(2)]),
        transaction(THIRD, [key(4), key(5)], &[key(1), key(3)], &[]),
        transaction(OTHER, [other, other + 2], &[], &[]),
    ]
}

/// Returns the fault-free stream of the given transactions, one transaction after another.
fn stream(ids: &[i64]) -> Vec<Delivery> {
    let written = written();
    let of = |id: &i64| written.iter().find(|one| one.id == *id).unwrap().events();
    let events = ids.iter().flat_map(of);
    let got = events.map(|event| Delivery {
        item: Item::Change(event),
        session: 1,
    });
    got.collect()
}

fn history(surviving: &[i64]) -> History {
    History::new(written(), surviving.iter().copied())
}

#[test]
fn a_correct_stream_passes_in_any_commit_order_across_lanes() {
    let orders = [
        ALL,
        [OTHER, FIRST, SECOND, THIRD],
        [FIRST, OTHER, SECOND, THIRD],
    ];
    for order in orders {
        let verdict = check_deliveries(&history(&ALL), &stream(&order))
            .ensure_ok()
            .unwrap();
        assert_eq!((verdict.arrived, verdict.redelivered), (14, 0));
    }
}

#[test]
fn every_missing_change_is_found() {
    let whole = stream(&ALL);
    for index in 0..whole.len() {
        let mut got = whole.clone();
        got.remove(index);
        let verdict = check_deliveries(&history(&ALL), &got);
        assert_eq!(verdict.lost.count, 1, "number {index}: {verdict}");
        verdict.ensure_ok().unwrap_err();
    }
}

#[test]
fn every_duplicate_is_found_unless_a_new_session_redelivers_it() {
    let whole = stream(&ALL);
    for index in 0..whole.len() {
        let mut got = whole.clone();
        got.push(got[index]);
        let verdict = check_deliveries(&history(&ALL), &got);
        assert_eq!(verdict.duplicated.count, 1, "number {index}: {verdict}");
        verdict.ensure_ok().unwrap_err();

        got.last_mut().unwrap().session = 2;
        let verdict = check_deliveries(&history(&ALL), &got).ensure_ok().unwrap();
        assert_eq!(verdict.redelivered, 1);
    }
}

#[test]
fn reordered_transactions_within_a_lane_are_found() {
    let verdict = check_deliveries(&history(&ALL), &stream(&[FIRST, THIRD, SECOND, OTHER]));
    assert_eq!(verdict.reordered.count, 4, "{verdict}");
    assert_eq!(
        verdict.lost.count + verdict.duplicated.count,
        0,
        "{verdict}"
    );
}

#[test]
fn undone_transactions_must_be_declared_after_their_delivery() {
    let committed = [FIRST, SECOND, OTHER];
    let mut got = stream(&[FIRST, SECOND, THIRD]);
    let word = Delivery {
        item: Item::Declared,
        session: 1,
    };
    let silent = check_deliveries(
        &history(&committed),
        &[got.clone(), stream(&[OTHER])].concat(),
    );
    assert_eq!(silent.undeclared.count, 4, "{silent}");

    let early = check_deliveries(
        &history(&committed),
        &[vec![word], got.clone(), stream(&[OTHER])].concat(),
    );
    assert_eq!(early.undeclared.count, 4, "{early}");

    got.push(word);
    got.extend(stream(&[OTHER]));
    let verdict = check_deliveries(&history(&committed), &got)
        .ensure_ok()
        .unwrap();
    assert_eq!(verdict.undone, 4);
}

#[test]
fn changes_that_were_never_written_are_found() {
    let mut got = stream(&ALL);
    got.push(Delivery {
        item: Item::Change(Event::Committed { by: FIRST + 5 }),
        session: 1,
    });
    got.push(Delivery {
        item: Item::Change(Event::Committed {
            by: 3 * IDS_PER_LANE,
        }),
        session: 1,
    });
    let verdict = check_deliveries(&history(&ALL), &got);
    assert_eq!(verdict.never_written.count, 1, "{verdict}");
    assert_eq!(verdict.others, 1, "another writer's change is only counted");
}
