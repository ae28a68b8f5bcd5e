//! Tests that positions only increase and that shared history maps to the same positions.

use proptest::prelude::*;

use super::*;

fn server(timeline: u32, switches: &[(u32, u64)]) -> Server {
    let switch = |(timeline, end): &(u32, u64)| Switch {
        timeline: *timeline,
        end: Lsn(*end),
    };
    Server {
        system_identifier: 7,
        timeline,
        switches: switches.iter().map(switch).collect(),
    }
}

#[test]
fn a_timeline_history_file_is_parsed() {
    let file = "1\t0/3000148\tno recovery target specified\n\n2\t16/B374D848\tbefore 2026-01-01\n";
    let switches = Server::parse_switches(file).unwrap();
    let expected = server(3, &[(1, 0x300_0148), (2, 0x16_B374_D848)]);
    assert_eq!(switches, expected.switches);
    assert_eq!(Server::parse_switches("# a comment\n"), Some(Vec::new()));
    assert_eq!(Server::parse_switches("1 nonsense"), None);
}

#[test]
fn servers_share_history_up_to_the_first_timeline_divergence() {
    let first = server(1, &[]);
    let promoted = server(2, &[(1, 100)]);
    let cases = [
        (&first, &first, Shared::All),
        (&promoted, &promoted, Shared::All),
        (&first, &promoted, Shared::UpTo(Lsn(100))),
        // Two standbys of one server, promoted at different LSNs, get the same timeline number.
        (&promoted, &server(2, &[(1, 90)]), Shared::UpTo(Lsn(90))),
        (
            &promoted,
            &server(3, &[(1, 100), (2, 150)]),
            Shared::UpTo(Lsn(150)),
        ),
        (
            &server(3, &[(1, 100), (2, 150)]),
            &server(4, &[(1, 100), (2, 150), (3, 170)]),
            Shared::UpTo(Lsn(170)),
        ),
        // A second promotion from the first timeline skipped a timeline number that was in use.
        (&promoted, &server(3, &[(1, 100)]), Shared::UpTo(Lsn(100))),
    ];
    for (one, other, shared) in cases {
        assert_eq!(one.shared_with(other), shared, "{one:?} and {other:?}");
        assert_eq!(other.shared_with(one), shared, "{other:?} and {one:?}");
    }
    let foreign = Server {
        system_identifier: 8,
        ..first.clone()
    };
    assert_eq!(first.shared_with(&foreign), Shared::Nothing);
    let third = server(3, &[(1, 100), (2, 150)]);
    let at = [99, 100, 149, 150].map(|lsn| third.timeline_at(Lsn(lsn)));
    assert_eq!(at, [1, 2, 2, 3]);
}

#[test]
fn only_changes_read_past_the_end_of_a_timeline_are_undone() {
    let history = History {
        server: server(2, &[(1, 100)]),
        ..History::default()
    };
    let promoted = server(3, &[(1, 100), (2, 150)]);
    let found = |server: &Server, reached, is_all_known| {
        history.compare(server, Lsn(reached), is_all_known)
    };
    assert_eq!(found(&promoted, 150, true), HistoryMatch::Compatible);
    assert_eq!(
        found(&promoted, 151, true),
        HistoryMatch::Diverged(Lsn(150))
    );
    assert_eq!(
        found(&promoted, 120, false),
        HistoryMatch::Diverged(Lsn(150))
    );
    assert_eq!(
        found(&server(2, &[(1, 100)]), 900, false),
        HistoryMatch::Compatible
    );
    assert_eq!(
        found(&server(2, &[(1, 90)]), 120, true),
        HistoryMatch::Diverged(Lsn(90))
    );
    assert_eq!(
        found(&server(1, &[]), 120, true),
        HistoryMatch::Older(Lsn(100))
    );
    let foreign = Server::default();
    assert_eq!(found(&foreign, 0, true), HistoryMatch::Foreign);
}

#[test]
fn a_branch_keeps_shared_positions_and_maps_the_rest_to_a_new_incarnation() {
    let mut history = History::default();
    assert_eq!(history.position(Lsn(500)), Lsn(500));
    history.branch_off(Lsn(100), Lsn(180), Some(3)).unwrap();
    let new = |lsn: u64| Lsn(lsn).in_incarnation(1);
    assert_eq!(history.position(Lsn(99)), Lsn(99));
    assert_eq!(history.position(Lsn(100)), new(100));
    assert_eq!(history.position_of_end(Lsn(100)), Lsn(100));
    assert_eq!(history.position_of_end(Lsn(101)), new(101));
    // A consumer that received lost transactions has all of the shared history and nothing after
    // it.
    let lsns = [Lsn(99), Lsn(100), Lsn(180), new(100), new(130)].map(|it| history.lsn(it).0);
    assert_eq!(lsns, [99, 100, 100, 100, 130]);
    // A second branch that begins before the first replaces it entirely.
    history.branch_off(Lsn(60), new(130), None).unwrap();
    assert_eq!(history.branches.len(), 1);
    assert_eq!(history.position(Lsn(100)), Lsn(100).in_incarnation(2));
    assert_eq!(history.lsn(new(130)), Lsn(60));
}

#[test]
fn the_last_incarnation_has_no_next() {
    let mut history = History::default();
    let last = Lsn(5).in_incarnation(INCARNATION_MAX);
    assert_eq!(history.branch_off(Lsn(1), last, None), Err(TooManyBranches));
    assert_eq!(history, History::default());
}

proptest! {
    /// After any restore or promotion, new positions are greater than all earlier ones.
    #[test]
    fn positions_only_grow(steps in proptest::collection::vec((0..1_000_u64, 1..1_000_u64), 1..20)) {
        let mut history = History::default();
        let mut end = Lsn(1_000);
        for (back, written) in steps {
            let begins = Lsn(history.lsn(end).0.saturating_sub(back));
            let shared = Lsn(begins.0.saturating_sub(1));
            let before = history.position(shared);
            let greatest = end;
            history.branch_off(begins, end, None).unwrap();
            prop_assert_eq!(history.position(shared), if begins.0 == 0 { history.position(Lsn(0)) } else { before });
            prop_assert!(history.position(begins) > greatest);
            prop_assert_eq!(history.lsn(history.position(begins)), begins);
            prop_assert_eq!(history.lsn(greatest), begins);
            end = history.position(Lsn(begins.0 + written));
            let numbers: Vec<_> = history.branches.iter().map(|it| (it.begins, it.incarnation)).collect();
            prop_assert!(numbers.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1));
        }
    }
}

#[test]
fn a_lost_history_continues_in_the_incarnation_of_the_change_log() {
    let mut history = History::default();
    history.adopt_incarnation(Lsn(900));
    assert_eq!(history, History::default());
    let end = Lsn(900).in_incarnation(2);
    history.adopt_incarnation(end);
    assert!(history.position(Lsn(899)) < end && end < history.position(Lsn(901)));
    assert_eq!(history.lsn(end), Lsn(900));
    history.branch_off(Lsn(500), end, Some(1)).unwrap();
    let branched = history.clone();
    history.adopt_incarnation(end);
    assert_eq!((history.incarnation(), &history), (3, &branched));
}

#[test]
fn undone_transactions_are_counted_only_if_no_node_may_have_read_further() {
    let delivered = |position, is_unfinished: bool| DeliveryBound {
        position: Lsn(position),
        unfinished: is_unfinished.then_some(Lsn(5)),
        stopped_at: None,
    };
    let branch_point = Lsn(50);
    for (delivered, end, may_exceed, left_at) in [
        (delivered(50, false), 10, false, 50),
        (delivered(51, false), 10, true, 51),
        (delivered(60, false), 70, false, 70),
        (delivered(20, true), 10, true, 50),
        (delivered(20, true), 70, true, 70),
    ] {
        assert_eq!(delivered.may_exceed(branch_point, Lsn(end)), may_exceed);
        assert_eq!(delivered.left_at(branch_point, Lsn(end)), Lsn(left_at));
    }
}
