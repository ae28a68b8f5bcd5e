//! The registry of this node's open change logs. A source's change log is the directory
//! `data_dir/logs/<source>` or a Pulsar topic.
//!
//! Opens each change log once and hands out shared references. Each change log has its own locks,
//! so one that is slow or stuck while opening or closing does not block the others. The registry
//! does not know the writers and readers.

mod moving;
mod open;

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use futures_util::future::join_all;
use pgcapture_actors::{
    log::{
        ChangeLog, LogError,
        embedded::{
            Consumers, Disk as _, EmbeddedLog, EmbeddedLogOptions, RealDisk, Space,
            UnknownConsumers,
        },
        format_gate::FormatGate,
        pulsar::{self, PulsarError, PulsarLog, PulsarLogOptions, TokenCache, TopicInfo},
    },
    memory::MemoryBudget,
};
use pgcapture_config::config::{Config, PulsarAccess};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Cursor, PROTOCOL_COMPRESSED_LOG, PROTOCOL_STATE_TOPIC, State},
    log::backend::{LogBackend, PulsarTopic},
    lsn::Lsn,
};
use tokio::sync::watch;

pub use self::open::OpenedLog;
use self::open::{ClusterProtocol, Login};

/// The subdirectory of the data directory that holds local metadata (notes) about Pulsar topics.
const NOTES_DIRECTORY: &str = "topics";

/// All change logs of a node.
#[derive(Debug)]
pub struct Logs {
    directory: PathBuf,
    options: EmbeddedLogOptions,
    peer_memory: MemoryBudget,
    pulsar: PulsarAccess,
    pulsar_tokens: Arc<TokenCache>,
    /// This lock is never held while waiting for a disk or a broker.
    open: Mutex<BTreeMap<String, OpenedLog>>,
    /// The locks of the change logs that have an operation in progress.
    locks: Mutex<BTreeMap<String, Arc<LogLocks>>>,
    changes: watch::Sender<u64>,
    consumers: OnceLock<Arc<dyn Consumers>>,
    state: OnceLock<watch::Receiver<Arc<State>>>,
    notes_directory: Option<PathBuf>,
}

/// The locks that serialize operations on one change log.
#[derive(Debug, Default)]
struct LogLocks {
    /// Held while the change log is being opened.
    opening: Mutex<()>,
    /// Held from inspecting a change log until acting on the result. Otherwise a change log opened
    /// in between could be removed in place of the inspected one.
    lifecycle: tokio::sync::Mutex<()>,
}

impl Logs {
    /// Creates the registry without opening any change log.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let log = &config.log;
        Self {
            directory: config.node.data_dir.join("logs"),
            options: EmbeddedLogOptions {
                segment_bytes: log.segment.0,
                retention_bytes: Some(log.retention.size.0),
                retention_time: Some(log.retention.time.0),
                keep_free_percent: log.retention.free.0,
                queue_bytes_max: log.queue.as_len(),
                memory: MemoryBudget::new(config.limits.memory_limit()),
                compression: Arc::new(log.compress),
                ..EmbeddedLogOptions::default()
            },
            peer_memory: MemoryBudget::new(config.limits.memory_limit().peer_reads()),
            pulsar: config.pulsar.clone(),
            pulsar_tokens: Arc::default(),
            open: Mutex::default(),
            locks: Mutex::default(),
            changes: watch::Sender::default(),
            consumers: OnceLock::new(),
            state: OnceLock::new(),
            notes_directory: Some(config.node.data_dir.join(NOTES_DIRECTORY)),
        }
    }

    /// Returns the node's memory budget, which the change logs share with their readers.
    #[must_use]
    pub const fn memory(&self) -> &MemoryBudget {
        &self.options.memory
    }

    /// Returns the budget for reads on behalf of other nodes. Their rows are released once they
    /// are sent, so these reads never wait for a consumer.
    #[must_use]
    pub const fn peer_memory(&self) -> &MemoryBudget {
        &self.peer_memory
    }

    /// Returns the size and free space of the file system that holds the data directory.
    pub fn disk_space(&self) -> std::io::Result<Space> {
        RealDisk.space(self.directory.parent().unwrap_or(&self.directory))
    }

    /// Stores the topic metadata in another data directory, or not at all if `None`. For commands
    /// that do not run a node.
    #[must_use]
    pub fn with_notes_in(mut self, data_dir: Option<PathBuf>) -> Self {
        self.notes_directory = data_dir.map(|it| it.join(NOTES_DIRECTORY));
        self
    }

    /// Sets the provider of consumer progress for change logs that are opened later. Only the first
    /// call has an effect.
    pub fn set_consumers(&self, consumers: Arc<dyn Consumers>) {
        self.consumers.get_or_init(|| consumers);
    }

    /// Ties state topics and compression to the cluster's protocol version, for change logs that are
    /// opened later.
    pub fn follow_protocol(&self, state: watch::Receiver<Arc<State>>) {
        self.state.get_or_init(|| state);
    }

    /// Returns a gate that allows a format once the cluster has committed protocol version `required`. Returns `None`
    /// outside a cluster.
    fn gate(&self, required: u32) -> Option<Arc<dyn FormatGate>> {
        let state = self.state.get()?.clone();
        Some(Arc::new(ClusterProtocol { state, required }))
    }

    /// Watches a counter that is incremented whenever a change log is opened or closed.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn notify(&self) {
        self.changes.send_modify(|number| *number += 1);
    }

    /// Opens a source's embedded change log, or returns the change log that is already open. A
    /// failed change log is reopened, which validates its contents. Blocks for a few milliseconds.
    pub fn open(&self, source: &str) -> Result<Arc<dyn ChangeLog>, LogError> {
        let slot = self.locks_for(source);
        let _opening = lock(&slot.opening);
        let open = self.lock().get(source).cloned();
        if let Some(open) = open.filter(|open| !open.has_failed()) {
            return Ok(open.log());
        }
        let directory = self.directory.join(source);
        let log = EmbeddedLog::open(directory, self.embedded_options(source))?;
        self.insert(source, OpenedLog::Embedded(Arc::clone(&log)));
        Ok(log)
    }

    fn embedded_options(&self, source: &str) -> EmbeddedLogOptions {
        let mut options = EmbeddedLogOptions {
            source: source.to_owned(),
            ..self.options.clone()
        };
        if let Some(consumers) = self.consumers.get() {
            options.consumers = Arc::clone(consumers);
        }
        if options.compression.is_allowed() {
            options.compression = self
                .gate(PROTOCOL_COMPRESSED_LOG)
                .unwrap_or_else(|| Arc::new(false));
        }
        options
    }

    fn insert(&self, source: &str, open: OpenedLog) {
        self.lock().insert(source.to_owned(), open);
        self.notify();
    }

    /// Opens a source's change log in a Pulsar topic, unless it is already open. `owner` is the
    /// name of this cluster's producers for the source.
    pub async fn open_topic(
        &self,
        source: &str,
        backend: &LogBackend,
        owner: &str,
    ) -> Result<(), LogError> {
        if backend.topic().is_none() {
            return Ok(());
        }
        let slot = self.locks_for(source);
        let _lifecycle = slot.lifecycle.lock().await;
        if self.is_usable(source) && self.is_at(source, backend) {
            return Ok(());
        }
        let log = self.open_unregistered(source, backend, owner).await?;
        self.close_one(source).await;
        self.insert(source, log);
        Ok(())
    }

    /// Opens a source's change log on a backend that the source does not use yet. The change log is
    /// not registered, so it is private to the caller, who must close it.
    pub async fn open_unregistered(
        &self,
        source: &str,
        backend: &LogBackend,
        owner: &str,
    ) -> Result<OpenedLog, LogError> {
        let topic = match backend {
            LogBackend::Pulsar(topic) | LogBackend::Followed(topic) => topic,
            LogBackend::Embedded => {
                let slot = self.locks_for(source);
                let _lifecycle = slot.lifecycle.lock().await;
                return self.open_files(source).await.map(OpenedLog::Embedded);
            }
        };
        let options = PulsarLogOptions {
            source: source.to_owned(),
            is_followed: backend.is_followed(),
            notes_directory: self.notes_directory.clone(),
            ..self.topic_options(topic, owner)
        };
        PulsarLog::open(options).await.map(OpenedLog::Pulsar)
    }

    async fn open_files(&self, source: &str) -> Result<Arc<EmbeddedLog>, LogError> {
        let (directory, options) = (self.directory.join(source), self.embedded_options(source));
        let opened = tokio::task::spawn_blocking(|| EmbeddedLog::open(directory, options)).await;
        opened.map_err(|error| self.io("open", source, std::io::Error::other(error)))?
    }

    /// Returns a source's open change log, with its backend.
    #[must_use]
    pub fn opened(&self, source: &str) -> Option<OpenedLog> {
        self.lock().get(source).cloned()
    }

    fn topic_options(&self, topic: &PulsarTopic, owner: &str) -> PulsarLogOptions {
        let limit = self.memory().limit();
        PulsarLogOptions {
            access: Arc::new(Login {
                access: self.pulsar.clone(),
                topic: topic.clone(),
            }),
            tokens: Arc::clone(&self.pulsar_tokens),
            listener_name: self.pulsar.listener_name.clone(),
            subscription_prefix: self.pulsar.subscription_prefix.clone(),
            consumers: match self.consumers.get() {
                Some(consumers) => Arc::clone(consumers),
                None => Arc::new(UnknownConsumers),
            },
            queue_bytes_max: self.options.queue_bytes_max.min(limit.write_queues()),
            tail_cache_bytes: self.options.tail_cache_bytes.min(limit.tail_caches()),
            state_topic: self
                .gate(PROTOCOL_STATE_TOPIC)
                .unwrap_or_else(|| Arc::new(true)),
            ..PulsarLogOptions::new(topic.clone(), owner)
        }
    }

    /// Checks whether a topic can serve as a source's change log, without changing the topic.
    pub async fn probe_topic(
        &self,
        topic: &PulsarTopic,
        owner: &str,
    ) -> Result<TopicInfo, PulsarError> {
        pulsar::inspect(&self.topic_options(topic, owner)).await
    }

    /// Checks whether a topic would currently accept this cluster's producer.
    pub async fn may_write(&self, topic: &PulsarTopic, owner: &str) -> Result<(), PulsarError> {
        pulsar::may_write(&self.topic_options(topic, owner)).await
    }

    /// Returns the position at which another program left a subscription of a topic, or `None` if
    /// there is no such subscription.
    pub async fn taken_over(
        &self,
        topic: &PulsarTopic,
        consumer: &str,
    ) -> Result<Option<Cursor>, LogError> {
        let options = self.topic_options(topic, "");
        let taken_over = pulsar::inherited_cursor(&options, consumer).await?;
        if let Some(cursor) = &taken_over {
            let floor = cursor.low_watermark;
            tracing::info!(%topic, consumer, %floor, "resuming from an existing subscription on the topic");
        }
        Ok(taken_over)
    }

    /// Removes a subscription from a topic. A failure is logged, because the broker then keeps the
    /// subscription for a consumer that no longer exists.
    pub async fn remove_subscription(&self, topic: &PulsarTopic, consumer: &str) {
        let options = self.topic_options(topic, "");
        if let Err(error) = pulsar::remove_subscription(&options, consumer).await {
            tracing::warn!(%topic, consumer, %error, "cannot delete a removed subscription from the broker");
        }
    }

    /// Opens a source's change log like [`Self::open`]. First removes the existing change log if
    /// `is_former`, given its newest epoch, reports that it belongs to an earlier source of the
    /// same name.
    pub async fn open_own(
        self: &Arc<Self>,
        source: &str,
        is_former: impl Fn(Epoch) -> bool,
    ) -> Result<(), LogError> {
        let slot = self.locks_for(source);
        let _lifecycle = slot.lifecycle.lock().await;
        if !self.is_at(source, &LogBackend::Embedded) {
            self.close_one(source).await;
        }
        let epoch = self.epoch_of(source).await?;
        if is_former(epoch) {
            tracing::warn!(source, %epoch, "removing the change log of an earlier source with the same name");
            self.close_and_remove(source).await?;
            self.epoch_of(source).await?;
        }
        Ok(())
    }

    /// Removes a source's change log if `is_former`, given its newest epoch, reports that it is
    /// obsolete. Returns whether it was removed.
    ///
    /// An unreadable change log counts as epoch 0. A change log that was closed before the call is
    /// closed afterwards. A change log in a topic is never removed; see [`Self::release_topics`].
    pub async fn remove_former(
        self: &Arc<Self>,
        source: &str,
        is_former: impl Fn(Epoch) -> bool,
    ) -> Result<bool, LogError> {
        let slot = self.locks_for(source);
        let _lifecycle = slot.lifecycle.lock().await;
        let is_topic = |open: &OpenedLog| open.topic().is_some();
        if self.lock().get(source).is_some_and(is_topic) {
            return Ok(false);
        }
        let was_open = self.get(source).is_some();
        if !was_open && !self.directory.join(source).exists() {
            return Ok(false);
        }
        let epoch = self.epoch_of(source).await.unwrap_or_else(|error| {
            tracing::warn!(source, %error, "cannot read a change log that is a candidate for removal");
            Epoch(0)
        });
        let is_former = is_former(epoch);
        if is_former {
            self.close_and_remove(source).await?;
        } else if !was_open {
            self.close_one(source).await;
        }
        Ok(is_former)
    }

    /// Returns this node's copy of a source's change log, even if another node now runs the source.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Removed`] if this node has no copy, or only one from an earlier source
    /// of the same name. Otherwise fails like [`EmbeddedLog::open`].
    pub async fn local_copy(
        self: &Arc<Self>,
        source: &str,
        state: &watch::Receiver<Arc<State>>,
    ) -> Result<Arc<dyn ChangeLog>, LogError> {
        let nothing = || LogError::Removed {
            // No copy exists, so every position from the start is missing.
            asked: "0/0".to_owned(),
            earliest: Checkpoint::new(Lsn(u64::MAX), u32::MAX),
        };
        let slot = self.locks_for(source);
        let _lifecycle = slot.lifecycle.lock().await;
        if self.get(source).is_none() && !self.directory.join(source).exists() {
            return Err(nothing());
        }
        let epoch = self.epoch_of(source).await?;
        if state.borrow().is_former_log(source, epoch) {
            return Err(nothing());
        }
        self.get(source).ok_or_else(nothing)
    }

    /// Returns the names of the change logs on this node's disk. Blocks briefly.
    pub fn names(&self) -> std::io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = Vec::new();
        for entry in entries {
            // Skip names that are not UTF-8, because pgcapture did not create them.
            names.extend(entry?.file_name().into_string());
        }
        Ok(names)
    }

    /// Opens a change log and returns its newest epoch.
    async fn epoch_of(self: &Arc<Self>, source: &str) -> Result<Epoch, LogError> {
        if let Some(log) = self.get(source).filter(|_| self.is_usable(source)) {
            return Ok(log.tail().borrow().epoch);
        }
        let (logs, name) = (Arc::clone(self), source.to_owned());
        let opened = tokio::task::spawn_blocking(move || logs.open(&name)).await;
        let log =
            opened.map_err(|error| self.io("open", source, std::io::Error::other(error)))??;
        let epoch = log.tail().borrow().epoch;
        Ok(epoch)
    }

    /// Releases the topics of removed sources and closes their change logs. Returns whether all of
    /// them were released.
    pub async fn release_topics(&self, is_known: impl Fn(&str) -> bool) -> bool {
        let mut is_done = true;
        let mut removed = Vec::new();
        for (name, open) in &*self.lock() {
            let Some(log) = open.topic().filter(|_| !is_known(name)) else {
                continue;
            };
            // Skip a change log that is still in use: its draining agent would acquire the topic
            // again.
            if open.is_unused() {
                removed.push((name.clone(), Arc::clone(log)));
            } else {
                is_done = false;
            }
        }
        for (source, log) in removed {
            let slot = self.locks_for(&source);
            let _lifecycle = slot.lifecycle.lock().await;
            match log.release_topic().await {
                Ok(()) => {
                    tracing::info!(source, "released the topic of a removed source");
                    self.close_one(&source).await;
                }
                Err(error) => {
                    tracing::warn!(source, %error, "cannot release the topic of a removed source; the broker \
                         still retains it");
                    is_done = false;
                }
            }
        }
        is_done
    }

    /// Closes the `unwanted` change logs that only this registry still references. Returns whether
    /// no unwanted change log remains open.
    pub async fn close_unused(&self, unwanted: impl Fn(&str) -> bool) -> bool {
        let open: Vec<String> = self.lock().keys().cloned().collect();
        let mut is_done = true;
        for source in open.iter().filter(|source| unwanted(source)) {
            let slot = self.locks_for(source);
            let _lifecycle = slot.lifecycle.lock().await;
            let is_unused = self.lock().get(source).is_none_or(OpenedLog::is_unused);
            // Check `unwanted` again, because the answer may have changed while waiting for the
            // lock.
            if is_unused && unwanted(source) {
                self.close_one(source).await;
            }
            is_done &= is_unused;
        }
        is_done
    }

    async fn close_one(&self, source: &str) {
        let log = self.lock().remove(source);
        if let Some(log) = log {
            self.notify();
            log.close().await;
        }
    }

    async fn close_and_remove(&self, source: &str) -> Result<(), LogError> {
        self.close_one(source).await;
        self.remove_files(source).await
    }

    async fn remove_files(&self, source: &str) -> Result<(), LogError> {
        match tokio::fs::remove_dir_all(self.directory.join(source)).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(self.io("remove", source, error))
            }
            _ => Ok(()),
        }
    }

    fn io(&self, action: &'static str, source: &str, error: std::io::Error) -> LogError {
        LogError::Io {
            action,
            path: self.directory.join(source),
            source: error,
        }
    }

    /// Returns whether a source's change log is open and has not failed.
    #[must_use]
    pub fn is_usable(&self, source: &str) -> bool {
        self.lock()
            .get(source)
            .is_some_and(|open| !open.has_failed())
    }

    /// Returns `false` if a source's change log is open on a backend other than `backend`. That happens
    /// after the change log or its brokers have moved.
    #[must_use]
    pub fn is_at(&self, source: &str, backend: &LogBackend) -> bool {
        self.lock()
            .get(source)
            .is_none_or(|open| open.is_at(backend))
    }

    /// Returns a source's change log only if it is open on `backend`. After a move, the
    /// old backend receives no more changes.
    #[must_use]
    pub fn get_at(&self, source: &str, backend: &LogBackend) -> Option<Arc<dyn ChangeLog>> {
        let open = self.opened(source).filter(|open| open.is_at(backend));
        open.as_ref().map(OpenedLog::log)
    }

    /// Returns the reason (`PGC-L01: …`) if a source's change log currently blocks writes without
    /// having failed.
    #[must_use]
    pub fn blocked(&self, source: &str) -> Option<String> {
        self.lock().get(source).and_then(OpenedLog::blocked)
    }

    /// Returns the Pulsar log of a source if it is open on this node.
    #[must_use]
    pub fn topic_log(&self, source: &str) -> Option<Arc<PulsarLog>> {
        self.lock().get(source).and_then(OpenedLog::topic).cloned()
    }

    /// Returns whether any change log on this node's disk currently blocks writes. They all share
    /// that disk.
    #[must_use]
    pub fn is_any_blocked(&self) -> bool {
        let open = self.lock();
        let mut here = open.values().filter(|open| open.is_embedded());
        here.any(|open| open.blocked().is_some())
    }

    /// Returns whether the disk of a source's change log is low on space.
    #[must_use]
    pub fn is_low_on_space(&self, source: &str) -> bool {
        self.lock()
            .get(source)
            .is_some_and(OpenedLog::is_low_on_space)
    }

    /// Returns a source's change log if it is open.
    #[must_use]
    pub fn get(&self, source: &str) -> Option<Arc<dyn ChangeLog>> {
        self.lock().get(source).map(OpenedLog::log)
    }

    /// Closes all change logs. On return, every accepted batch is durable.
    pub async fn close(&self) {
        let logs = std::mem::take(&mut *self.lock());
        join_all(logs.values().map(|log| log.close())).await;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, OpenedLog>> {
        lock(&self.open)
    }

    /// Returns a change log's locks, and discards the locks that are no longer in use.
    fn locks_for(&self, source: &str) -> Arc<LogLocks> {
        let mut slots = lock(&self.locks);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        Arc::clone(slots.entry(source.to_owned()).or_default())
    }
}

/// Ignores lock poisoning, because a panic leaves the guarded data consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::{fs::File, io, path::Path};

    use pgcapture_actors::log::{LogHealth, embedded::Disk};
    use pgcapture_engine::{
        checkpoint::Epoch,
        log::batch::Batch,
        lsn::{Lsn, PgTime},
    };

    use super::*;

    /// A disk on which every sync fails.
    #[derive(Debug)]
    struct BrokenDisk;

    impl Disk for BrokenDisk {
        fn sync(&self, _: &File) -> io::Result<()> {
            Err(io::Error::from_raw_os_error(5))
        }
    }

    fn logs(folder: &Path, options: EmbeddedLogOptions) -> Arc<Logs> {
        Arc::new(Logs {
            directory: folder.to_owned(),
            options,
            pulsar: PulsarAccess::default(),
            pulsar_tokens: Arc::default(),
            open: Mutex::default(),
            locks: Mutex::default(),
            changes: watch::Sender::default(),
            consumers: OnceLock::new(),
            state: OnceLock::new(),
            notes_directory: None,
            peer_memory: MemoryBudget::default(),
        })
    }

    /// Writes up to `lsn` under `epoch`, durably.
    async fn write(log: &dyn ChangeLog, epoch: u64, lsn: u64) {
        let mut writer = log.open_writer(Epoch(epoch)).await.unwrap();
        let progress = Batch::progress(Lsn(lsn), PgTime(0));
        writer.append(progress).await.unwrap();
        writer.flush().await.unwrap();
    }

    #[tokio::test]
    async fn the_log_of_an_earlier_source_is_not_resumed() {
        let folder = tempfile::tempdir().unwrap();
        let logs = logs(folder.path(), EmbeddedLogOptions::default());
        let former = |newest| move |epoch| epoch <= Epoch(newest) && epoch != Epoch(0);
        write(logs.open("shop").unwrap().as_ref(), 3, 500).await;
        let resume = || logs.get("shop").unwrap().tail().borrow().resume_lsn;
        // The source's own change log is kept, whether it is already open or not.
        logs.open_own("shop", former(2)).await.unwrap();
        assert_eq!(resume(), Lsn(500));
        logs.close().await;
        logs.open_own("shop", former(2)).await.unwrap();
        assert_eq!(resume(), Lsn(500));
        logs.open_own("shop", former(3)).await.unwrap();
        assert_eq!(resume(), Lsn(0));
        // The new source's writes have a newer epoch, so they are kept.
        write(logs.get("shop").unwrap().as_ref(), 4, 7).await;
        logs.open_own("shop", former(3)).await.unwrap();
        assert_eq!(resume(), Lsn(7));
    }

    #[tokio::test]
    async fn an_obsolete_log_is_deleted_from_disk() {
        let folder = tempfile::tempdir().unwrap();
        let logs = logs(folder.path(), EmbeddedLogOptions::default());
        for (name, epoch) in [("audit", 9), ("shop", 3)] {
            write(logs.open(name).unwrap().as_ref(), epoch, 500).await;
        }
        logs.close().await;
        for (name, is_removed) in [("audit", false), ("shop", true), ("none", false)] {
            let removed = logs.remove_former(name, |epoch| epoch <= Epoch(3)).await;
            assert_eq!(removed.unwrap(), is_removed, "{name}");
            assert!(logs.get(name).is_none(), "{name}");
        }
        assert_eq!(logs.names().unwrap(), ["audit"]);
    }

    #[tokio::test]
    async fn a_log_that_is_slow_to_open_blocks_no_other_log() {
        let folder = tempfile::tempdir().unwrap();
        let logs = logs(folder.path(), EmbeddedLogOptions::default());
        // Hold the lock, as an open on an unresponsive disk would.
        let slot = logs.locks_for("slow");
        let (held, is_held) = tokio::sync::oneshot::channel();
        let (response, responses) = std::sync::mpsc::channel();
        let disk = tokio::task::spawn_blocking(move || {
            let _opening = lock(&slot.opening);
            held.send(()).unwrap();
            responses.recv().unwrap();
        });
        is_held.await.unwrap();
        let waiting = Arc::clone(&logs);
        let slow = tokio::task::spawn_blocking(move || waiting.open("slow").map(drop));
        logs.open_own("shop", |_| false).await.unwrap();
        assert!(logs.is_usable("shop"));
        assert!(logs.get("slow").is_none());
        assert!(!logs.remove_former("none", |_| true).await.unwrap());
        response.send(()).unwrap();
        disk.await.unwrap();
        slow.await.unwrap().unwrap();
        assert!(logs.is_usable("slow"));
        drop(logs.locks_for("shop"));
        assert!(lock(&logs.locks).len() <= 1, "unused locks must be removed");
    }

    #[tokio::test]
    async fn a_log_that_has_failed_is_opened_again() {
        let folder = tempfile::tempdir().unwrap();
        let options = EmbeddedLogOptions {
            disk: Arc::new(BrokenDisk),
            ..EmbeddedLogOptions::default()
        };
        let logs = logs(folder.path(), options);
        let failing = logs.open("shop").unwrap();
        assert!(logs.is_usable("shop"));
        let mut writer = failing.open_writer(Epoch(1)).await.unwrap();
        let progress = Batch::progress(Lsn(1), PgTime(0));
        writer.append(progress).await.unwrap();
        assert!(writer.flush().await.is_err());
        let mut health = failing.health();
        let is_failed = |health: &LogHealth| matches!(health, LogHealth::Failed { .. });
        health.wait_for(is_failed).await.unwrap();
        assert!(!logs.is_usable("shop"));
        let again = loop {
            match logs.open("shop") {
                // The failed change log's thread has not released the directory yet.
                Err(LogError::InUse { .. }) => tokio::task::yield_now().await,
                opened => break opened.unwrap(),
            }
        };
        assert!(logs.is_usable("shop"));
        assert!(!Arc::ptr_eq(&again, &failing));
    }
}
