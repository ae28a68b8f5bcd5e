//! Sample values of every command, in an order in which each is accepted.

use std::time::Duration;

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{
        Command, ConflictRule, Cursor, CursorCommand, DumpAction, DumpCommand, DumpOptions,
        DumpRejection, DumpRule, FinishedRange, Follower, FollowerAction, ForcedAdvance, Gap,
        NewDump, NewLayout, NewPublication, Node, OnGap, OperatorMessage, Origin, OwnershipClaim,
        OwnershipCommand, PageSelection, Pin, PlannedTable, Pooler, Proposal, Rejection, Replica,
        ReplicaKind, RoleSwap, SecretRef, Source, SourceChange, SourceRecord, SpecChange, SpecId,
        SubscriptionId, SwitchoverKind, SwitchoverStep, TableFailure, TableLayout, UpgradeCommand,
        UpgradeRejection,
    },
    dump::{DumpId, Extent, Heap, KeyRange, PageRange, TableName},
    log::backend::{LogBackend, PulsarTopic, Scheme},
    lsn::{Lsn, PgTime},
    slot::{
        confirm,
        history::{Branch, History, Server, Switch},
        reader_choice::ReaderMode,
        wal_guard::{WalGuardOptions, WalPolicy},
    },
};

/// The names of all request kinds. A new kind makes [`name`] fail to compile: add its name there
/// and here, and add a sample.
pub(super) const NAMES: [&str; 41] = [
    "change_spec",
    "set_reader",
    "add_source",
    "remove_source",
    "set_paused",
    "assign",
    "set_connection",
    "declare_gap",
    "add_replica",
    "remove_replica",
    "attest",
    "dump_create",
    "dump_finish_ranges",
    "dump_replan_table",
    "dump_repin_table",
    "dump_fail_table",
    "dump_act",
    "dump_remove",
    "dump_set_cool_down",
    "add_node",
    "remove_node",
    "add_guarded_source",
    "set_wal_guard",
    "let_go",
    "home_claim",
    "home_release",
    "cursors_save",
    "cursors_seek",
    "cursors_remove",
    "raise_protocol",
    "keep_publication",
    "set_replica_rate",
    "keep_history",
    "change_source",
    "note_hole",
    "add_record",
    "upgrade",
    "add_follower",
    "remove_follower",
    "act_on_follower",
    "move_log",
];

/// Returns the name of a request's kind.
pub(super) fn name(proposal: &Proposal) -> String {
    let name = match proposal {
        Proposal::Cursors(CursorCommand::Save { .. }) => "cursors_save",
        Proposal::Cursors(CursorCommand::Seek { .. }) => "cursors_seek",
        Proposal::Cursors(CursorCommand::Remove(_)) => "cursors_remove",
        Proposal::State(command) => match command {
            Command::AddSource(_) => "add_source",
            Command::RemoveSource { .. } => "remove_source",
            Command::SetPaused { .. } => "set_paused",
            Command::Assign { .. } => "assign",
            Command::SetConnection { .. } => "set_connection",
            Command::DeclareGap { .. } => "declare_gap",
            Command::AddReplica(_) => "add_replica",
            Command::RemoveReplica { .. } => "remove_replica",
            Command::Attest { .. } => "attest",
            Command::AddNode(_) => "add_node",
            Command::RemoveNode { .. } => "remove_node",
            Command::AddGuardedSource { .. } => "add_guarded_source",
            Command::SetWalGuard { .. } => "set_wal_guard",
            Command::SetReader { .. } => "set_reader",
            Command::ChangeSpec(_) => "change_spec",
            Command::ForceAdvance { .. } => "let_go",
            Command::RaiseProtocol { .. } => "raise_protocol",
            Command::KeepPublication { .. } => "keep_publication",
            Command::SetReplicaRate { .. } => "set_replica_rate",
            Command::KeepHistory { .. } => "keep_history",
            Command::ChangeSource { .. } => "change_source",
            Command::RecordMissingRange { .. } => "note_hole",
            Command::AddRecord(_) => "add_record",
            Command::MoveLog { .. } => "move_log",
            Command::AddFollower(_) => "add_follower",
            Command::RemoveFollower { .. } => "remove_follower",
            Command::ActOnFollower { .. } => "act_on_follower",
            Command::Upgrade { .. } => "upgrade",
            Command::Ownership(OwnershipCommand::Claim { .. }) => "home_claim",
            Command::Ownership(OwnershipCommand::Release { .. }) => "home_release",
            Command::Dump(command) => match command {
                DumpCommand::Create { .. } => "dump_create",
                DumpCommand::FinishRanges { .. } => "dump_finish_ranges",
                DumpCommand::ReplanTable { .. } => "dump_replan_table",
                DumpCommand::RepinTable { .. } => "dump_repin_table",
                DumpCommand::FailTable { .. } => "dump_fail_table",
                DumpCommand::Act { .. } => "dump_act",
                DumpCommand::Remove { .. } => "dump_remove",
                DumpCommand::SetCoolDown { .. } => "dump_set_cool_down",
            },
        },
    };
    name.to_owned()
}

/// Returns each request kind that protocol version 2 added. Apply after [`proposals`].
pub(super) fn proposals_of_2() -> Vec<Proposal> {
    state(vec![
        Command::RaiseProtocol {
            to: 2,
            nodes: [1, 2].into(),
        },
        Command::KeepPublication {
            name: "shop".to_owned(),
            epoch: Epoch(1),
            oid: 16_500,
        },
        Command::SetReplicaRate {
            name: "r1".to_owned(),
            rate: Some(50 << 20),
        },
    ])
}

/// Returns each request kind that protocol version 5 added. Apply after [`proposals_of_4`].
pub(super) fn proposals_of_5() -> Vec<Proposal> {
    let topic = PulsarTopic {
        scheme: Scheme::PulsarSsl,
        brokers: vec!["b1.internal:6651".to_owned(), "b2.internal:6651".to_owned()],
        tenant: "acme".to_owned(),
        namespace: "cdc".to_owned(),
        name: "placed".to_owned(),
    };
    let record = SourceRecord {
        source: *definition("placed", Origin::Command),
        wal: WalGuardOptions {
            policy: Some(WalPolicy::Spill),
            ..WalGuardOptions::default()
        },
        log: LogBackend::Pulsar(topic),
    };
    state(vec![
        Command::RaiseProtocol {
            to: 5,
            nodes: [1, 2].into(),
        },
        Command::AddRecord(Box::new(record)),
    ])
}

/// Returns each request kind that protocol version 6 added. Apply after [`proposals_of_5`].
pub(super) fn proposals_of_6() -> Vec<Proposal> {
    let follower = |name: &str, source: &str, tables: &[&str]| {
        Command::AddFollower(Box::new(Follower {
            name: name.to_owned(),
            source: source.to_owned(),
            url: "postgres://pgcapture@replica.internal/shop".to_owned(),
            password: Some(SecretRef::Env("REPLICA".to_owned())),
            tables: tables.iter().map(|table| (*table).to_owned()).collect(),
            on_conflict: ConflictRule::Overwrite,
            created_at: PgTime(7_000),
            is_paused: false,
            is_copied: tables.is_empty(),
            attempt: 0,
            is_whole: tables.is_empty(),
        }))
    };
    let act = |action| Command::ActOnFollower {
        name: "f1".to_owned(),
        action,
    };
    state(vec![
        Command::RaiseProtocol {
            to: 6,
            nodes: [1, 2].into(),
        },
        follower("f1", "shop", &["sales.*"]),
        follower("f2", "shop", &[]),
        follower("f3", "placed", &[]),
        Command::RemoveFollower {
            name: "f2".to_owned(),
        },
        act(FollowerAction::Pause),
        act(FollowerAction::Resume),
        act(FollowerAction::Copied { epoch: Epoch(2) }),
        Command::MoveLog {
            name: "placed".to_owned(),
            epoch: Epoch(0),
            to: "pulsar://b1.internal:6650/acme/cdc/moved".parse().unwrap(),
            end: confirm::Origin {
                previous: Some(Checkpoint::new(Lsn(900), 3)),
                resume_lsn: Lsn(950),
            },
        },
    ])
}

/// Returns each request kind for database upgrades. Apply after [`proposals_of_6`].
pub(super) fn upgrade() -> Vec<Proposal> {
    let (began_at, password) = (PgTime(8_000), Some(SecretRef::Env("MOVED".to_owned())));
    let advance = |step| UpgradeCommand::Advance { began_at, step };
    let start = UpgradeCommand::Start {
        replica: "f3".to_owned(),
        is_partial: true,
    };
    let message = OperatorMessage {
        code: "PGC-U10".to_owned(),
        text: "left".to_owned(),
        next: "drop it".to_owned(),
    };
    let pooler = Pooler {
        url: "postgres://admin@pooler.internal/shop".to_owned(),
        password: password.clone(),
        led_to: "db.internal:5432/shop".to_owned(),
    };
    let exchange = RoleSwap {
        drained: Checkpoint::new(Lsn(90_000), 2),
        server: Server {
            system_identifier: 18,
            timeline: 1,
            switches: Vec::new(),
        },
        slot_lsn: Lsn(500),
        publication: 16_600,
        source_password: password,
        replica_password: None,
    };
    let commands = [
        start.clone(),
        UpgradeCommand::Finish,
        start,
        UpgradeCommand::Begin {
            began_at,
            kind: SwitchoverKind::Cutover,
            pooler: Some(pooler),
        },
        advance(SwitchoverStep::Fence(PgTime(8_100))),
        advance(SwitchoverStep::Exchange(Box::new(exchange))),
        advance(SwitchoverStep::Stay(Some(message.clone()))),
        advance(SwitchoverStep::End {
            opened_at: PgTime(8_300),
            warnings: vec![message],
        }),
    ];
    let of_source = |command| Command::Upgrade {
        name: "placed".to_owned(),
        command,
    };
    state(commands.map(of_source).into())
}

/// Returns the rejections for database upgrades.
pub(super) fn rejections_of_upgrades() -> Vec<Rejection> {
    let rejections = [
        UpgradeRejection::Unknown("shop".to_owned()),
        UpgradeRejection::UnderWay(SwitchoverKind::Rehearsal),
        UpgradeRejection::CutOver,
        UpgradeRejection::NotCutOver,
        UpgradeRejection::Overtaken,
        UpgradeRejection::ReplicaInUse("f1".to_owned()),
        UpgradeRejection::Copying("f1".to_owned()),
        UpgradeRejection::Dumping,
        UpgradeRejection::TooManyBranches,
    ];
    rejections.map(Rejection::from).into()
}

/// Returns the rejections that protocol version 5 added.
pub(super) fn rejections_of_5() -> Vec<Rejection> {
    vec![Rejection::LogTaken {
        log: "pulsar://b1.internal:6650/acme/cdc/placed".to_owned(),
        source_name: "placed".to_owned(),
    }]
}

/// Returns each request kind that protocol version 4 added. Apply after [`proposals_of_3`].
pub(super) fn proposals_of_4() -> Vec<Proposal> {
    state(vec![
        Command::RaiseProtocol {
            to: 4,
            nodes: [1, 2].into(),
        },
        Command::RecordMissingRange {
            name: "shop".to_owned(),
            epoch: Epoch(2),
            until: Checkpoint::new(Lsn(7_000), u32::MAX),
            reason: Some("wal_guard".to_owned()),
        },
    ])
}

/// Returns each request kind that protocol version 3 added. Apply after [`proposals_of_2`].
pub(super) fn proposals_of_3() -> Vec<Proposal> {
    let switch = Switch {
        timeline: 1,
        end: Lsn(4_000),
    };
    let branch = Branch {
        incarnation: 1,
        begins: Lsn(4_000),
        left_at: Lsn(4_500),
        undone: Some(3),
    };
    let history = History {
        server: Server {
            system_identifier: u64::MAX,
            timeline: 2,
            switches: vec![switch],
        },
        branches: vec![branch],
    };
    state(vec![
        Command::RaiseProtocol {
            to: 3,
            nodes: [1, 2].into(),
        },
        Command::KeepHistory {
            name: "shop".to_owned(),
            epoch: Epoch(1),
            history: Box::new(history),
        },
        Command::ChangeSource {
            name: "shop".to_owned(),
            change: SourceChange {
                tables: Some(vec!["sales.*".to_owned()]),
                exclude: Some(Vec::new()),
                publication: Some(NewPublication {
                    name: "theirs".to_owned(),
                    is_ours: false,
                }),
                on_gap: Some(OnGap::Continue),
            },
        },
    ])
}

/// Returns the rejections that protocol version 2 added.
pub(super) fn rejections_of_2() -> Vec<Rejection> {
    vec![Rejection::Protocol {
        wanted: 3,
        active: 2,
    }]
}

/// Returns each request kind of protocol version 1 at least once.
pub(super) fn proposals() -> Vec<Proposal> {
    let mut all = nodes();
    all.extend(sources());
    all.extend(dumps());
    all.extend(cursors());
    all
}

/// Returns sample rejections of several kinds.
pub(super) fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::UnknownSource {
            name: "nope".to_owned(),
            known: "shop".to_owned(),
        },
        Rejection::EpochMoved {
            name: "shop".to_owned(),
            epoch: Epoch(4),
        },
        Rejection::TooManyNodes,
        Rejection::Dump(DumpRejection::Unknown { id: DumpId(77) }),
    ]
}

fn state(commands: Vec<Command>) -> Vec<Proposal> {
    commands.into_iter().map(Proposal::State).collect()
}

fn nodes() -> Vec<Proposal> {
    let node = |id: u64| {
        Command::AddNode(Node {
            name: format!("n{id}"),
            id,
            address: format!("n{id}.internal:7700"),
            joined_at: PgTime(1_000 + id as i64),
        })
    };
    let remove = Command::RemoveNode {
        name: "n3".to_owned(),
    };
    state(vec![node(1), node(2), node(3), remove])
}

fn source(name: &str, origin: Origin) -> Command {
    Command::AddSource(definition(name, origin))
}

fn definition(name: &str, origin: Origin) -> Box<Source> {
    Box::new(Source {
        name: name.to_owned(),
        stream: format!("{name}-stream"),
        url: format!("postgres://pgcapture@db.internal/{name}"),
        password: Some(SecretRef::File("/run/secrets/shop".to_owned())),
        slot: format!("{name}_pgcapture"),
        publication: format!("pgcapture_{name}"),
        tables: vec!["public.*".to_owned(), "audit.log".to_owned()],
        exclude: vec!["public.tmp_*".to_owned()],
        paused: false,
        epoch: Epoch(0),
        created_at: PgTime(-5),
        on_gap: OnGap::Continue,
        origin,
        owns_publication: true,
    })
}

fn replica(name: &str, kind: ReplicaKind) -> Command {
    Command::AddReplica(Box::new(Replica {
        name: name.to_owned(),
        source: "shop".to_owned(),
        url: "postgres://pgcapture@standby.internal/shop".to_owned(),
        password: None,
        kind,
        system_identifier: u64::MAX,
        ranges_max: 3,
        lag_max: Duration::new(30, 500_000_000),
        created_at: PgTime(2_000),
    }))
}

fn gap(from: u64, to: Option<u64>) -> Command {
    Command::DeclareGap {
        name: "shop".to_owned(),
        gap: Gap {
            from: Lsn(from),
            to: to.map(Lsn),
            reason: "slot_lost".to_owned(),
            declared_at: PgTime(3_000),
        },
    }
}

fn sources() -> Vec<Proposal> {
    let shop = || "shop".to_owned();
    let old = || "old".to_owned();
    state(vec![
        source("shop", Origin::Command),
        source("old", Origin::Config),
        Command::Assign {
            name: old(),
            node: "n2".to_owned(),
            after: Epoch(0),
        },
        Command::RemoveSource { name: old() },
        Command::Assign {
            name: shop(),
            node: "n1".to_owned(),
            after: Epoch(0),
        },
        Command::SetPaused {
            name: shop(),
            paused: true,
        },
        Command::SetConnection {
            name: shop(),
            url: "postgres://pgcapture@db2.internal/shop".to_owned(),
            password: Some(SecretRef::Env("PASSWORD".to_owned())),
        },
        gap(10, Some(20)),
        gap(30, None),
        replica("r1", ReplicaKind::Standby),
        replica("r2", ReplicaKind::Source),
        Command::RemoveReplica {
            name: "r2".to_owned(),
        },
        Command::Attest {
            name: shop(),
            epoch: Epoch(1),
            origin: confirm::Origin {
                previous: Some(Checkpoint::new(Lsn(900), 4)),
                resume_lsn: Lsn(5_000_000_000),
            },
        },
        Command::AddGuardedSource {
            source: definition("guarded", Origin::Command),
            wal: WalGuardOptions {
                limit_bytes: Some(20 << 30),
                alert_percent: Some(80),
                policy: Some(WalPolicy::Alert),
            },
        },
        Command::SetWalGuard {
            name: shop(),
            wal: WalGuardOptions {
                limit_bytes: Some(1 << 30),
                ..WalGuardOptions::default()
            },
        },
        Command::ForceAdvance {
            name: shop(),
            epoch: Epoch(1),
            forced_advance: ForcedAdvance {
                to: Lsn(4_999_999_999),
                reason: "wal_limit".to_owned(),
            },
        },
    ])
}

fn heap(oid: u32, filenode: u32) -> Heap {
    let name = |table: &str| TableName {
        schema: "public".to_owned(),
        table: table.to_owned(),
    };
    Heap {
        name: name("orders_2026"),
        label: name("orders"),
        oid,
        filenode,
    }
}

const LAYOUT: TableLayout = TableLayout {
    filenode: 16_400,
    pages_end: 1_000,
    bytes: 8_192_000,
    row_estimate: 70_000,
    since_xid: 731,
    planned_at: Lsn(4_000),
};

fn pages(first: u32, last: u32) -> PageRange {
    PageRange { first, last }
}

fn create(consumer: &str, rule: DumpRule) -> DumpCommand {
    let table = |oid: u32, wanted: PageSelection, needs_sweep: bool| PlannedTable {
        heap: heap(oid, 16_400),
        wanted,
        layout: LAYOUT,
        needs_sweep,
    };
    let ranges = PageSelection::Ranges(vec![pages(0, 9), pages(20, 29)]);
    DumpCommand::Create {
        dump: Box::new(NewDump {
            uri: format!("shop-stream/{consumer}"),
            stream: "shop-stream".to_owned(),
            consumer: consumer.to_owned(),
            source: "shop".to_owned(),
            options: DumpOptions {
                parallel: 3,
                rate_bytes_per_second: Some(1 << 20),
                priority: -2,
                cool_down: Duration::from_millis(250),
                range_bytes: 1 << 20,
            },
            created_at: PgTime(4_000),
            tables: vec![
                table(16_384, PageSelection::Whole, true),
                table(16_385, ranges, false),
                table(16_386, PageSelection::Whole, false),
            ],
        }),
        rule,
    }
}

/// Returns each request kind that protocol version 7 added.
pub(super) fn proposals_of_7() -> Vec<Proposal> {
    let set = |reader| Command::SetReader {
        name: "shop".to_owned(),
        reader,
    };
    let nodes = [1, 2].into();
    state(vec![
        Command::RaiseProtocol { to: 7, nodes },
        set(ReaderMode::Auto),
        set(ReaderMode::Slot),
        set(ReaderMode::Log),
    ])
}

/// Returns the requests that protocol version 8 added. Apply after [`proposals_of_7`].
pub(super) fn proposals_of_8() -> Vec<Proposal> {
    let nodes = [1, 2].into();
    state(vec![
        Command::RaiseProtocol { to: 8, nodes },
        Command::ActOnFollower {
            name: "f1".to_owned(),
            action: FollowerAction::SetConflictRule(ConflictRule::Skip),
        },
        Command::ChangeSpec(SpecChange {
            id: SpecId::new("source", "shop"),
            source: "shop".to_owned(),
            options: [("a".into(), Some("1".into())), ("b".into(), None)].into(),
        }),
    ])
}

/// Returns the rejections that protocol version 8 added.
pub(super) fn rejections_of_8() -> Vec<Rejection> {
    let (what, limit) = ("options of one job".to_owned(), 64);
    let of_other_source = Rejection::JobOfOtherSource {
        kind: "replica".to_owned(),
        name: "f1".to_owned(),
        source_name: "shop".to_owned(),
    };
    vec![Rejection::OptionLimit { what, limit }, of_other_source]
}

/// Returns the requests that protocol version 6 added for dumps from logical replicas.
pub(super) fn pinned_dumps() -> Vec<Proposal> {
    let replica = Replica {
        name: "l1".to_owned(),
        source: "shop".to_owned(),
        url: "postgres://pgcapture@logical.internal/shop".to_owned(),
        password: None,
        kind: ReplicaKind::Logical,
        system_identifier: 0,
        ranges_max: 4,
        lag_max: Duration::from_secs(30),
        created_at: PgTime(7_000),
    };
    let mut create = create("pinned", DumpRule::NoSharedTable);
    if let DumpCommand::Create { dump, .. } = &mut create {
        let mut keys = KeyRange::cut(&["id".to_owned()], 1_000, 2).into_iter();
        for table in &mut dump.tables {
            let ranges = table.wanted.ranges().map(<[_]>::to_vec);
            table.wanted = PageSelection::Pinned(Box::new(Pin {
                replica: replica.name.clone(),
                ranges,
                keys: keys.next(),
            }));
        }
    }
    let repin = DumpCommand::RepinTable {
        dump: DumpId(4),
        table: 0,
        generation: 0,
        plan: Box::new(NewLayout {
            heap: heap(17_000, 17_001),
            layout: LAYOUT,
            needs_sweep: true,
        }),
        replica: Some("f1".to_owned()),
        at: PgTime(7_500),
    };
    state(vec![
        Command::AddReplica(Box::new(replica)),
        Command::Dump(create),
        Command::Dump(repin),
    ])
}

fn finished(table: u32, extent: Extent) -> FinishedRange {
    FinishedRange {
        dump: DumpId(1),
        table,
        generation: 0,
        extent,
        row_count: 500,
        bytes: 40_000,
    }
}

fn dumps() -> Vec<Proposal> {
    let act = |id, action| DumpCommand::Act {
        id: DumpId(id),
        action,
        at: PgTime(6_000),
    };
    let failure = TableFailure {
        code: "PGC-E07".to_owned(),
        text: "public.orders is gone".to_owned(),
    };
    let ranges = vec![
        finished(0, Extent::Pages(pages(0, 99))),
        finished(1, Extent::Pages(pages(0, 9))),
        finished(0, Extent::Sweep { since_xid: 731 }),
    ];
    let replanned = NewLayout {
        heap: heap(16_386, 16_500),
        layout: LAYOUT,
        needs_sweep: true,
    };
    let commands = vec![
        create("search", DumpRule::NoSharedTable),
        create("audit", DumpRule::Idle),
        create("cache", DumpRule::Idle),
        DumpCommand::FinishRanges {
            ranges,
            at: PgTime(5_000),
        },
        DumpCommand::ReplanTable {
            dump: DumpId(1),
            table: 2,
            generation: 0,
            plan: Box::new(replanned),
            at: PgTime(5_500),
        },
        DumpCommand::FailTable {
            dump: DumpId(1),
            table: 1,
            generation: 0,
            failure,
            at: PgTime(5_600),
        },
        act(2, DumpAction::Pause),
        act(2, DumpAction::Resume),
        act(2, DumpAction::Cancel),
        act(3, DumpAction::Cancel),
        DumpCommand::Remove { id: DumpId(3) },
        DumpCommand::SetCoolDown {
            stream: "shop-stream".to_owned(),
            consumer: "search".to_owned(),
            cool_down: Duration::from_secs(2),
        },
    ];
    state(commands.into_iter().map(Command::Dump).collect())
}

fn subscription(consumer: &str) -> SubscriptionId {
    SubscriptionId {
        stream: "shop-stream".to_owned(),
        consumer: consumer.to_owned(),
    }
}

fn cursors() -> Vec<Proposal> {
    let claim = |consumer, instead_of: Option<&str>| OwnershipClaim {
        id: subscription(consumer),
        instead_of: instead_of.map(str::to_owned),
    };
    let owners = vec![
        Command::Ownership(OwnershipCommand::Claim {
            node: "n1".to_owned(),
            claims: vec![claim("search", None), claim("audit", Some("n2"))],
        }),
        Command::Ownership(OwnershipCommand::Release {
            node: "n1".to_owned(),
            ids: vec![subscription("audit")],
        }),
    ];
    let mut all = state(owners);
    let run = |lsn| {
        let at = |seq| Checkpoint::new(Lsn(lsn), seq);
        (at(1), at(9))
    };
    let cursor = Cursor {
        low_watermark: Checkpoint::new(Lsn(1 << 40), u32::MAX),
        acked_above: vec![run((1 << 40) + 8), run((1 << 40) + 99)],
    };
    let both = vec![
        (subscription("search"), cursor.clone()),
        (subscription("audit"), cursor),
    ];
    all.push(Proposal::Cursors(CursorCommand::Save {
        by: "n1".to_owned(),
        cursors: both,
    }));
    all.push(Proposal::Cursors(CursorCommand::Seek {
        by: "n1".to_owned(),
        cursors: vec![(subscription("search"), Cursor::default())],
    }));
    all.push(Proposal::Cursors(CursorCommand::Remove(subscription(
        "audit",
    ))));
    all
}
