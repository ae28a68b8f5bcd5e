//! Tests of adding and removing dump sources, including removal with their source.

use super::*;
use crate::{
    cluster::{
        Command, CommandResponse, DumpCommand, DumpOptions, DumpRule, NewDump,
        PROTOCOL_PUBLICATION_OID, Rejection, State,
        fixtures::{remove_source, with_sources},
    },
    dump::schedule::fixtures::plan,
    lsn::Lsn,
    slot::history::Branch,
};

fn replica(name: &str) -> Replica {
    Replica {
        name: name.to_owned(),
        source: "shop".to_owned(),
        url: "postgres://pgcapture@standby/shop".to_owned(),
        password: None,
        kind: ReplicaKind::Standby,
        system_identifier: 7,
        ranges_max: DEFAULT_RANGES_MAX,
        lag_max: DEFAULT_LAG_MAX,
        created_at: PgTime(1),
    }
}

fn shop() -> State {
    with_sources(&["shop", "audit"])
}

fn add(state: &mut State, replica: Replica) -> Result<CommandResponse, Rejection> {
    state.apply(Command::AddReplica(Box::new(replica)))
}

#[test]
fn the_same_replica_is_added_once() {
    let mut state = shop();
    assert_eq!(add(&mut state, replica("r1")), Ok(CommandResponse::Done));
    let later = Replica {
        created_at: PgTime(9),
        ..replica("r1")
    };
    assert_eq!(add(&mut state, later), Ok(CommandResponse::Unchanged));
    let other = Replica {
        ranges_max: 7,
        ..replica("r1")
    };
    let rejection = add(&mut state, other).unwrap_err();
    assert!(rejection.to_string().contains("a different definition"));
    assert_eq!(state.replica("r1").unwrap().created_at, PgTime(1));
}

#[test]
fn a_rate_limit_needs_protocol_support_and_is_removed_with_its_replica() {
    let mut state = shop();
    add(&mut state, replica("r1")).unwrap();
    let set = |state: &mut State, rate| {
        let name = "r1".to_owned();
        state.apply(Command::SetReplicaRate { name, rate })
    };
    let rejection = set(&mut state, Some(9)).unwrap_err();
    assert!(matches!(rejection, Rejection::Protocol { wanted: 2, .. }));
    state.raised_protocol = PROTOCOL_PUBLICATION_OID;
    assert_eq!(set(&mut state, Some(9)), Ok(CommandResponse::Done));
    assert_eq!(set(&mut state, Some(9)), Ok(CommandResponse::Unchanged));
    assert_eq!(state.replica_rate("r1"), Some(9));
    assert_eq!(set(&mut state, None), Ok(CommandResponse::Done));
    assert_eq!(state.replica_rate("r1"), None);
    for removal in [
        Command::RemoveReplica {
            name: "r1".to_owned(),
        },
        remove_source("shop"),
    ] {
        let mut state = state.clone();
        set(&mut state, Some(9)).unwrap();
        state.apply(removal).unwrap();
        assert!(state.replica_rates.is_empty());
    }
}

#[test]
fn an_invalid_replica_is_rejected_with_the_reason() {
    let mut state = shop();
    for (wrong, word) in [
        (
            Replica {
                source: "nope".to_owned(),
                ..replica("r1")
            },
            "unknown source",
        ),
        (replica("../r1"), "is not a valid replica name"),
        (
            Replica {
                ranges_max: 0,
                ..replica("r1")
            },
            "1 to 64",
        ),
    ] {
        let rejection = add(&mut state, wrong).unwrap_err().to_string();
        assert!(rejection.contains(word), "{rejection}");
    }
    assert_eq!(state, shop());
}

#[test]
fn a_replica_is_removed_by_name() {
    let mut state = shop();
    add(&mut state, replica("r1")).unwrap();
    let remove = |name: &str| Command::RemoveReplica {
        name: name.to_owned(),
    };
    let rejection = state.apply(remove("r2")).unwrap_err();
    assert_eq!(
        rejection.to_string(),
        "unknown replica \"r2\"; known replicas: r1"
    );
    assert_eq!(state.apply(remove("r1")), Ok(CommandResponse::Done));
    assert!(state.apply(remove("r1")).is_err());
}

#[test]
fn replicas_have_a_limit() {
    let mut state = shop();
    for number in 0..REPLICAS_MAX {
        add(&mut state, replica(&format!("r{number}"))).unwrap();
    }
    let rejection = add(&mut state, replica("more")).unwrap_err();
    assert_eq!(rejection, ReplicaRejection::TooMany.into());
}

#[test]
fn removing_a_source_removes_its_replicas_and_dumps() {
    let mut state = shop();
    add(&mut state, replica("r1")).unwrap();
    let of_audit = Replica {
        source: "audit".to_owned(),
        ..replica("r2")
    };
    add(&mut state, of_audit).unwrap();
    for name in ["shop", "audit"] {
        let dump = NewDump {
            uri: name.to_owned(),
            stream: name.to_owned(),
            consumer: name.to_owned(),
            source: name.to_owned(),
            options: DumpOptions::default(),
            created_at: PgTime(1),
            tables: vec![plan(1, 0)],
        };
        let (dump, rule) = (Box::new(dump), DumpRule::Idle);
        let create = DumpCommand::Create { dump, rule };
        state.apply(Command::Dump(create)).unwrap();
    }
    state.apply(remove_source("shop")).unwrap();
    assert_eq!(state.replicas.keys().collect::<Vec<_>>(), ["r2"]);
    let sources: Vec<_> = state.dumps.values().map(|dump| &dump.source).collect();
    assert_eq!(sources, ["audit"]);
}

#[test]
fn a_switchover_outdates_the_dump_sources_of_another_server_or_database() {
    let history = |system_identifier, branch_count| {
        let mut history = History::default();
        history.server.system_identifier = system_identifier;
        let branch = Branch {
            incarnation: 1,
            begins: Lsn::default(),
            left_at: Lsn::default(),
            undone: Some(0),
        };
        history.branches = vec![branch; branch_count];
        history
    };
    let standby = replica("standby");
    assert!(!standby.is_of_former_database(&history(7, 1), true));
    assert!(standby.is_of_former_database(&history(8, 1), true));
    assert!(standby.is_of_former_database(&history(7, 1), false));
    // Without a switchover, a mismatch is an error that the dump reports.
    assert!(!standby.is_of_former_database(&history(8, 0), false));
    let logical = Replica {
        kind: ReplicaKind::Logical,
        ..standby
    };
    assert!(!logical.is_of_former_database(&history(8, 1), false));
}
