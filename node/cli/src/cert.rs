//! `pgcapture cert init|issue|show`: the cluster's own certificate authority (CA) and the
//! certificates it issues.
//!
//! These commands do not need a node. They work on files in a directory and are run by the holder
//! of `ca.key`. `authority` generates the files' contents, and `files` writes them.

mod authority;
mod files;
mod show;

use std::{net::IpAddr, path::PathBuf};

use clap::{Args, Subcommand};
use pgcapture_api::certificate::CreatedCertificateView;
use pgcapture_engine::{cluster::check_name, excerpt::shell_word};

use self::{
    authority::{CertificateAuthority, Issued, Role},
    files::Pair,
};
use crate::{Failure, Global, show::output};

/// The base name of the CA's own files.
const CA_NAME: &str = "ca";

/// Ten years, because replacing the CA means replacing every certificate.
const CA_DAYS: u16 = 3_650;

/// Default validity of an issued certificate: the maximum that browsers accept. A limited lifetime makes
/// renewal come up while operators still remember the certificate.
const CERTIFICATE_DAYS: u16 = 825;

/// The hosts through which the CLI reaches a node on the same machine.
const LOOPBACK: [&str; 2] = ["localhost", "127.0.0.1"];

/// Create and inspect TLS certificates.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a certificate authority (CA): ca.crt for all nodes and clients, and ca.key for
    /// issuing certificates.
    Init(InitArgs),
    /// Issue a certificate and key for a node, or with --client for a consumer or an operator.
    Issue(IssueArgs),
    /// Show the subject and expiry date of certificates.
    Show(show::ShowArgs),
}

/// Options for the certificate directory and for overwriting files.
#[derive(Args, Debug)]
pub(super) struct FolderArgs {
    /// Directory for the CA and the certificates it issues.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// Overwrite existing files.
    #[arg(long)]
    force: bool,
}

/// Arguments of `cert init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    #[command(flatten)]
    folder: FolderArgs,
    /// Validity period of the CA, in days.
    #[arg(long, default_value_t = CA_DAYS, value_parser = clap::value_parser!(u16).range(1..=36_500))]
    days: u16,
}

/// Arguments of `cert issue`.
#[derive(Args, Debug)]
pub struct IssueArgs {
    /// Name of the node or client, also used for the file names.
    name: String,
    /// Hostname at which the node is reached (repeatable; localhost and 127.0.0.1 are always
    /// included).
    #[arg(long, value_name = "HOST")]
    host: Vec<String>,
    /// IP address at which the node is reached (repeatable).
    #[arg(long, value_name = "IP")]
    ip: Vec<IpAddr>,
    /// Issue a client-only certificate, for a consumer or an operator.
    #[arg(long, conflicts_with_all = ["host", "ip"])]
    client: bool,
    #[command(flatten)]
    folder: FolderArgs,
    /// Validity period of the certificate, in days.
    #[arg(long, default_value_t = CERTIFICATE_DAYS, value_parser = clap::value_parser!(u16).range(1..=36_500))]
    days: u16,
}

/// Runs a `cert` subcommand.
pub fn run(global: &Global, command: CertCommand) -> Result<(), Failure> {
    match command {
        CertCommand::Init(args) => init(global, &args),
        CertCommand::Issue(args) => issue(global, &args),
        CertCommand::Show(args) => show::run(global, &args),
    }
}

fn init(global: &Global, args: &InitArgs) -> Result<(), Failure> {
    let pair = Pair::at(&args.folder.dir, CA_NAME)?;
    pair.reject_existing(args.folder.force)?;
    let made = CertificateAuthority::generate(args.days)?;
    pair.write(&made, args.folder.force)?;
    let view = view_of(CA_NAME, &pair, pair.cert.clone(), made);
    output::one(global, &view)?;
    if !global.quiet {
        output::stderr(&format!(
            "keep {} on the machine that issues certificates; do not copy it to any node\n  next: pgcapture \
             cert issue NODE --host HOST --dir {}\n",
            pair.key.display(),
            shell_word(&args.folder.dir.to_string_lossy()),
        ));
    }
    Ok(())
}

fn issue(global: &Global, args: &IssueArgs) -> Result<(), Failure> {
    check_name("certificate", &args.name).map_err(|error| Failure::usage(error.to_string()))?;
    if args.name == CA_NAME {
        let text = format!("the name \"{CA_NAME}\" is reserved for the CA's own files");
        return Err(Failure::usage(text));
    }
    let role = role_of(args)?;
    let folder = &args.folder;
    let pair = Pair::at(&folder.dir, &args.name)?;
    pair.reject_existing(folder.force)?;
    let ca = Pair::at(&folder.dir, CA_NAME)?;
    let (cert, key) = ca.read().map_err(|failure| {
        let dir = folder.dir.display();
        failure.next(format!("pgcapture cert init --dir {dir}"))
    })?;
    let issued = CertificateAuthority::load(&cert, &key)?.issue(&args.name, &role, args.days)?;
    pair.write(&issued, folder.force)?;
    let view = view_of(&args.name, &pair, ca.cert, issued);
    show(global, &view, &role)
}

fn role_of(args: &IssueArgs) -> Result<Role, Failure> {
    if args.client {
        return Ok(Role::Client);
    }
    if args.host.is_empty() && args.ip.is_empty() {
        return Err(Failure::usage(format!(
            "--host or --ip is required: without one, no client can connect to node {} with this certificate",
            args.name
        ))
        .next("pass the host name or IP address from [node] advertise; for a consumer or an operator, use \
               --client"));
    }
    let ips = args.ip.iter().map(IpAddr::to_string);
    let mut hosts: Vec<String> = args.host.iter().cloned().chain(ips).collect();
    for host in LOOPBACK {
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    Ok(Role::Node { hosts })
}

fn view_of(name: &str, pair: &Pair, ca: PathBuf, issued: Issued) -> CreatedCertificateView {
    CreatedCertificateView {
        name: name.to_owned(),
        cert: pair.cert.clone(),
        key: pair.key.clone(),
        ca,
        hosts: issued.hosts,
        expires: issued.expires,
    }
}

/// Prints the result. Human-readable output is a configuration snippet to paste and the next step;
/// other formats print the value.
fn show(global: &Global, view: &CreatedCertificateView, role: &Role) -> Result<(), Failure> {
    if !global.output.is_human_readable() {
        return Ok(output::one(global, view)?);
    }
    let (cert, key, ca) = (view.cert.display(), view.key.display(), view.ca.display());
    let (block, next) = match role {
        Role::Node { .. } => (
            format!("[tls]\ncert = \"{cert}\"\nkey = \"{key}\"\nclient_ca = \"{ca}\"\n"),
            format!(
                "copy the three files to node {0}, add this block to its configuration file, and restart the \
                 node; every node of a cluster needs a certificate\n  then: pgcapture cert issue OPERATOR \
                 --client --dir {1}, and pass --ca, --cert and --key to commands",
                view.name,
                shell_word(&view.ca.parent().unwrap_or(&view.ca).to_string_lossy())
            ),
        ),
        Role::Client => (
            format!(
                "export PGCAPTURE_CA={ca}\nexport PGCAPTURE_CERT={cert}\nexport PGCAPTURE_KEY={key}\n"
            ),
            "set these variables for commands, or use the files in the consumer's TLS settings"
                .to_owned(),
        ),
    };
    output::data(&block)?;
    output::notice(
        global,
        &format!("valid until {}\n  next: {next}\n", view.expires),
    );
    Ok(())
}
