//! Checks of a node's disk, peers, process limits and certificates.

use std::time::Duration;

use pgcapture_proto::admin::v1 as api;

use super::{
    checks,
    finding::{Finding, or_passed},
    server::CLOCK_SKEW_MAX,
};
use crate::{codes, memory::MemoryLimit, units::human_bytes};

/// File systems that are unfit for a change log, by their `statfs` type.
const UNFIT_FILE_SYSTEMS: [(u32, &str); 6] = [
    (0x0102_1994, "tmpfs, which loses it at a reboot"),
    (0x8584_58f6, "ramfs, which loses it at a reboot"),
    (0x794c_7630, "an overlay, which loses it with the container"),
    (0x6969, "NFS, whose locks and syncs are not reliable"),
    (0xfe53_4d42, "SMB, whose locks and syncs are not reliable"),
    (0xff53_4d42, "SMB, whose locks and syncs are not reliable"),
];

/// An election needs several round trips within its timeout.
const ROUND_TRIPS_PER_ELECTION: u32 = 5;

/// Minimum available memory as a percentage of `limits.memory`. The process can exceed that limit by 20 %, and the
/// kernel charges its own memory too.
const AVAILABLE_PERCENT_MIN: u128 = 130;

#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// The error is the operating system's message.
    pub disk: Result<Disk, String>,
    pub peers: Vec<Peer>,
    pub election_timeout: Duration,
    pub limits: Limits,
    pub tls: Tls,
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub path: String,
    /// The type that `statfs` reports.
    pub file_system: u32,
    pub bytes: u64,
    pub free_bytes: u64,
    /// `log.retention.free`.
    pub free_percent_min: u8,
}

#[derive(Clone, Debug)]
pub struct Peer {
    pub name: String,
    /// The error is the message of the failed call.
    pub response: Result<PeerResponse, String>,
}

#[derive(Clone, Copy, Debug)]
pub struct PeerResponse {
    pub round_trip: Duration,
    /// `None` if the peer's release does not report its time.
    pub clock_skew: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    pub open_files: u64,
    pub sessions: u32,
    /// The value of `limits.memory`, and the available memory: the cgroup's limit, or else the machine's memory.
    pub memory: Option<(u64, u64)>,
    /// `limits.max_row`.
    pub row_bytes_max: u64,
}

#[derive(Clone, Debug)]
pub enum Tls {
    Off {
        is_loopback: bool,
    },
    /// The files cannot be loaded, with the error message.
    Unusable(String),
    On(Certificates),
}

#[derive(Clone, Debug, Default)]
pub struct Certificates {
    pub expiries: Vec<Expiry>,
    /// Whether peers would accept the chain. True if there is no CA to verify it with.
    pub is_trusted: bool,
    /// The host under which peers reach this node, if the certificate does not name it.
    pub unnamed_host: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Expiry {
    /// Names the certificate and its expiry, such as "the node certificate expires in 9 days".
    pub text: String,
    pub is_past: bool,
    pub is_near: bool,
}

/// Returns at least one finding for each check of a node.
#[must_use]
pub fn judge(facts: &NodeFacts) -> Vec<api::Finding> {
    let results = [
        (checks::DISK, disk(&facts.disk)),
        (checks::PEERS, peers(&facts.peers, facts.election_timeout)),
        (checks::LIMITS, limits(facts.limits)),
        (checks::CERTIFICATES, certificates(&facts.tls)),
    ];
    let results = results.into_iter();
    let results = results.flat_map(|(check, all)| all.into_iter().map(move |it| it.of(check)));
    results.collect()
}

/// Returns a lower bound for the skew of a remote clock that showed `remote` between the local times `before` and
/// `after`. All times are in microseconds.
#[must_use]
pub fn clock_skew(before: i64, remote: i64, after: i64) -> Duration {
    let skew = before
        .saturating_sub(remote)
        .max(remote.saturating_sub(after));
    Duration::from_micros(skew.max(0).unsigned_abs())
}

fn disk(disk: &Result<Disk, String>) -> Vec<Finding> {
    let disk = match disk {
        Ok(disk) => disk,
        Err(error) => {
            return vec![Finding::not_run("the data directory cannot be examined").detail(error)];
        }
    };
    let (path, minimum) = (&disk.path, disk.free_percent_min);
    let unfit = UNFIT_FILE_SYSTEMS
        .iter()
        .find(|it| it.0 == disk.file_system);
    let unfit = unfit.map(|(_, kind)| {
        Finding::warning(format!("the data in {path} is on {kind}"))
            .next("move node.data_dir to a local disk or a block volume")
    });
    let [free, all] = [disk.free_bytes, disk.bytes].map(human_bytes);
    let evidence = format!("{path} has {free} of {all} free");
    let reserve = u128::from(disk.bytes) * u128::from(minimum) / 100;
    let low = (u128::from(disk.free_bytes) < 2 * reserve).then(|| {
        Finding::warning(format!(
            "{evidence}, less than twice log.retention.free ({minimum}%)"
        ))
        .code(&codes::log::DISK_LOW)
        .next("free or add disk space, or lower log.retention.size")
    });
    or_passed([unfit, low], evidence)
}

fn peers(peers: &[Peer], election: Duration) -> Vec<Finding> {
    if peers.is_empty() {
        return vec![Finding::not_applicable("the node has no peers")];
    }
    let (mut findings, mut slowest) = (Vec::new(), Duration::ZERO);
    for Peer { name, response } in peers {
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                let finding = Finding::warning(format!("this node cannot reach node {name}"));
                let next = "check that node, its advertised address, and the firewall between them";
                findings.push(Some(finding.detail(error).next(next)));
                continue;
            }
        };
        let trip = response.round_trip;
        slowest = slowest.max(trip);
        findings.push((trip * ROUND_TRIPS_PER_ELECTION > election).then(|| {
            Finding::warning(format!(
                "a round trip to node {name} takes {} ms, and raft.election is {} ms",
                trip.as_millis(),
                election.as_millis()
            ))
            .next("raise the timeouts in [raft] on all nodes, or move the nodes closer together")
        }));
        findings.push(match response.clock_skew {
            None => Some(Finding::not_run(format!(
                "node {name} is too old to report its clock"
            ))),
            Some(skew) if skew >= CLOCK_SKEW_MAX => Some(
                Finding::warning(format!(
                    "the clock of node {name} differs by {} s",
                    skew.as_secs()
                ))
                .next("synchronise the clocks with NTP"),
            ),
            Some(_) => None,
        });
    }
    let evidence = format!(
        "{} peer(s) respond within {:.1} ms, and their clocks agree",
        peers.len(),
        slowest.as_secs_f64() * 1e3
    );
    or_passed(findings, evidence)
}

fn limits(limits: Limits) -> Vec<Finding> {
    let Limits {
        open_files,
        sessions,
        memory,
        row_bytes_max,
    } = limits;
    let needed = 2 * u64::from(sessions);
    let mut evidence = format!("the process may open {open_files} files for {sessions} sessions");
    let files = (open_files < needed).then(|| {
        Finding::warning(evidence.as_str()).next(format!(
            "raise the node's hard limit on open files to {needed} (systemd: LimitNOFILE; Docker: --ulimit \
             nofile; a shell, as root: ulimit -Hn), or lower limits.sessions to {}",
            open_files / 2
        ))
    });
    let unknown = memory
        .is_none()
        .then(|| Finding::not_run("the available memory is unknown"));
    let rows = memory.and_then(|(own, _)| oversized_rows(own, row_bytes_max));
    let memory = memory.and_then(|(own, available)| {
        let [own_text, available_text] = [own, available].map(human_bytes);
        let text = format!("limits.memory is {own_text} of {available_text} available");
        evidence = format!("{evidence}, and {text}");
        (u128::from(available) * 100 < u128::from(own) * AVAILABLE_PERCENT_MIN).then(|| {
            Finding::warning(format!(
                "{text}, so the kernel may kill the node under load"
            ))
            .next("give the node 1.3 times limits.memory, or lower limits.memory")
        })
    });
    or_passed([files, memory, rows, unknown], evidence)
}

fn oversized_rows(memory: u64, row_bytes_max: u64) -> Option<Finding> {
    let needed =
        MemoryLimit::for_rows(usize::try_from(row_bytes_max).unwrap_or(usize::MAX)).0 as u64;
    (needed > memory).then(|| {
        let [row, memory, needed] = [row_bytes_max, memory, needed].map(human_bytes);
        Finding::warning(format!(
            "limits.max_row is {row}, so large rows can make the node exceed limits.memory ({memory})"
        ))
        .next(format!(
            "raise limits.memory to {needed}, or remove limits.max_row"
        ))
    })
}

fn certificates(tls: &Tls) -> Vec<Finding> {
    let found = match tls {
        Tls::On(found) => found,
        Tls::Off { is_loopback: true } => {
            return vec![Finding::not_applicable(
                "the node listens on loopback without TLS",
            )];
        }
        Tls::Off { is_loopback: false } => {
            let finding = Finding::warning("the node accepts remote connections without TLS");
            return vec![finding.next("set tls.cert, tls.key and tls.client_ca")];
        }
        Tls::Unusable(error) => {
            let finding = Finding::error("the TLS files cannot be loaded, so a restart would fail");
            let code = &codes::config::TLS;
            return vec![finding.code(code).detail(error).next(code.next)];
        }
    };
    let expiring = &codes::config::EXPIRING;
    let expiries = found.expiries.iter().map(|it| {
        let finding = match it {
            Expiry { is_past: true, .. } => Finding::error(it.text.as_str()),
            Expiry { is_near: true, .. } => Finding::warning(it.text.as_str()),
            Expiry { .. } => return None,
        };
        Some(finding.code(expiring).next(expiring.next))
    });
    let untrusted = (!found.is_trusted).then(|| {
        Finding::error("tls.client_ca does not accept tls.cert as a node certificate")
            .code(&codes::config::UNTRUSTED)
            .next("issue the node a certificate from the cluster's CA")
    });
    let unnamed = found.unnamed_host.as_ref().map(|host| {
        Finding::error(format!(
            "tls.cert is not valid for {host}, where peers reach this node"
        ))
        .code(&codes::config::UNTRUSTED)
        .next("issue a certificate for that host, or correct node.advertise")
    });
    let texts: Vec<_> = found.expiries.iter().map(|it| it.text.as_str()).collect();
    or_passed(expiries.chain([untrusted, unnamed]), texts.join("; "))
}
