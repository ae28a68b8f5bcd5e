//! Encodes the cluster state as rows of the store, and decodes it again.
//!
//! The stored layout follows the protocol versions: a base row, and one more row for the fields that
//! each later version introduced. An older binary can then read the file until the cluster commits
//! a version that it does not know. No other module depends on this layout.
//!
//! # Invariants
//!
//! - The fields of a released row never change, in type or order. Nodes of different releases
//!   compare hashes of these bytes.
//! - A row exists from the moment its protocol version is committed, even if it is empty.

use std::{collections::BTreeMap, time::Duration};

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{
        ForcedAdvance, Gap, Node, PROTOCOL_JOB_SPECS, PROTOCOL_LOGICAL_REPLICAS,
        PROTOCOL_MISSING_RANGES, PROTOCOL_PUBLICATION_OID, PROTOCOL_PULSAR_LOG,
        PROTOCOL_READER_MODE, PROTOCOL_SERVER_HISTORY, Replica, Source, SourceState, State,
        SubscriptionOwners,
    },
    dump::DumpId,
    log::backend::LogBackend,
    slot::{confirm::Origin, wal_guard::WalGuardOptions},
};
use redb::WriteTransaction;
use serde::{Deserialize, Serialize};

use super::{
    StoreError,
    tables::STATE,
    value::{decode, encode},
};

/// Values keyed by source name. A source without a value has no entry.
pub(super) type BySource<T> = BTreeMap<String, T>;

/// The key of the base row.
pub(super) const BASE_KEY: &str = "cluster";

/// The base row, from store version 5 on.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BaseRow {
    pub(super) sources: BySource<Source>,
    pub(super) gaps: BySource<Vec<Gap>>,
    pub(super) epochs: BySource<Epoch>,
    pub(super) replicas: BTreeMap<String, Replica>,
    pub(super) cool_downs: BTreeMap<(String, String), Duration>,
    pub(super) last_dump: DumpId,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) last_node: u64,
    pub(super) owners: BySource<String>,
    pub(super) attested: BySource<Origin>,
    pub(super) subscription_owners: SubscriptionOwners,
    pub(super) wal_guards: BySource<WalGuardOptions>,
    pub(super) forced_advances: BySource<ForcedAdvance>,
    pub(super) reached: BTreeMap<String, Checkpoint>,
    pub(super) added_in: BySource<Epoch>,
}

/// Collects one field of every source.
fn gather<'a, T>(state: &'a State, field: impl Fn(&'a SourceState) -> Option<T>) -> BySource<T> {
    let sources = state.sources.iter();
    let values = sources.filter_map(|(name, source)| Some((name.clone(), field(source)?)));
    values.collect()
}

/// Sets one field of every source that has a value.
fn scatter<T>(state: &mut State, mut values: BySource<T>, set: impl Fn(&mut SourceState, T)) {
    for (name, source) in &mut state.sources {
        if let Some(value) = values.remove(name) {
            set(source, value);
        }
    }
}

impl From<&State> for BaseRow {
    fn from(state: &State) -> Self {
        let is_set = |wal: &WalGuardOptions| *wal != WalGuardOptions::default();
        Self {
            sources: gather(state, |it| Some(it.definition.clone())),
            gaps: gather(state, |it| (!it.gaps.is_empty()).then(|| it.gaps.clone())),
            epochs: state.epochs.clone(),
            replicas: state.replicas.clone(),
            cool_downs: state.cool_downs.clone(),
            last_dump: state.last_dump,
            nodes: state.nodes.clone(),
            last_node: state.last_node,
            owners: gather(state, |it| it.owner.clone()),
            attested: gather(state, |it| it.attested),
            subscription_owners: state.subscription_owners.clone(),
            wal_guards: gather(state, |it| Some(it.wal_guard).filter(is_set)),
            forced_advances: gather(state, |it| it.forced_advance.clone()),
            reached: state.reached.clone(),
            added_in: gather(state, |it| it.added_in),
        }
    }
}

impl From<BaseRow> for State {
    fn from(mut row: BaseRow) -> Self {
        let sources = row.sources.into_iter().map(|(name, definition)| {
            let source = SourceState {
                definition,
                wal_guard: row.wal_guards.remove(&name).unwrap_or_default(),
                added_in: row.added_in.remove(&name),
                owner: row.owners.remove(&name),
                attested: row.attested.remove(&name),
                gaps: row.gaps.remove(&name).unwrap_or_default(),
                forced_advance: row.forced_advances.remove(&name),
                ..SourceState::default()
            };
            (name, source)
        });
        Self {
            sources: sources.collect(),
            epochs: row.epochs,
            replicas: row.replicas,
            cool_downs: row.cool_downs,
            last_dump: row.last_dump,
            nodes: row.nodes,
            last_node: row.last_node,
            subscription_owners: row.subscription_owners,
            reached: row.reached,
            ..Self::default()
        }
    }
}

/// A row that a later protocol version introduced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VersionedRow {
    Publications,
    Histories,
    MissingRanges,
    Logs,
    Followers,
    Readers,
    Specs,
}

impl VersionedRow {
    pub(super) const ALL: [Self; 7] = [
        Self::Publications,
        Self::Histories,
        Self::MissingRanges,
        Self::Logs,
        Self::Followers,
        Self::Readers,
        Self::Specs,
    ];

    pub(super) const fn key(self) -> &'static str {
        match self {
            Self::Publications => "cluster.added",
            Self::Histories => "cluster.added.3",
            Self::MissingRanges => "cluster.added.4",
            Self::Logs => "cluster.added.5",
            Self::Followers => "cluster.added.6",
            Self::Readers => "cluster.added.7",
            Self::Specs => "cluster.added.8",
        }
    }

    const fn min_protocol(self) -> u32 {
        match self {
            Self::Publications => PROTOCOL_PUBLICATION_OID,
            Self::Histories => PROTOCOL_SERVER_HISTORY,
            Self::MissingRanges => PROTOCOL_MISSING_RANGES,
            Self::Logs => PROTOCOL_PULSAR_LOG,
            Self::Followers => PROTOCOL_LOGICAL_REPLICAS,
            Self::Readers => PROTOCOL_READER_MODE,
            Self::Specs => PROTOCOL_JOB_SPECS,
        }
    }

    /// Returns the row's bytes, or `None` if the cluster's protocol version does not have the row.
    fn encode(self, state: &State) -> Result<Option<Vec<u8>>, StoreError> {
        if state.protocol() < self.min_protocol() {
            return Ok(None);
        }
        let bytes = match self {
            Self::Publications => encode(&(
                state.raised_protocol,
                gather(state, |it| it.publication_oid),
                &state.replica_rates,
            )),
            Self::Histories => encode(&gather(state, |it| it.history.as_ref())),
            Self::MissingRanges => encode(&gather(state, |it| it.missing_ranges.as_ref())),
            Self::Logs => encode(&gather(state, |it| {
                (it.log != LogBackend::Embedded).then_some(&it.log)
            })),
            Self::Followers => encode(&(
                &state.followers,
                gather(state, |it| it.upgrade.as_ref()),
                gather(state, |it| it.cutover_point),
            )),
            Self::Readers => encode(&gather(state, |it| it.reader)),
            Self::Specs => encode(&state.specs),
        };
        bytes.map(Some)
    }

    /// Adds the row's contents to a state that was decoded from the base row.
    pub(super) fn decode_into(self, bytes: &[u8], state: &mut State) -> Result<(), StoreError> {
        match self {
            Self::Publications => {
                let oids;
                (state.raised_protocol, oids, state.replica_rates) = decode(bytes)?;
                scatter(state, oids, |it, oid| it.publication_oid = Some(oid));
            }
            Self::Histories => scatter(state, decode(bytes)?, |it, history| {
                it.history = Some(history);
            }),
            Self::MissingRanges => scatter(state, decode(bytes)?, |it, ranges| {
                it.missing_ranges = Some(ranges);
            }),
            Self::Logs => scatter(state, decode(bytes)?, |it, log| it.log = log),
            Self::Followers => {
                let (upgrades, points);
                (state.followers, upgrades, points) = decode(bytes)?;
                scatter(state, upgrades, |it, upgrade| it.upgrade = Some(upgrade));
                scatter(state, points, |it, point| it.cutover_point = Some(point));
            }
            Self::Readers => scatter(state, decode(bytes)?, |it, mode| it.reader = Some(mode)),
            Self::Specs => state.specs = decode(bytes)?,
        }
        Ok(())
    }
}

pub(super) fn encode_base(state: &State) -> Result<Vec<u8>, StoreError> {
    encode(&BaseRow::from(state))
}

/// The encoded rows that turn one stored state into another.
#[derive(Debug)]
pub(super) struct StateRows {
    pub(super) base: Vec<u8>,
    versioned: Vec<(VersionedRow, Vec<u8>)>,
}

impl StateRows {
    /// Encodes the base row of `after`, and each other row that differs from `before`.
    pub(super) fn between(before: &State, after: &State) -> Result<Self, StoreError> {
        let mut versioned = Vec::new();
        for row in VersionedRow::ALL {
            let bytes = row.encode(after)?;
            if bytes != row.encode(before)? {
                versioned.extend(bytes.map(|bytes| (row, bytes)));
            }
        }
        let base = encode_base(after)?;
        Ok(Self { base, versioned })
    }

    pub(super) fn write(&self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        let mut table = transaction.open_table(STATE)?;
        table.insert(BASE_KEY, self.base.as_slice())?;
        for (row, bytes) in &self.versioned {
            table.insert(row.key(), bytes.as_slice())?;
        }
        Ok(())
    }
}
