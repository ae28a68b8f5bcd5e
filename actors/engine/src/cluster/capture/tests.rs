//! Tests that a source's cluster state lasts until the source is removed, and changes only under
//! the current epoch.

use super::*;
use crate::{
    cluster::{
        Command,
        fixtures::{declare_gap, raise, remove_source, source, with_sources},
    },
    lsn::Lsn,
    slot::{history::Server, wal_guard::WalPolicy},
};

const SHOP: &str = "shop";

/// Returns a cluster with one source, at the given protocol version.
fn state(protocol: u32) -> State {
    let mut state = with_sources(&[SHOP]);
    raise(&mut state, protocol);
    state
}

fn remove(state: &mut State) {
    state.apply(remove_source(SHOP)).unwrap();
}

fn change(change: SourceChange) -> Command {
    let name = SHOP.to_owned();
    Command::ChangeSource { name, change }
}

fn keep(epoch: u64, oid: u32) -> Command {
    Command::KeepPublication {
        name: SHOP.to_owned(),
        epoch: Epoch(epoch),
        oid,
    }
}

fn forced_advance(epoch: u64, to: u64) -> Command {
    Command::ForceAdvance {
        name: SHOP.to_owned(),
        epoch: Epoch(epoch),
        forced_advance: ForcedAdvance {
            to: Lsn(to),
            reason: "wal_guard".to_owned(),
        },
    }
}

fn declare(from: u64, to: Option<u64>) -> Command {
    declare_gap(SHOP, "publication_dropped", from, to)
}

fn keep_history(epoch: u64, history: &History) -> Command {
    Command::KeepHistory {
        name: SHOP.to_owned(),
        epoch: Epoch(epoch),
        history: Box::new(history.clone()),
    }
}

#[test]
fn omitted_source_settings_stay_unchanged() {
    let mut state = state(3);
    let before = state.sources[SHOP].definition.clone();
    let nothing = change(SourceChange::default());
    assert_eq!(state.apply(nothing), Ok(CommandResponse::Unchanged));
    let tables = change(SourceChange {
        tables: Some(vec!["sales.*".to_owned()]),
        on_gap: Some(OnGap::Continue),
        ..SourceChange::default()
    });
    assert_eq!(state.apply(tables.clone()), Ok(CommandResponse::Done));
    assert_eq!(state.apply(tables), Ok(CommandResponse::Unchanged));
    let after = &state.sources[SHOP].definition;
    assert_eq!(after.tables, ["sales.*"]);
    assert_eq!(after.on_gap, OnGap::Continue);
    assert_eq!(
        (&after.exclude, after.epoch),
        (&before.exclude, before.epoch)
    );
}

#[test]
fn switching_publications_is_not_mistaken_for_a_recreated_publication() {
    let mut state = state(3);
    state.apply(keep(0, 7)).unwrap();
    let other = change(SourceChange {
        publication: Some(NewPublication {
            name: "theirs".to_owned(),
            is_ours: false,
        }),
        ..SourceChange::default()
    });
    assert_eq!(state.apply(other), Ok(CommandResponse::Done));
    assert!(
        state
            .sources
            .values()
            .all(|it| it.publication_oid.is_none())
    );
    assert!(
        state.apply(keep(0, 7)).is_err(),
        "a command from the previous agent is rejected"
    );
    let source = &state.sources[SHOP];
    assert!(!source.owns_publication && source.epoch == Epoch(1));
    assert_eq!(state.epochs[SHOP], Epoch(1));
}

#[test]
fn changing_a_source_is_rejected_on_an_older_protocol() {
    let rejected = state(2).apply(change(SourceChange::default()));
    assert!(matches!(rejected, Err(Rejection::Protocol { .. })));
    assert_eq!(
        change(SourceChange::default()).min_protocol(),
        PROTOCOL_SERVER_HISTORY
    );
}

#[test]
fn the_forced_advance_lsn_is_monotonic_and_needs_the_newest_epoch() {
    let mut state = state(1);
    assert_eq!(
        state.apply(forced_advance(0, 50)),
        Ok(CommandResponse::Done)
    );
    assert_eq!(
        state.apply(forced_advance(0, 40)),
        Ok(CommandResponse::Unchanged)
    );
    let rejected = state.apply(forced_advance(3, 90));
    assert!(matches!(rejected, Err(Rejection::EpochMoved { .. })));
    assert_eq!(
        state.sources[SHOP].forced_advance.as_ref().unwrap().to,
        Lsn(50)
    );
    remove(&mut state);
    assert!(state.sources.values().all(|it| it.forced_advance.is_none()));
}

#[test]
fn a_source_is_added_with_its_wal_guard_options() {
    let mut state = State::default();
    let mode = WalGuardOptions {
        limit_bytes: Some(20 << 30),
        policy: Some(WalPolicy::Spill),
        ..WalGuardOptions::default()
    };
    let add = |mode| Command::AddGuardedSource {
        source: Box::new(source(SHOP)),
        wal: mode,
    };
    assert_eq!(state.apply(add(mode)), Ok(CommandResponse::Done));
    assert_eq!(state.apply(add(mode)), Ok(CommandResponse::Unchanged));
    assert_eq!(state.sources[SHOP].wal_guard, mode);
    // Add the same source with a different limit.
    let other = WalGuardOptions {
        limit_bytes: Some(1),
        ..mode
    };
    assert_eq!(state.apply(add(other)), Ok(CommandResponse::Done));
    let set = |name: &str, mode| Command::SetWalGuard {
        name: name.to_owned(),
        wal: mode,
    };
    let nothing = WalGuardOptions::default();
    assert_eq!(state.apply(set(SHOP, nothing)), Ok(CommandResponse::Done));
    assert_eq!(
        state.apply(set(SHOP, nothing)),
        Ok(CommandResponse::Unchanged)
    );
    assert!(
        state
            .sources
            .values()
            .all(|it| it.wal_guard == WalGuardOptions::default())
    );
    let unknown = state.apply(set("nope", mode));
    assert!(matches!(unknown, Err(Rejection::UnknownSource { .. })));
}

#[test]
fn the_publication_is_stored_under_the_newest_epoch_until_source_removal() {
    let mut state = state(1);
    let rejected = state.apply(keep(0, 7));
    assert!(matches!(rejected, Err(Rejection::Protocol { .. })));
    assert_eq!(
        (state.raised_protocol, state.sources[SHOP].publication_oid),
        (0, None),
        "nothing of a later version"
    );
    raise(&mut state, 2);
    assert_eq!(state.apply(keep(0, 7)), Ok(CommandResponse::Done));
    assert_eq!(state.apply(keep(0, 7)), Ok(CommandResponse::Unchanged));
    let rejected = state.apply(keep(3, 8));
    assert!(matches!(rejected, Err(Rejection::EpochMoved { .. })));
    assert_eq!(state.sources[SHOP].publication_oid, Some(7));
    remove(&mut state);
    assert!(
        state
            .sources
            .values()
            .all(|it| it.publication_oid.is_none())
    );
    assert_eq!(state.protocol(), 2);
}

#[test]
fn a_gap_is_open_until_it_has_an_end_or_the_slot_passes_it() {
    let mut state = state(1);
    let open = |state: &State| state.open_gap(SHOP).map(|gap| gap.from.0);
    assert_eq!(open(&state), None);
    state.apply(declare(100, None)).unwrap();
    assert_eq!(open(&state), Some(100));
    state.apply(declare(100, Some(150))).unwrap();
    assert_eq!(open(&state), None);
    // The next owner has a shorter change log, and closes the gap from an earlier start.
    state.apply(declare(200, None)).unwrap();
    state.apply(declare(190, Some(260))).unwrap();
    assert_eq!(open(&state), None);
    // A late declaration from a node that was suspended.
    state.apply(declare(210, None)).unwrap();
    assert_eq!(open(&state), Some(210));
    state.apply(forced_advance(0, 260)).unwrap();
    assert_eq!(open(&state), None);
}

#[test]
fn the_history_is_stored_under_the_newest_epoch_until_source_removal() {
    let mut state = state(1);
    let server = Server {
        system_identifier: 7,
        timeline: 2,
        ..Server::default()
    };
    let mut history = History {
        server,
        ..History::default()
    };
    let rejected = state.apply(keep_history(0, &history));
    assert!(matches!(rejected, Err(Rejection::Protocol { .. })));
    raise(&mut state, 3);
    assert_eq!(state.history(SHOP), None);
    assert_eq!(
        state.apply(keep_history(0, &history)),
        Ok(CommandResponse::Done)
    );
    assert_eq!(
        state.apply(keep_history(0, &history)),
        Ok(CommandResponse::Unchanged)
    );
    history.branch_off(Lsn(5), Lsn(9), Some(1)).unwrap();
    let rejected = state.apply(keep_history(1, &history));
    assert!(matches!(rejected, Err(Rejection::EpochMoved { .. })));
    assert_eq!(
        state.apply(keep_history(0, &history)),
        Ok(CommandResponse::Done)
    );
    assert_eq!(state.history(SHOP), Some(&history));
    remove(&mut state);
    assert!(state.sources.values().all(|it| it.history.is_none()));
}
