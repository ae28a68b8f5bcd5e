//! The table of the role that each gRPC method requires.
//!
//! A method that is not listed is denied to everyone except nodes. A test checks the table against
//! the `.proto` files.

use super::roles::Role;

/// The access requirement of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// No authentication, because health probes have no credentials.
    Public,
    /// Any authenticated caller, regardless of role.
    Authenticated,
    /// A caller with this role.
    Role(Role),
    /// A caller with the role `monitor`, or with this role for the stream concerned.
    MonitorOr(Role),
}

const READ: Requirement = Requirement::Role(Role::Read);
const DUMP: Requirement = Requirement::Role(Role::Dump);
const MONITOR: Requirement = Requirement::Role(Role::Monitor);
const OPERATE: Requirement = Requirement::Role(Role::Operate);
const NODE: Requirement = Requirement::Role(Role::Node);

/// The method that the Go version's `configure` command calls to assign work to an agent.
pub(super) const CONFIGURE: &str = "/pgcapture.Agent/Configure";

/// Standard gRPC services, with one requirement for all their methods.
const STANDARD: [(&str, Requirement); 3] = [
    ("grpc.health.v1.Health", Requirement::Public),
    (
        "grpc.reflection.v1.ServerReflection",
        Requirement::Authenticated,
    ),
    (
        "grpc.reflection.v1alpha.ServerReflection",
        Requirement::Authenticated,
    ),
];

/// The requirement of each method, grouped by service.
#[rustfmt::skip]
const TABLE: &[(&str, &[(&str, Requirement)])] = &[
    ("pgcapture.DBLogGateway", &[("Capture", READ)]),
    ("pgcapture.DBLogController", &[
        ("PullDumpInfo", DUMP), ("Schedule", DUMP), ("StopSchedule", DUMP), ("SetScheduleCoolDown", DUMP),
    ]),
    ("pgcapture.Agent", &[("Configure", OPERATE), ("Dump", DUMP), ("StreamDump", DUMP)]),
    ("pgcapture.admin.v1.Admin", &[
        ("GetNode", MONITOR), ("PlanSource", OPERATE), ("AddSource", OPERATE), ("ListSources", MONITOR),
        ("GetSource", MONITOR), ("PauseSource", OPERATE), ("ResumeSource", OPERATE), ("RemoveSource", OPERATE),
        ("ChangeSource", OPERATE), ("GetSetup", OPERATE), ("ListStreams", MONITOR),
        ("GetStream", Requirement::MonitorOr(Role::Read)),
        ("ExplainOids", READ), ("ListConsumers", MONITOR), ("GetConsumer", MONITOR), ("SeekConsumer", OPERATE),
        ("RemoveConsumer", OPERATE), ("SetDdlCapture", OPERATE),
    ]),
    ("pgcapture.admin.v1.Replicas", &[
        ("AddReplica", OPERATE), ("ListReplicas", MONITOR), ("GetReplica", MONITOR), ("RemoveReplica", OPERATE),
        ("PauseReplica", OPERATE), ("ResumeReplica", OPERATE), ("VerifyReplica", OPERATE), ("SkipChange", OPERATE),
        ("RecopyTables", OPERATE), ("ChangeReplica", OPERATE),
    ]),
    ("pgcapture.admin.v1.Upgrades", &[
        ("StartUpgrade", OPERATE), ("GetUpgrade", MONITOR), ("BeginSwitchover", OPERATE),
        ("CancelSwitchover", OPERATE), ("FinishUpgrade", OPERATE),
    ]),
    ("pgcapture.admin.v1.SinkService", &[
        ("AddSink", OPERATE), ("ListSinks", MONITOR), ("GetSink", MONITOR), ("ChangeSink", OPERATE),
        ("PauseSink", OPERATE), ("ResumeSink", OPERATE), ("ResyncSink", OPERATE), ("RemoveSink", OPERATE),
        ("VerifySink", OPERATE),
    ]),
    ("pgcapture.admin.v1.DoctorService", &[("CheckSource", MONITOR), ("CheckNode", MONITOR), ("GetClock", MONITOR)]),
    ("pgcapture.admin.v1.ManifestService", &[
        ("GetManifestContext", OPERATE), ("InspectSource", OPERATE), ("CreateConsumer", OPERATE),
    ]),
    ("pgcapture.admin.v1.Dumps", &[
        ("ListDumps", Requirement::MonitorOr(Role::Dump)), ("GetDump", Requirement::MonitorOr(Role::Dump)),
        ("StartDump", DUMP), ("WatchDump", DUMP), ("PauseDump", DUMP), ("ResumeDump", DUMP), ("CancelDump", DUMP),
        ("RetryDump", DUMP),
    ]),
    ("pgcapture.admin.v1.Cluster", &[
        // Consumers use this to discover other endpoints.
        ("GetCluster", Requirement::Authenticated),
        ("RemoveNode", OPERATE), ("TransferLeadership", OPERATE), ("GetHash", MONITOR), ("MoveSource", OPERATE),
        ("Rebalance", OPERATE), ("ListEvents", MONITOR), ("Backup", OPERATE),
    ]),
    ("pgcapture.peer.v1.Raft", &[
        ("AppendEntries", NODE), ("Vote", NODE), ("PreVote", NODE), ("TransferLeader", NODE),
        ("InstallSnapshot", NODE), ("Propose", NODE), ("ReadIndex", NODE), ("Identify", NODE), ("Join", NODE),
        ("Transfer", NODE), ("Attend", NODE), ("LeaderLost", NODE),
    ]),
    ("pgcapture.peer.v1.Liveness", &[("Report", NODE)]),
    ("pgcapture.peer.v1.PeerLog", &[("WatchLog", NODE), ("ReadLog", NODE), ("AskProgress", NODE)]),
    ("pgcapture.peer.v1.PeerRanges", &[
        ("Join", NODE), ("Pull", NODE), ("Open", NODE), ("WasRead", NODE), ("Finish", NODE), ("GiveUp", NODE),
    ]),
];

/// Returns the requirement of the method at `path` (`/SERVICE/METHOD`).
pub(super) fn requirement(path: &str) -> Requirement {
    find(path).unwrap_or(NODE)
}

/// Returns whether `path` is a known method.
pub(in crate::rpc) fn is_listed(path: &str) -> bool {
    find(path).is_some()
}

/// Returns whether the method at `path` needs the role `operate`, as every change of the cluster's
/// configuration does.
pub(in crate::rpc) fn is_operation(path: &str) -> bool {
    find(path) == Some(OPERATE)
}

fn find(path: &str) -> Option<Requirement> {
    let (service, method) = path
        .trim_start_matches('/')
        .split_once('/')
        .unwrap_or_default();
    if let Some((_, need)) = STANDARD.iter().find(|(name, _)| *name == service) {
        return Some(*need);
    }
    let methods = TABLE.iter().find(|(name, _)| *name == service);
    let found = methods.and_then(|(_, methods)| methods.iter().find(|(name, _)| *name == method));
    found.map(|(_, need)| *need)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_method_of_the_proto_files_has_a_role() {
        let files = FileDescriptorSet::decode(pgcapture_proto::FILE_DESCRIPTOR_SET).unwrap();
        let mut served = BTreeSet::new();
        for file in &files.file {
            for service in &file.service {
                let methods = service.method.iter().map(|method| {
                    format!("{}.{}/{}", file.package(), service.name(), method.name())
                });
                served.extend(methods);
            }
        }
        let listed = TABLE.iter().flat_map(|(service, methods)| {
            methods
                .iter()
                .map(move |(method, _)| format!("{service}/{method}"))
        });
        let listed: BTreeSet<String> = listed.collect();
        assert_eq!(listed, served, "TABLE and proto/*.proto differ");
    }

    #[test]
    fn an_unknown_method_requires_the_node_role() {
        assert_eq!(requirement("/pgcapture.admin.v1.Admin/New"), NODE);
        assert_eq!(
            requirement("/grpc.health.v1.Health/Check"),
            Requirement::Public
        );
        assert_eq!(requirement(""), NODE);
    }
}
