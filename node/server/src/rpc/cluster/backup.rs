//! `Cluster/Backup`: streams a backup file of the cluster state.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream, stream::BoxStream};
use pgcapture_actors::consensus::Consensus as _;
use pgcapture_cluster::raft::{Backup, RaftConsensus};
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{BackupResponse, BackupSummary};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::{
    restore::stored_passwords,
    rpc::{IntoStatus as _, coded},
    sinks::StoredSink,
};

/// The size of one response chunk, well below the default message limit of gRPC clients.
const CHUNK_BYTES: usize = 256 << 10;

/// Maximum concurrent backups. Each holds a copy of the cluster state in memory.
const BACKUPS_MAX: usize = 2;

static RUNNING: Semaphore = Semaphore::const_new(BACKUPS_MAX);

pub(super) type BackupStream = BoxStream<'static, Result<BackupResponse, Status>>;

pub(super) async fn stream(
    raft: &RaftConsensus,
    allows_stale: bool,
) -> Result<BackupStream, Status> {
    let permit = RUNNING.try_acquire().map_err(|_| {
        let what = format!("this node is already sending {BACKUPS_MAX} backups");
        coded(&codes::cluster::BACKUP_FAILED, what)
    })?;
    let state = Arc::clone(&raft.state().borrow());
    let passwords = stored_passwords(raft.directory(), &state);
    let taken = raft.backup(allows_stale, passwords).await;
    let (bytes, backup) = taken.map_err(|error| error.into_status())?;
    let summary = summary(&backup, &bytes);
    tracing::info!(
        index = summary.index,
        bytes = summary.size_bytes,
        "took a backup of the cluster state"
    );
    let first = BackupResponse {
        summary: Some(summary),
        data: Bytes::new(),
    };
    let chunks = stream::unfold(
        (Bytes::from(bytes), permit),
        |(mut rest, permit)| async move {
            let data = rest.split_to(rest.len().min(CHUNK_BYTES));
            let summary = None;
            (!data.is_empty()).then_some((BackupResponse { summary, data }, (rest, permit)))
        },
    );
    Ok(stream::iter([first]).chain(chunks).map(Ok).boxed())
}

fn summary(backup: &Backup, bytes: &[u8]) -> BackupSummary {
    let (header, state) = (&backup.header, &backup.replicated.state);
    BackupSummary {
        cluster: header.cluster.to_string(),
        node: header.node.clone(),
        taken_at: header.taken_at.unix_micros(),
        index: header.index,
        size_bytes: bytes.len() as u64,
        sha256: hex::encode(Sha256::digest(bytes)),
        source_count: state.sources.len() as u64,
        subscription_count: backup.replicated.cursors.iter().len() as u64,
        replica_count: (state.followers.len() + state.replicas.len()) as u64,
        sink_count: StoredSink::all(state).count() as u64,
        stored_passwords: header.stored_passwords.clone(),
    }
}
