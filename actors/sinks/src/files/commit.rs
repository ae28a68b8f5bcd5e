//! Commits batches of files through numbered manifests.
//!
//! A writer stages a batch's files, creates the next manifest if it is absent, and then publishes
//! the files by copying them to their final paths. Creating the manifest is the commit.
//!
//! # Invariants
//!
//! - Only the files of a manifest are published, so readers never see an uncommitted file.
//! - A manifest's files are published before the next manifest is created. Recovery therefore
//!   needs only the latest manifest.
//! - A committed file stays staged until it is published.
//! - Old manifests are removed, so a stale writer can create one of their numbers again. A writer
//!   therefore publishes only if its manifest is the latest one after it was created.
//! - The recent manifests have consecutive numbers. A missing one shows that the target was emptied or restored.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::sink,
    sink::{
        error::SinkError,
        stamp::{Stamp, Writer},
    },
};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::{
    content::Content,
    layout::{self, MANIFESTS, STAGED},
    store::{CONCURRENCY, Store},
};
use crate::sink::Repairs;

/// The number of manifests that are kept. One S3 request lists them all.
pub(super) const MANIFESTS_KEPT: u64 = 100;

/// The number of recent manifests that must exist. It is below `MANIFESTS_KEPT`, because a newer writer
/// may remove the oldest manifests during a listing.
const MANIFESTS_CHECKED: u64 = 90;

/// How often a claim is attempted while another writer keeps committing.
const CLAIM_ATTEMPTS_MAX: usize = 20;

/// Stored as JSON, so fields may only be added.
#[derive(Debug, Serialize, Deserialize)]
struct Manifest {
    stamp: Stamp,
    /// The unique name of this attempt to commit. The staged files are `ID-0`, `ID-1` and so on.
    id: String,
    /// The final paths of the files. Empty in a claim, the manifest with which a new writer fences earlier writers.
    files: Vec<String>,
    /// The number of the latest claim that found a manifest missing. Manifests with lower numbers need not exist.
    #[serde(default)]
    first: u64,
}

/// A file to commit. The commit chooses its name.
pub(super) struct NewFile {
    pub(super) directory: String,
    pub(super) extension: &'static str,
    pub(super) content: Content,
}

/// A writer that has claimed a target.
pub(super) struct Committer {
    store: Arc<dyn Store>,
    writer: Writer,
    /// The number of the latest manifest.
    number: u64,
    /// See [`Manifest::first`].
    first: u64,
    position: Option<Checkpoint>,
}

impl Manifest {
    fn staged_name(&self, index: usize) -> String {
        format!("{}-{index}", self.id)
    }

    fn staged_path(&self, index: usize) -> String {
        format!("{STAGED}/{}", self.staged_name(index))
    }
}

/// Runs an operation for each index, until one fails. It waits for those that have started, so that
/// none overlaps with the caller's cleanup.
async fn for_each<F: Future<Output = Result<(), SinkError>>>(
    count: usize,
    operation: impl Fn(usize) -> F,
) -> Result<(), SinkError> {
    let (mut indexes, mut result) = (0..count, Ok(()));
    let first = indexes.by_ref().take(CONCURRENCY).map(&operation);
    let mut running: stream::FuturesUnordered<_> = first.collect();
    while let Some(ended) = running.next().await {
        result = result.and(ended);
        if result.is_ok() {
            running.extend(indexes.next().map(&operation));
        }
    }
    result
}

async fn manifest_numbers(store: &dyn Store) -> Result<Vec<u64>, SinkError> {
    let names = store.list(MANIFESTS).await?;
    let numbers = names.iter().filter_map(|name| layout::number_of(name));
    Ok(numbers.collect())
}

async fn read_manifest(store: &dyn Store, number: u64) -> Result<Manifest, SinkError> {
    let path = layout::manifest(number);
    let content = store.read(&path).await?.ok_or_else(|| {
        let message = format!("another writer is creating or has removed {path}");
        SinkError::new(&sink::UNAVAILABLE, message)
    })?;
    let manifest = serde_json::from_slice::<Manifest>(&content).ok();
    let is_valid = |it: &Manifest| {
        let mut paths = it.files.iter().chain([&it.id]);
        number < u64::MAX && paths.all(|path| layout::is_safe(path))
    };
    manifest.filter(is_valid).ok_or_else(|| {
        let message = format!("{path} is damaged; restore it, or choose another destination");
        SinkError::new(&sink::INCOMPATIBLE, message)
    })
}

/// Returns a recent manifest that is missing from a listing.
fn lost_manifest(numbers: &[u64], first: u64) -> Option<u64> {
    let latest = *numbers.iter().max()?;
    let start = latest.saturating_sub(MANIFESTS_CHECKED).max(first).max(1);
    (start..latest).find(|it| !numbers.contains(it))
}

fn emptied(lost: u64) -> SinkError {
    let path = layout::manifest(lost);
    let message = format!("the target has lost {path}; it was emptied or restored");
    SinkError::new(&sink::UNAVAILABLE, message)
}

async fn latest(store: &dyn Store, numbers: &[u64]) -> Result<Option<(u64, Manifest)>, SinkError> {
    match numbers.iter().copied().max() {
        Some(number) => Ok(Some((number, read_manifest(store, number).await?))),
        None => Ok(None),
    }
}

/// Fails if the target belongs to another sink. Writes nothing.
pub(super) async fn check_owner(store: &dyn Store, writer: &Writer) -> Result<(), SinkError> {
    let latest = latest(store, &manifest_numbers(store).await?).await?;
    match writer.resume(latest.as_ref().map(|(_, manifest)| &manifest.stamp)) {
        // A running instance of the same sink is no obstacle, whatever its epoch.
        Err(error) if error.code.code != sink::FENCED.code => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Publishes the files that the manifest's writer has left staged.
async fn recover(store: &dyn Store, manifest: &Manifest) -> Result<(), SinkError> {
    let mut staged = store.list(STAGED).await?;
    staged.sort_unstable();
    for (index, path) in manifest.files.iter().enumerate() {
        let name = manifest.staged_name(index);
        if staged.binary_search(&name).is_ok()
            && let Err(error) = store.copy(&manifest.staged_path(index), path).await
            // The writer may still be running, and have published the file in the meantime.
            && store.list(STAGED).await?.contains(&name)
        {
            return Err(error);
        }
    }
    Ok(())
}

impl Committer {
    /// Completes the latest commit, fences earlier writers with an empty manifest, and removes the
    /// files that they left staged. Requests a resync if manifests have disappeared.
    pub(super) async fn claim(
        store: Arc<dyn Store>,
        writer: Writer,
        repairs: &dyn Repairs,
    ) -> Result<Self, SinkError> {
        store.prepare().await?;
        let mut this = Self {
            store,
            writer,
            number: 0,
            first: 0,
            position: None,
        };
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let numbers = manifest_numbers(this.store()).await?;
            if let Some((number, manifest)) = latest(this.store(), &numbers).await? {
                this.position = this.writer.resume(Some(&manifest.stamp))?;
                (this.number, this.first) = (number, manifest.first);
                if lost_manifest(&numbers, this.first).is_some() {
                    if let Some(position) = this.position {
                        repairs
                            .request_all(
                                "files were removed from the target's directory _pgcapture",
                                position.lsn,
                            )
                            .await?;
                    }
                    this.first = number + 1;
                }
                recover(this.store.as_ref(), &manifest).await?;
            }
            let claim = this.next_manifest(this.position, &[]);
            if this.append(&claim).await? {
                this.writer.takes_over = false;
                this.remove_orphans().await?;
                return Ok(this);
            }
        }
        let message = "cannot claim the target, because another writer keeps committing to it";
        Err(SinkError::new(&sink::UNAVAILABLE, message))
    }

    pub(super) const fn position(&self) -> Option<Checkpoint> {
        self.position
    }

    pub(super) fn store(&self) -> &dyn Store {
        self.store.as_ref()
    }

    /// Commits and publishes files, at most one per directory. After an error the batch may be
    /// committed or not, and only a new claim may continue.
    pub(super) async fn commit(
        &mut self,
        files: &[NewFile],
        position: Option<Checkpoint>,
    ) -> Result<(), SinkError> {
        self.check_not_restored().await?;
        let position = position.max(self.position);
        let manifest = &self.next_manifest(position, files);
        let store = Arc::clone(&self.store);
        let store = store.as_ref();
        let buffers = &Mutex::new(());
        let staged = for_each(files.len(), |index| async move {
            let Some(NewFile { content, .. }) = files.get(index) else {
                return Ok(());
            };
            let _turn = match content.needs_buffers() {
                true => Some(buffers.lock().await),
                false => None,
            };
            content.write(store, &manifest.staged_path(index)).await
        });
        if let Err(error) = staged.await {
            // On a full disk, these files would leave no room for the claim that removes orphans.
            if let Err(error) = self.unstage(manifest).await {
                tracing::debug!(%error, "staged files remain until the next claim");
            }
            return Err(error);
        }
        if !self.append(manifest).await? {
            return Err(self.fenced().await);
        }
        self.position = position;
        for_each(files.len(), |index| async move {
            let path = manifest.files.get(index).map_or("", String::as_str);
            store.copy(&manifest.staged_path(index), path).await
        })
        .await?;
        self.unstage(manifest).await
    }

    /// Fails if the target was emptied or restored. It may have a new owner by now, which the next
    /// manifest would displace.
    async fn check_not_restored(&self) -> Result<(), SinkError> {
        let latest = manifest_numbers(self.store()).await?.into_iter().max();
        match latest >= Some(self.number) {
            true => Ok(()),
            false => Err(emptied(self.number)),
        }
    }

    fn next_manifest(&self, position: Option<Checkpoint>, files: &[NewFile]) -> Manifest {
        let id = layout::unique_stem(self.number + 1);
        let path = |file: &NewFile| format!("{}/{id}.{}", file.directory, file.extension);
        Manifest {
            stamp: self.writer.stamp(position),
            files: files.iter().map(path).collect(),
            first: self.first,
            id,
        }
    }

    /// Creates the next manifest and removes old ones. Returns false if another writer is ahead.
    async fn append(&mut self, manifest: &Manifest) -> Result<bool, SinkError> {
        let (store, number) = (self.store.as_ref(), self.number + 1);
        let content = serde_json::to_vec(manifest).map_err(|error| {
            SinkError::new(&sink::INCOMPATIBLE, format!("invalid manifest: {error}"))
        })?;
        let (path, scratch) = (
            layout::manifest(number),
            format!("{STAGED}/{}", manifest.id),
        );
        // A retried request conflicts with its own first attempt.
        if !store.create(&path, &scratch, content.into()).await?
            && read_manifest(store, number).await?.id != manifest.id
        {
            return Ok(false);
        }
        let numbers = manifest_numbers(store).await?;
        if numbers.iter().any(|other| *other > number) {
            return Ok(false);
        }
        let own = (!numbers.contains(&number)).then_some(number);
        if let Some(lost) = own.or_else(|| lost_manifest(&numbers, self.first)) {
            return Err(emptied(lost));
        }
        for old in numbers {
            if number - old >= MANIFESTS_KEPT {
                store.remove(&layout::manifest(old)).await?;
            }
        }
        self.number = number;
        Ok(true)
    }

    /// Returns the error for a writer that another writer has overtaken.
    async fn fenced(&self) -> SinkError {
        let checked = check_owner(self.store(), &self.writer).await;
        checked.err().unwrap_or_else(|| {
            let message = "another instance of the sink has claimed the target";
            SinkError::new(&sink::FENCED, message)
        })
    }

    async fn unstage(&self, manifest: &Manifest) -> Result<(), SinkError> {
        for_each(manifest.files.len(), |index| async move {
            self.store.remove(&manifest.staged_path(index)).await
        })
        .await
    }

    /// Files with a higher number than the claim can belong to an even newer writer.
    async fn remove_orphans(&self) -> Result<(), SinkError> {
        for name in self.store.list(STAGED).await? {
            if layout::number_of(&name).is_some_and(|number| number <= self.number) {
                self.store.remove(&format!("{STAGED}/{name}")).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_hole_after_the_first_manifest_is_a_loss() {
        assert_eq!(lost_manifest(&[], 1), None);
        assert_eq!(lost_manifest(&[2, 1, 3], 0), None);
        assert_eq!(lost_manifest(&[3], 1), Some(1));
        assert_eq!(lost_manifest(&[1, 3], 1), Some(2));
        assert_eq!(lost_manifest(&[5, 6], 5), None);
        let recent = Vec::from_iter(100..=100 + MANIFESTS_CHECKED);
        assert_eq!(lost_manifest(&recent, 1), None);
        assert_eq!(lost_manifest(&recent[1..], 1), Some(100));
    }
}
