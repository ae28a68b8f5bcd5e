//! Tests that a switchover's outcome is decided only once, and that the change log continues after
//! it.

use super::*;
use crate::{
    cluster::{
        Command, CommandResponse, Rejection, State, UnfenceAttempts,
        fixtures::{add_source, follower, source, two_nodes},
    },
    slot::confirm::{LogStart, Origin, SlotPositions, log_start},
};

const DRAINED: Checkpoint = Checkpoint::new(Lsn(9_000), 2);

fn order(state: &mut State, command: UpgradeCommand) -> Result<CommandResponse, Rejection> {
    let name = "shop".to_owned();
    state.apply(Command::Upgrade { name, command })
}

fn advance(state: &mut State, step: SwitchoverStep) -> Result<CommandResponse, Rejection> {
    let began_at = PgTime(1);
    order(state, UpgradeCommand::Advance { began_at, step })
}

fn exchange() -> SwitchoverStep {
    SwitchoverStep::Exchange(Box::new(RoleSwap {
        drained: DRAINED,
        server: Server::default(),
        slot_lsn: Lsn(500),
        publication: 7,
        source_password: None,
        replica_password: None,
    }))
}

fn fenced() -> State {
    let mut state = two_nodes(6);
    let mut new = follower("new");
    new.is_copied = true;
    state.apply(add_source("shop")).unwrap();
    state.apply(Command::AddFollower(Box::new(new))).unwrap();
    state.source_mut("shop").unwrap().attested = Some(Origin::CAPTURED);
    let start = UpgradeCommand::Start {
        replica: "new".to_owned(),
        is_partial: false,
    };
    let begin = UpgradeCommand::Begin {
        began_at: PgTime(1),
        kind: SwitchoverKind::Cutover,
        pooler: None,
    };
    order(&mut state, start).unwrap();
    order(&mut state, begin).unwrap();
    assert!(
        advance(&mut state, exchange()).is_err(),
        "not before the fence"
    );
    advance(&mut state, SwitchoverStep::Fence(PgTime(2))).unwrap();
    state
}

#[test]
fn the_first_of_abort_and_cutover_decides_the_switchover() {
    let stay = SwitchoverStep::Stay(Some(OperatorMessage::new(&codes::upgrade::ABORTED, "gone")));
    let mut state = fenced();
    advance(&mut state, stay.clone()).unwrap();
    let late = advance(&mut state, exchange());
    assert_eq!(late, Err(UpgradeRejection::Overtaken.into()));
    assert_eq!(state.source("shop").unwrap().url, source("shop").url);

    let mut state = fenced();
    advance(&mut state, exchange()).unwrap();
    assert_eq!(advance(&mut state, stay), Ok(CommandResponse::Unchanged));
    assert!(advance(&mut state, exchange()).is_err(), "not twice");
    assert_eq!(state.source("shop").unwrap().url, follower("new").url);
    assert_eq!(state.follower("new").unwrap().url, source("shop").url);
}

#[test]
fn a_log_crosses_the_cutover_point_only_after_draining_the_old_database() {
    let mut state = fenced();
    advance(&mut state, exchange()).unwrap();
    let cutover_point = state.sources["shop"].cutover_point.unwrap();
    assert!(
        cutover_point.to > DRAINED.lsn,
        "though the new server counts lower"
    );
    let crosses =
        [Lsn(9_000), Lsn(9_048), cutover_point.to].map(|end| cutover_point.is_next_for(end));
    assert_eq!(crosses, [false, true, false]);

    let of_empty_log = |low_watermark| {
        let known = SlotPositions {
            low_watermark: Some(low_watermark),
            attested: state.sources["shop"].attested,
            reached: None,
            forced_advance: state.sources["shop"]
                .forced_advance
                .as_ref()
                .map(|it| it.to),
        };
        log_start(Origin::default(), cutover_point.to, &known)
    };
    assert!(matches!(of_empty_log(DRAINED), LogStart::Reset(_)));
    let behind = Checkpoint::new(Lsn(8_000), 1);
    assert!(matches!(of_empty_log(behind), LogStart::ForcedAdvance(_)));
}

fn second(count: i64) -> PgTime {
    PgTime(2 + count * 1_000_000)
}

#[test]
fn a_node_that_cannot_lift_a_fence_is_excluded_for_a_minute_of_that_switchover() {
    let (state, mut attempts) = (fenced(), UnfenceAttempts::default());
    attempts.record("shop", PgTime(1), Some(second(100)));
    for (now, is_excluded) in [(100, true), (159, true), (160, false), (0, false)] {
        let failed = attempts.failed_sources(&state, second(now));
        assert_eq!(failed == ["shop"], is_excluded, "{now}");
    }
    attempts.record("shop", PgTime(0), Some(second(100)));
    assert!(attempts.failed_sources(&state, second(100)).is_empty());
}

#[test]
fn writes_count_as_blocked_until_this_switchover_has_lifted_the_fence() {
    let (state, mut attempts) = (fenced(), UnfenceAttempts::default());
    assert_eq!(attempts.blocked_for(&state, "shop", second(15)), None);
    for (began_at, failed_at, blocked) in [
        (0, None, Some(16)),
        (1, Some(second(3)), Some(16)),
        (1, None, None),
    ] {
        attempts.record("shop", PgTime(began_at), failed_at);
        let found = attempts.blocked_for(&state, "shop", second(16));
        assert_eq!(found, blocked.map(Duration::from_secs));
    }
}
