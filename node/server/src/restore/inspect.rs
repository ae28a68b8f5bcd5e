//! Reads the databases that a backup names, to learn what has happened since it was taken.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream};
use pgcapture_actors::postgres::{
    Config, apply::position, catalog, history::commits_between, ownership::check_owners,
    upgrade::Database,
};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{
        Follower, SourceState, State,
        restore::{DatabaseFindings, ReplicaFindings, SourceFindings},
    },
    codes,
    lsn::Lsn,
    slot::{
        fence::{AgentName, ClusterId, Holder},
        mark::SlotMark,
    },
};
use tokio::time::timeout;

use super::passwords::Passwords;
use crate::sources::SourceError;

/// The time that one database gets to answer.
pub(super) const DATABASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of sources that are inspected at once. Each needs up to two walsenders in turn, and a
/// server has only ten by default.
const PARALLEL_MAX: usize = 4;

/// The suffix of the default slot name of `source add`.
pub(super) const SLOT_SUFFIX: &str = "_pgcapture";

/// WAL records start at multiples of this.
const RECORD_ALIGNMENT: u64 = 8;

const UNDEFINED_TABLE: &str = "42P01";

#[derive(Debug, Default)]
pub(super) struct Inspection {
    pub(super) findings: BTreeMap<String, SourceFindings>,
    /// A description of each session of the old cluster that holds a slot.
    pub(super) old_sessions: Vec<String>,
    /// A description of each database that could not be inspected.
    pub(super) unreachable: Vec<String>,
    /// The name and database of each slot that looks like pgcapture's but belongs to no source.
    pub(super) unknown_slots: BTreeSet<(String, String)>,
}

#[derive(Clone, Copy)]
pub(super) struct Inspector<'a> {
    pub(super) state: &'a State,
    pub(super) passwords: &'a Passwords,
    pub(super) installation: ClusterId,
    /// The sources that have a change log in the data directory.
    pub(super) logs: &'a BTreeSet<String>,
}

impl Inspector<'_> {
    pub(super) async fn run(self) -> Inspection {
        let sources = self.state.sources.values().filter(|it| it.has_database());
        let parts = stream::iter(sources).map(|source| self.source(source).boxed_local());
        let mut parts = parts.buffered(PARALLEL_MAX);
        let mut all = Inspection::default();
        while let Some(part) = parts.next().await {
            all.findings.extend(part.findings);
            all.old_sessions.extend(part.old_sessions);
            all.unreachable.extend(part.unreachable);
            all.unknown_slots.extend(part.unknown_slots);
        }
        all
    }

    async fn source(self, source: &SourceState) -> Inspection {
        let name = &source.name;
        let mut part = Inspection::default();
        let mut found = SourceFindings {
            has_log_files: self.logs.contains(name),
            ..SourceFindings::default()
        };
        let config = self.passwords.of_source(source);
        match within(self.database(source, config.clone(), &mut part)).await {
            Ok(database) => found.database = Some(database),
            Err(error) => part.add_unreachable("source", name, &error),
        }
        let replicas = self.state.followers.values();
        for replica in replicas.filter(|it| it.source == *name) {
            let inspected = within(async {
                let mut findings = self.replica(replica).await?;
                let upgrade = source.upgrade.as_ref();
                let is_peer = upgrade.is_some_and(|it| it.replica == replica.name);
                if is_peer {
                    let config = self.passwords.of_replica(replica);
                    found.upgrade_peer = Some(self.database(source, config, &mut part).await?);
                }
                if let (Ok(config), Some(database), Some(position)) =
                    (&config, &found.database, findings.position)
                {
                    findings.missing_commits =
                        missing_commits(config, source, database, position.lsn).await?;
                }
                Ok(findings)
            });
            match inspected.await {
                Ok(findings) => drop(found.replicas.insert(replica.name.clone(), findings)),
                Err(error) => part.add_unreachable("replica", &replica.name, &error),
            }
        }
        part.findings.insert(name.clone(), found);
        part
    }

    async fn database(
        self,
        source: &SourceState,
        config: Result<Config, SourceError>,
        part: &mut Inspection,
    ) -> Result<DatabaseFindings, SourceError> {
        let config = config?;
        let mut database = Database::connect(&config).await?;
        let connection = database.connection();
        let probe = catalog::probe_source(connection, &source.slot, &source.publication).await?;
        // Compare with the highest possible epoch, so that every agent of this installation counts as older.
        let newest = AgentName::new("", Epoch(u64::MAX), self.installation);
        for holder in &probe.holders {
            if newest.classify(&holder.application_name) == Holder::Older {
                part.old_sessions.push(format!(
                    "{} (PostgreSQL process {}) is reading slot {} of source {}",
                    holder.application_name, holder.pid, source.slot, source.name
                ));
            }
        }
        for slot in catalog::slots(connection).await? {
            let is_known = self.state.definitions().any(|it| it.slot == slot.name);
            if !is_known && slot.name.ends_with(SLOT_SUFFIX) && slot.active_pid.is_none() {
                let database = slot.database.unwrap_or_default();
                part.unknown_slots.insert((slot.name, database));
            }
        }
        let slot = catalog::slot(connection, &source.slot).await?;
        let slot = slot.filter(|it| it.database.as_deref() == Some(config.database()));
        let usable = slot.as_ref().filter(|it| it.invalidation_reason.is_none());
        Ok(DatabaseFindings {
            flush_lsn: probe.flush_lsn,
            publication_oid: probe.publication_oid,
            mark: probe
                .publication_comment
                .as_deref()
                .and_then(SlotMark::parse),
            has_slot: slot.is_some(),
            slot_lsn: usable.and_then(|it| it.confirmed_flush_lsn),
            is_read_only: database.is_fenced().await?,
            server: database.server().await?,
        })
    }

    async fn replica(self, replica: &Follower) -> Result<ReplicaFindings, SourceError> {
        let mut database = Database::connect(&self.passwords.of_replica(replica)?).await?;
        check_owners(database.connection()).await?;
        let position = match position::read(database.connection(), &replica.log_id()).await {
            Err(error) if error.has_sqlstate(UNDEFINED_TABLE) => None,
            read => read?,
        };
        Ok(ReplicaFindings {
            position: position.map(|it| it.checkpoint),
            missing_commits: None,
        })
    }
}

impl Inspection {
    fn add_unreachable(&mut self, kind: &str, name: &str, error: &SourceError) {
        let (code, reason) = (error.error_code().code, error.to_string());
        let reason = reason.trim_start_matches(&format!("{code}: "));
        let text = format!("cannot inspect {kind} {name}: {code}: {reason}");
        self.unreachable.push(text);
    }
}

/// Counts the source's commits after a replica's position and before the slot. Returns `None` if
/// the WAL cannot show them.
async fn missing_commits(
    config: &Config,
    source: &SourceState,
    database: &DatabaseFindings,
    applied: Lsn,
) -> Result<Option<u64>, SourceError> {
    let history = source.history.clone().unwrap_or_default();
    let is_comparable =
        history.server == database.server && history.position(applied.on_server()) == applied;
    let Some(slot) = database.slot_lsn.filter(|_| is_comparable) else {
        return Ok(None);
    };
    // The replica's position is either the start of a commit record that it has applied, which is aligned and must not
    // be counted, or the last byte before its copy's snapshot.
    let applied = applied.on_server();
    let (from, own_commits) = match applied.0.is_multiple_of(RECORD_ALIGNMENT) {
        true => (applied, 1),
        false => (Lsn(applied.0 + 1), 0),
    };
    let config = config.clone().on_primary();
    let count = commits_between(&config, &database.server, from, slot).await?;
    Ok(count.and_then(|count| count.checked_sub(own_commits)))
}

async fn within<T>(work: impl Future<Output = Result<T, SourceError>>) -> Result<T, SourceError> {
    let late = |_| SourceError::Postgres {
        error_code: &codes::source::UNREACHABLE,
        text: format!("no response within {DATABASE_TIMEOUT:?}"),
    };
    timeout(DATABASE_TIMEOUT, Box::pin(work))
        .await
        .map_err(late)?
}
