//! Tests that a switchover's outcome is decided only once, and that the change log continues after
//! it.

use super::*;
use crate::{
    cluster::{
        Answer, Command, Refusal, State,
        fixtures::{add_source, follower, source, two_nodes},
    },
    slot::confirm::{Known, LogStart, Origin, log_start},
};

const DRAINED: Checkpoint = Checkpoint::new(Lsn(9_000), 2);

fn order(state: &mut State, command: UpgradeCommand) -> Result<Answer, Refusal> {
    let name = "shop".to_owned();
    state.apply(Command::Upgrade { name, command })
}

fn advance(state: &mut State, step: SwitchoverStep) -> Result<Answer, Refusal> {
    let began_at = PgTime(1);
    order(state, UpgradeCommand::Advance { began_at, step })
}

fn exchange() -> SwitchoverStep {
    SwitchoverStep::Exchange(Box::new(Exchange {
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
    state.attested.insert("shop".to_owned(), Origin::CAPTURED);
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
fn of_giving_up_and_changing_places_the_first_one_holds() {
    let stay = SwitchoverStep::Stay(Some(Remark::new(&codes::upgrade::GIVEN_UP, "gone")));
    let mut state = fenced();
    advance(&mut state, stay.clone()).unwrap();
    let late = advance(&mut state, exchange());
    assert_eq!(late, Err(UpgradeRefusal::Overtaken.into()));
    assert_eq!(state.source("shop").unwrap().url, source("shop").url);

    let mut state = fenced();
    advance(&mut state, exchange()).unwrap();
    assert_eq!(advance(&mut state, stay), Ok(Answer::Unchanged));
    assert!(advance(&mut state, exchange()).is_err(), "not twice");
    assert_eq!(state.source("shop").unwrap().url, follower("new").url);
    assert_eq!(state.follower("new").unwrap().url, source("shop").url);
}

#[test]
fn no_log_passes_over_what_it_lacks_of_the_old_database() {
    let mut state = fenced();
    advance(&mut state, exchange()).unwrap();
    let seam = state.added_sixth.seams["shop"];
    assert!(seam.to > DRAINED.lsn, "though the new server counts lower");
    let crosses = [Lsn(9_000), Lsn(9_048), seam.to].map(|end| seam.is_next_for(end));
    assert_eq!(crosses, [false, true, false]);

    let of_empty_log = |floor| {
        let known = Known {
            floor: Some(floor),
            attested: state.attested.get("shop").copied(),
            reached: None,
            let_go: state.let_go.get("shop").map(|it| it.to),
        };
        log_start(Origin::default(), seam.to, &known)
    };
    assert!(matches!(of_empty_log(DRAINED), LogStart::Anew(_)));
    let behind = Checkpoint::new(Lsn(8_000), 1);
    assert!(matches!(of_empty_log(behind), LogStart::LetGo(_)));
}
