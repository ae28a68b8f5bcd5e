//! The store's format versions, and migration of older files.
//!
//! - Version 1 has sources, gaps and epochs in one value.
//! - Version 2 adds replicas and cool-downs, and dumps in their own rows.
//! - Version 3 adds nodes and owners.
//! - Version 4 adds the Raft log, the responses to recent requests and the highest node id.
//! - Version 5 adds the retained WAL settings, how far slots were forcibly advanced, and since when
//!   a source has had its name.
//! - Version 6 adds a row for the state that protocol version 2 introduced.
//! - Versions 7 to 12 each add one more row, for protocol version 3 and later.
//!
//! A migration is one transaction, so the file has either the old or the new version whenever the
//! node is killed. From version 6 on, a file is migrated only once the cluster has committed the
//! corresponding protocol version. Until then, the previous binary can still use the file. The
//! version numbers are defined in [`formats`].

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{
        CommandResponse, Cursor, CursorCommand, CursorTable, Gap, Node, Replica, ReplicatedState,
        RequestId, ResponseCache, Source, State, SubscriptionId, SubscriptionOwners,
    },
    dump::DumpId,
    formats,
    slot::confirm::Origin,
};
use redb::{Database, ReadTransaction, ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    StoreError, dumps,
    error::failed,
    state_rows::{BASE_KEY, BaseRow, VersionedRow, encode_base},
    tables::{self, CURSORS, FORMAT_KEY, META, RESPONSES, STATE},
    value::decode,
};

/// The cluster state in store version 1.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StateV1 {
    pub(super) sources: BTreeMap<String, Source>,
    pub(super) gaps: BTreeMap<String, Vec<Gap>>,
    pub(super) epochs: BTreeMap<String, Epoch>,
}

impl From<StateV1> for BaseRow {
    fn from(old: StateV1) -> Self {
        Self {
            sources: old.sources,
            gaps: old.gaps,
            epochs: old.epochs,
            ..Self::default()
        }
    }
}

/// The cluster state in store version 2.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StateV2 {
    pub(super) sources: BTreeMap<String, Source>,
    pub(super) gaps: BTreeMap<String, Vec<Gap>>,
    pub(super) epochs: BTreeMap<String, Epoch>,
    pub(super) replicas: BTreeMap<String, Replica>,
    pub(super) cool_downs: BTreeMap<(String, String), Duration>,
    pub(super) last_dump: DumpId,
}

impl From<StateV2> for BaseRow {
    fn from(old: StateV2) -> Self {
        Self {
            sources: old.sources,
            gaps: old.gaps,
            epochs: old.epochs,
            replicas: old.replicas,
            cool_downs: old.cool_downs,
            last_dump: old.last_dump,
            ..Self::default()
        }
    }
}

/// The cluster state in store version 3.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StateV3 {
    pub(super) sources: BTreeMap<String, Source>,
    pub(super) gaps: BTreeMap<String, Vec<Gap>>,
    pub(super) epochs: BTreeMap<String, Epoch>,
    pub(super) replicas: BTreeMap<String, Replica>,
    pub(super) cool_downs: BTreeMap<(String, String), Duration>,
    pub(super) last_dump: DumpId,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) owners: BTreeMap<String, String>,
}

impl From<StateV3> for BaseRow {
    fn from(old: StateV3) -> Self {
        let ids = old.nodes.values().map(|node| node.id);
        Self {
            last_node: ids.max().unwrap_or_default(),
            sources: old.sources,
            gaps: old.gaps,
            epochs: old.epochs,
            replicas: old.replicas,
            cool_downs: old.cool_downs,
            last_dump: old.last_dump,
            nodes: old.nodes,
            owners: old.owners,
            ..Self::default()
        }
    }
}

/// The cluster state in store version 4.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StateV4 {
    pub(super) sources: BTreeMap<String, Source>,
    pub(super) gaps: BTreeMap<String, Vec<Gap>>,
    pub(super) epochs: BTreeMap<String, Epoch>,
    pub(super) replicas: BTreeMap<String, Replica>,
    pub(super) cool_downs: BTreeMap<(String, String), Duration>,
    pub(super) last_dump: DumpId,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) last_node: u64,
    pub(super) owners: BTreeMap<String, String>,
    pub(super) attested: BTreeMap<String, Origin>,
    pub(super) subscription_owners: SubscriptionOwners,
}

impl From<StateV4> for BaseRow {
    fn from(old: StateV4) -> Self {
        Self {
            sources: old.sources,
            gaps: old.gaps,
            epochs: old.epochs,
            replicas: old.replicas,
            cool_downs: old.cool_downs,
            last_dump: old.last_dump,
            nodes: old.nodes,
            last_node: old.last_node,
            owners: old.owners,
            attested: old.attested,
            subscription_owners: old.subscription_owners,
            ..Self::default()
        }
    }
}

/// Reads the replicated state. Initializes a new file, and migrates an older one.
pub(super) fn read_or_create(
    database: &Database,
    path: &Path,
) -> Result<ReplicatedState, StoreError> {
    let transaction = database
        .begin_write()
        .map_err(|error| failed(error.into()))?;
    let found = version(&transaction).map_err(failed)?;
    let state = match found {
        None => State::default(),
        Some(0) => {
            let what = "format version 0 is invalid".to_owned();
            return Err(StoreError::Damaged { what });
        }
        Some(found) if found > formats::STORE => {
            let path = path.to_owned();
            transaction.abort().map_err(|error| failed(error.into()))?;
            return Err(StoreError::NewerVersion { path, found });
        }
        Some(found) => read_state(&transaction, found)?,
    };
    let wanted = version_of(&state);
    if found != Some(wanted) {
        let bytes = encode_base(&state)?;
        migrate(&transaction, &bytes, wanted).map_err(failed)?;
    }
    let replicated = read(&transaction, state)?;
    transaction.commit().map_err(|error| failed(error.into()))?;
    Ok(replicated)
}

/// Returns the store version in which a state is saved.
pub(super) fn version_of(state: &State) -> u32 {
    formats::store_of(state.protocol())
}

pub(super) fn write_version(
    transaction: &WriteTransaction,
    version: u32,
) -> Result<(), redb::Error> {
    transaction.open_table(META)?.insert(FORMAT_KEY, version)?;
    Ok(())
}

/// Reads the file's format version in a read transaction.
pub(super) fn version_at(transaction: &ReadTransaction) -> Result<u32, redb::Error> {
    let meta = transaction.open_table(META)?;
    let version = meta.get(FORMAT_KEY)?;
    Ok(version.map_or(formats::store_of(1), |version| version.value()))
}

fn version(transaction: &WriteTransaction) -> Result<Option<u32>, redb::Error> {
    let meta = transaction.open_table(META)?;
    let version = meta.get(FORMAT_KEY)?;
    Ok(version.map(|version| version.value()))
}

/// Reads the state as it is saved in store version `version`, which must not be newer than the
/// current one.
pub(super) fn read_state(
    transaction: &WriteTransaction,
    version: u32,
) -> Result<State, StoreError> {
    match version {
        1 => read_as::<StateV1>(transaction),
        2 => read_as::<StateV2>(transaction),
        3 => read_as::<StateV3>(transaction),
        4 => read_as::<StateV4>(transaction),
        _ => read_as::<BaseRow>(transaction),
    }
}

/// Reads the state, decoding it as `T`. A file from before dumps existed has no dump rows.
fn read_as<T: Default + DeserializeOwned + Into<BaseRow>>(
    transaction: &WriteTransaction,
) -> Result<State, StoreError> {
    let value = |key| state_value(transaction, key).map_err(failed);
    let stored: T = value(BASE_KEY)?.map_or_else(|| Ok(T::default()), |bytes| decode(&bytes))?;
    let mut state = State::from(stored.into());
    state.dumps = dumps::read(transaction)?;
    for row in VersionedRow::ALL {
        if let Some(bytes) = value(row.key())? {
            row.decode_into(&bytes, &mut state)?;
        }
    }
    Ok(state)
}

fn state_value(transaction: &WriteTransaction, key: &str) -> Result<Option<Vec<u8>>, redb::Error> {
    let table = transaction.open_table(STATE)?;
    let value = table.get(key)?;
    Ok(value.map(|value| value.value().to_vec()))
}

/// Migrates the file to `version`: writes the version and the state and creates missing tables.
/// Other rows are kept.
fn migrate(transaction: &WriteTransaction, state: &[u8], version: u32) -> Result<(), redb::Error> {
    write_version(transaction, version)?;
    transaction.open_table(STATE)?.insert(BASE_KEY, state)?;
    tables::create(transaction)
}

/// Reads the rest of the replicated state and combines it with `state`, which the caller has
/// decoded according to its version.
pub(super) fn read(
    transaction: &WriteTransaction,
    state: State,
) -> Result<ReplicatedState, StoreError> {
    let mut saved = Vec::new();
    for (id, bytes) in cursor_rows(transaction).map_err(failed)? {
        saved.push((id, decode::<Cursor>(&bytes)?));
    }
    let mut cursors = CursorTable::default();
    cursors.apply(CursorCommand::Save {
        // The positions are being loaded rather than advanced, so no ownership check applies.
        by: String::new(),
        cursors: saved,
    });
    let mut cached = Vec::new();
    for (slot, bytes) in response_rows(transaction).map_err(failed)? {
        let (id, response): (RequestId, CommandResponse) = decode(&bytes)?;
        cached.push((slot, id, response));
    }
    Ok(ReplicatedState {
        state: Arc::new(state),
        cursors,
        responses: ResponseCache::restore(cached),
    })
}

fn cursor_rows(
    transaction: &WriteTransaction,
) -> Result<Vec<(SubscriptionId, Vec<u8>)>, redb::Error> {
    let mut rows = Vec::new();
    for row in transaction.open_table(CURSORS)?.iter()? {
        let (key, value) = row?;
        let (stream, consumer) = key.value();
        let id = SubscriptionId {
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
        };
        rows.push((id, value.value().to_vec()));
    }
    Ok(rows)
}

fn response_rows(transaction: &WriteTransaction) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
    let mut rows = Vec::new();
    for row in transaction.open_table(RESPONSES)?.iter()? {
        let (key, value) = row?;
        rows.push((key.value(), value.value().to_vec()));
    }
    Ok(rows)
}
