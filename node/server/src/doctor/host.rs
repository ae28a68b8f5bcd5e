//! Reads the facts about this node's disk, limits and certificates. All functions block.

use std::{fs, io};

use anyhow::Context as _;
use pgcapture_actors::{clock, settings_file};
use pgcapture_config::{
    config::Config,
    process,
    tls::{
        self, TlsContext,
        certificate::{Purpose, purpose},
    },
};
use pgcapture_engine::doctor::node::{Certificates, Disk, Expiry, Limits, NodeFacts, Peer, Tls};
use rustix::fs::{statfs, statvfs};
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    server::ParsedCertificate,
};
use sha2::{Digest as _, Sha256};

/// Gathers the facts about this node. `address` is where peers reach this node, or `None` without peers.
pub(crate) fn node_facts(config: &Config, peers: Vec<Peer>, address: Option<&str>) -> NodeFacts {
    let memory = config.limits.memory_limit().0 as u64;
    NodeFacts {
        disk: disk(config).map_err(|error| error.to_string()),
        peers,
        election_timeout: config.raft.election.0,
        limits: Limits {
            open_files: process::open_files_max(),
            sessions: config.limits.sessions,
            memory: process::available_memory().map(|available| (memory, available)),
            row_bytes_max: config.limits.max_row.0,
        },
        tls: tls(config, address).unwrap_or_else(|error| Tls::Unusable(format!("{error:#}"))),
    }
}

/// Identifies the running kernel, which the containers on one host share. Empty if unknown.
pub(crate) fn host_id() -> String {
    let Ok(boot) = fs::read("/proc/sys/kernel/random/boot_id") else {
        return String::new();
    };
    let hash = Sha256::digest(boot);
    hash.iter().take(8).map(|it| format!("{it:02x}")).collect()
}

fn disk(config: &Config) -> io::Result<Disk> {
    let path = &config.node.data_dir;
    let space = statvfs(path)?;
    Ok(Disk {
        path: path.display().to_string(),
        // The file system type is a 32-bit value, but the width and sign of `f_type` depend on the platform.
        file_system: statfs(path)?.f_type as u32,
        bytes: space.f_blocks.saturating_mul(space.f_frsize),
        free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
        free_percent_min: config.log.retention.free.0,
    })
}

/// Examines the files and not the certificates in use, because the next start depends on the files.
fn tls(config: &Config, address: Option<&str>) -> anyhow::Result<Tls> {
    let loaded = tls::Tls::read(config)?.current();
    let (Some(context), Some(file)) = (&loaded.secure, &config.tls.cert) else {
        let is_loopback = config.node.listen.ip().is_loopback();
        return Ok(Tls::Off { is_loopback });
    };
    let text = settings_file::read(file)?;
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&text).collect::<Result<_, _>>()?;
    let own = chain
        .first()
        .context("[tls] cert contains no certificate")?;
    let own = ParsedCertificate::try_from(own)?;
    let names = |host: &str| {
        ServerName::try_from(host).is_ok_and(|name| verify_server_name(&own, &name).is_ok())
    };
    let host = address.and_then(|it| it.rsplit_once(':'));
    let host = host.map(|(host, _port)| host.trim_matches(['[', ']']));
    // Only peers verify the node against `client_ca`. Clients may trust another CA.
    let roots = context.ca_roots.as_ref().filter(|_| address.is_some());
    Ok(Tls::On(Certificates {
        expiries: expiries(context),
        is_trusted: roots.is_none_or(|roots| purpose(&chain, roots) == Some(Purpose::Node)),
        unnamed_host: host.filter(|host| !names(host)).map(str::to_owned),
    }))
}

fn expiries(context: &TlsContext) -> Vec<Expiry> {
    let now = clock::now().unix_micros() / 1_000_000;
    let all = context.validity.iter();
    all.map(|(whose, validity)| Expiry {
        text: format!("the {whose} certificate {}", validity.describe_expiry(now)),
        is_past: validity.until < now,
        is_near: validity.expires_soon(now),
    })
    .collect()
}
