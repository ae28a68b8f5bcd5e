//! `pgcapture cluster backup`: saves the cluster state in a file.
//!
//! The bytes go into a private temporary file next to the target. That file replaces the target
//! only after its checksum is verified and it is on disk.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use pgcapture_api::cluster::BackupView;
use pgcapture_engine::{codes, formats};
use pgcapture_proto::admin::v1::{BackupRequest, BackupSummary};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;
use tonic::Code;

use crate::{Failure, Global, connect, interrupt::until_interrupted, show::output};

/// Arguments of `cluster backup`.
#[derive(Args, Debug)]
pub struct BackupArgs {
    /// File to write, or - for standard output; an earlier backup there is replaced.
    file: PathBuf,
    /// Save the node's own copy of the state even without a quorum; it may lack recent changes.
    #[arg(long)]
    stale: bool,
}

pub(super) async fn run(global: &Global, args: BackupArgs) -> Result<(), Failure> {
    until_interrupted(async {
        let is_piped = args.file == Path::new("-");
        let summary = match is_piped {
            true => to_stdout(global, &args).await?,
            false => to_file(global, &args).await?,
        };
        report(global, &args.file, &summary, is_piped)
    })
    .await
}

async fn to_stdout(global: &Global, args: &BackupArgs) -> Result<BackupSummary, Failure> {
    if io::stdout().is_terminal() {
        return Err(
            Failure::usage("a backup is binary, and standard output is a terminal")
                .next("give a file name, or redirect the output"),
        );
    }
    download(global, args, &mut io::stdout()).await
}

async fn to_file(global: &Global, args: &BackupArgs) -> Result<BackupSummary, Failure> {
    let path = args.file.as_path();
    let unwritable = |error| unwritable(path, &error);
    check_replaceable(path).map_err(unwritable)?;
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    // The file is created with mode 0600, and is removed if it is not renamed.
    let created = tempfile::Builder::new()
        .prefix(".pgcapture-backup-")
        .tempfile_in(directory);
    let mut file = created.map_err(unwritable)?;
    let summary = download(global, args, &mut file).await?;
    file.as_file().sync_all().map_err(unwritable)?;
    file.persist(path).map_err(|it| unwritable(it.error))?;
    let synced = File::open(directory).and_then(|it| it.sync_all());
    synced.map_err(unwritable)?;
    Ok(summary)
}

/// Fails if the path exists, unless it is an empty file or an earlier backup.
fn check_replaceable(path: &Path) -> io::Result<()> {
    let is_file = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?.is_file(),
    };
    if !is_file {
        return Err(io::Error::other("it exists and is not a regular file"));
    }
    let mut start = Vec::new();
    let magic_bytes = formats::BACKUP_MAGIC.len() as u64;
    File::open(path)?
        .take(magic_bytes)
        .read_to_end(&mut start)?;
    match start.is_empty() || start == formats::BACKUP_MAGIC {
        true => Ok(()),
        false => Err(io::Error::other("it exists and is not a backup")),
    }
}

/// Writes the backup to `output`, and verifies it against the node's checksum.
async fn download(
    global: &Global,
    args: &BackupArgs,
    output: &mut impl Write,
) -> Result<BackupSummary, Failure> {
    let request = BackupRequest {
        allow_stale: args.stale,
    };
    let response = connect::cluster(global).await?.backup(request).await;
    let mut messages = response.map_err(rejected)?.into_inner();
    let (mut summary, mut hasher) = (None, Sha256::new());
    let stalled = |_| {
        let text = format!("the node sent nothing for {}", global.timeout);
        Failure::new(6, &codes::node::UNREACHABLE, text)
    };
    let unwritable = |error| unwritable(&args.file, &error);
    while let Some(message) = timeout(global.timeout.0, messages.message())
        .await
        .map_err(stalled)??
    {
        summary = summary.or(message.summary);
        hasher.update(&message.data);
        output.write_all(&message.data).map_err(unwritable)?;
    }
    output.flush().map_err(unwritable)?;
    let sum = hex::encode(hasher.finalize());
    summary.filter(|it| it.sha256 == sum).ok_or_else(|| {
        let text = "the received bytes do not match the node's checksum";
        Failure::new(1, &codes::cluster::BACKUP_FAILED, text)
    })
}

fn rejected(status: tonic::Status) -> Failure {
    if status.code() == Code::Unimplemented {
        let text = "the node runs a version of pgcapture that cannot take backups";
        return Failure::new(1, &codes::cluster::BACKUP_FAILED, text)
            .next("upgrade the node, or give an upgraded node with --endpoint");
    }
    let failure = Failure::from(status);
    if failure.code != codes::cluster::NO_QUORUM.code {
        return failure;
    }
    let next = format!(
        "{}; to save this node's own copy, add --stale",
        failure.next
    );
    failure.next(next)
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let text = format!("cannot write {}: {error}", path.display());
    Failure::new(1, &codes::cluster::BACKUP_FAILED, text)
}

fn report(
    global: &Global,
    file: &Path,
    summary: &BackupSummary,
    is_piped: bool,
) -> Result<(), Failure> {
    let file = file.display().to_string();
    if !is_piped && !global.output.is_human_readable() {
        let view = BackupView::new(file, summary.clone());
        return Ok(output::value(global, &view)?);
    }
    let mut text = format!(
        "saved {} source(s), {} subscription(s), {} replica(s) and {} sink(s) from node {} in {} ({} bytes)\n",
        summary.source_count,
        summary.subscription_count,
        summary.replica_count,
        summary.sink_count,
        summary.node,
        if is_piped { "standard output" } else { &file },
        summary.size_bytes
    );
    if !summary.stored_passwords.is_empty() {
        text += "a restore also needs these passwords, which are not in the backup:\n";
        text += &output::bullets(&summary.stored_passwords);
    }
    output::notice(global, &text);
    Ok(())
}
