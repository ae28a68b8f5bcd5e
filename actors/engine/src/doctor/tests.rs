//! Tests of the checks for problems that the end-to-end tests cannot reproduce.

use std::{collections::BTreeSet, time::Duration};

use pgcapture_proto::admin::v1::{self as api, FindingStatus as Status};

use super::{
    checks::{self, Scope},
    cluster::{self, Member},
    facts::*,
    finding::{OBJECTS_MAX, STATEMENTS_MAX},
    node, source,
};
use crate::{
    codes,
    tables::coverage::{
        Identity, Publication, Table,
        fixtures::{publication, table},
    },
};

fn failed<T>() -> Fact<T> {
    Err(ProbeError {
        code: &codes::source::REFUSED,
        reason: "a query failed",
        message: "message".to_owned(),
    })
}

/// The facts of a server on which every query failed.
fn unknown(version: u32) -> SourceFacts {
    SourceFacts {
        version,
        is_encrypted: false,
        is_local: true,
        database: "shop".to_owned(),
        clock_skew: failed(),
        server: failed(),
        settings: failed(),
        role: failed(),
        replication: failed(),
        slots: failed(),
        standbys: failed(),
        transactions: failed(),
        catalog: failed(),
        details: failed(),
        types: failed(),
        uncaptured: failed(),
        ddl: failed(),
    }
}

fn first(facts: SourceFacts, id: &str, status: Status) -> api::Finding {
    let all = source::judge(&SourceSpec::default(), &Ok(facts));
    let found = all
        .iter()
        .find(|it| it.check == id && it.status() == status);
    found.unwrap_or_else(|| panic!("{all:#?}")).clone()
}

fn statuses(findings: &[api::Finding], id: &str) -> Vec<Status> {
    let findings = findings.iter().filter(|it| it.check == id);
    findings.map(api::Finding::status).collect()
}

#[test]
fn no_check_passes_without_its_facts() {
    let spec = SourceSpec::default();
    let all = source::judge(&spec, &Ok(unknown(180_006)));
    let ran = all.iter().filter(|it| it.status() != Status::NotRun);
    let ran: Vec<_> = ran.map(|it| it.check.as_str()).collect();
    // These two need only the version, which the login reports.
    assert_eq!(ran, ["D02", "D22"]);

    let all = source::judge(&spec, &failed());
    assert_eq!(all[0].status(), Status::Error);
    assert!(all[1..].iter().all(|it| it.status() == Status::NotRun));
    let judged: BTreeSet<_> = all.iter().map(|it| it.check.as_str()).collect();
    let of_node = [checks::DUMP_SOURCES, checks::TOPIC];
    let listed = checks::in_scope(Scope::Source).filter(|it| !of_node.contains(it));
    assert_eq!(judged, listed.map(|it| it.id).collect());
}

#[test]
fn old_and_unknown_versions_are_reported() {
    first(unknown(130_020), "D02", Status::Error);
    let old = first(unknown(160_009), "D02", Status::Warning);
    assert_eq!(old.next, "update to 16.10 or later");
    first(unknown(160_010), "D02", Status::Passed);
    first(unknown(200_000), "D02", Status::Warning);
}

#[test]
fn a_managed_service_gets_no_alter_system() {
    let switch = ("rds.logical_replication".to_owned(), Setting::default());
    let facts = SourceFacts {
        server: Ok(Server::default()),
        settings: Ok(Settings([switch].into())),
        ..unknown(160_010)
    };
    let finding = first(facts, "D04", Status::Error);
    assert!(finding.sql.is_empty());
    assert!(
        finding
            .next
            .starts_with("set rds.logical_replication to on")
    );
}

fn keyless(count: u32, publication: impl Fn(&[u32]) -> Publication) -> SourceFacts {
    let oids: Vec<u32> = (1..=count).collect();
    let tables = oids.iter().map(|oid| Table {
        identity: Identity::default(),
        ..table(*oid, &format!("t{oid}"))
    });
    let catalog = Catalog {
        publication: Some(publication(&oids)),
        tables: tables.collect(),
        ..Catalog::default()
    };
    SourceFacts {
        catalog: Ok(catalog),
        ..unknown(160_010)
    }
}

#[test]
fn a_finding_about_thousands_of_tables_is_bounded() {
    let finding = first(keyless(5_000, publication), "D12", Status::Error);
    assert_eq!(
        (finding.objects.len(), finding.object_count),
        (OBJECTS_MAX, 5_000)
    );
    assert_eq!(
        (finding.sql.len(), finding.sql_count),
        (STATEMENTS_MAX, 5_000)
    );
}

#[test]
fn no_fix_publishes_updates_of_a_table_without_a_replica_identity() {
    let inserts = |oids: &[u32]| Publication {
        updates: false,
        deletes: false,
        ..publication(oids)
    };
    let all = source::judge(&SourceSpec::default(), &Ok(keyless(1, inserts)));
    let partial = all.iter().find(|it| it.code == "PGC-S81").unwrap();
    assert_eq!(partial.objects, ["UPDATE", "DELETE"]);
    assert!(partial.sql.is_empty());
}

#[test]
fn a_slow_response_is_not_mistaken_for_clock_skew() {
    assert_eq!(node::clock_skew(0, 9_000_000, 10_000_000), Duration::ZERO);
    assert_eq!(node::clock_skew(10, 4, 12), Duration::from_micros(6));
    assert_eq!(node::clock_skew(10, 19, 12), Duration::from_micros(7));
}

#[test]
fn each_fault_of_a_node_is_reported() {
    let peer = |millis, skew: Option<u64>| node::Peer {
        name: "n2".to_owned(),
        response: Ok(node::PeerResponse {
            round_trip: Duration::from_millis(millis),
            clock_skew: skew.map(Duration::from_secs),
        }),
    };
    let facts = node::NodeFacts {
        disk: Ok(node::Disk {
            file_system: 0x6969,
            bytes: 100,
            free_bytes: 9,
            free_percent_min: 5,
            ..node::Disk::default()
        }),
        peers: vec![peer(1, Some(0)), peer(61, Some(5)), peer(1, None)],
        election_timeout: Duration::from_millis(300),
        limits: node::Limits {
            open_files: 19,
            sessions: 10,
            memory: Some((100, 129)),
            row_bytes_max: 7,
        },
        tls: node::Tls::On(node::Certificates {
            expiries: vec![node::Expiry {
                is_near: true,
                ..node::Expiry::default()
            }],
            is_trusted: false,
            unnamed_host: Some("n1".to_owned()),
        }),
    };
    let (all, warning, error) = (node::judge(&facts), Status::Warning, Status::Error);
    assert_eq!(statuses(&all, "D36"), [warning, warning]);
    assert_eq!(statuses(&all, "D37"), [warning, warning, Status::NotRun]);
    assert_eq!(statuses(&all, "D38"), [warning, warning, warning]);
    assert_eq!(statuses(&all, "D39"), [warning, error, error]);
}

#[test]
fn the_topology_passes_only_with_odd_voters_on_known_separate_hosts() {
    let judge = |members: &[(&str, &str)]| {
        let members = members.iter().map(|(version, host)| Member {
            name: String::new(),
            is_voter: true,
            version: (*version).to_owned(),
            host_id: (*host).to_owned(),
        });
        statuses(&cluster::topology(&members.collect::<Vec<_>>()), "D40")
    };
    let (a, b) = (("1", "a"), ("1", "b"));
    assert_eq!(judge(&[a, b, ("1", "c")]), [Status::Passed]);
    assert_eq!(judge(&[a, b]), [Status::Warning]);
    assert_eq!(judge(&[a, b, b]), [Status::Warning]);
    assert_eq!(judge(&[a, b, ("2", "c")]), [Status::Warning]);
    assert_eq!(judge(&[a, b, ("", "")]), [Status::NotRun]);
}
