//! The facts about a source database that its checks judge.
//!
//! Each group of facts is read separately, so one failed query affects only the checks that need it.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    codes::ErrorCode,
    dump::TableName,
    slot::{fence::ClusterId, wal_guard::WalGuard},
    tables::coverage::{Coverage, Publication, Table},
};

pub type Fact<T> = Result<T, ProbeError>;

/// The reason why a fact is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeError {
    pub code: &'static ErrorCode,
    /// A fixed summary.
    pub reason: &'static str,
    /// The error message; may be empty.
    pub message: String,
}

impl From<&Self> for ProbeError {
    fn from(error: &Self) -> Self {
        error.clone()
    }
}

/// The settings of the source to check. The source may not have been added yet.
#[derive(Clone, Debug, Default)]
pub struct SourceSpec {
    pub name: String,
    pub slot: String,
    pub publication: String,
    pub tables: Vec<String>,
    pub exclude: Vec<String>,
    /// `limits.max_row`.
    pub row_bytes_max: u64,
    /// Transactions that are open for longer are reported.
    pub transaction_age: Duration,
    /// `None` for a source that has not been added.
    pub registered: Option<Registered>,
}

/// The cluster state's record of a source.
#[derive(Clone, Debug, Default)]
pub struct Registered {
    pub cluster: ClusterId,
    /// The system identifier and the timeline that were last read.
    pub server: Option<(u64, u32)>,
    pub publication_oid: Option<u32>,
    pub wal_guard: Option<WalGuard>,
}

#[derive(Clone, Debug)]
pub struct SourceFacts {
    /// As in `server_version_num`.
    pub version: u32,
    pub is_encrypted: bool,
    /// Whether every host is a Unix socket or a loopback address.
    pub is_local: bool,
    pub database: String,
    /// A lower bound for the difference between the server's clock and the local clock.
    pub clock_skew: Fact<Duration>,
    pub server: Fact<Server>,
    pub settings: Fact<Settings>,
    pub role: Fact<Role>,
    /// Whether a replication connection could be opened. The inner error is the rejection.
    pub replication: Fact<Result<(), ProbeError>>,
    pub slots: Fact<Slots>,
    pub standbys: Fact<Standbys>,
    pub transactions: Fact<Transactions>,
    pub catalog: Fact<Catalog>,
    pub details: Fact<Vec<TableDetails>>,
    pub types: Fact<Vec<ColumnType>>,
    pub uncaptured: Fact<Uncaptured>,
    pub ddl: Fact<Ddl>,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub system_identifier: u64,
    pub timeline: u32,
    pub is_standby: bool,
    pub wal_level: String,
    pub can_decode: bool,
    pub slots: Usage,
    pub walsenders: Usage,
    /// The average since the statistics were reset, over at least an hour.
    pub wal_bytes_per_hour: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub used: u32,
    pub max: u32,
}

/// Rows of `pg_settings` by name.
#[derive(Clone, Debug, Default)]
pub struct Settings(pub BTreeMap<String, Setting>);

#[derive(Clone, Debug, Default)]
pub struct Setting {
    /// As `SHOW` prints it.
    pub text: String,
    /// An integer setting in bytes, in milliseconds or without a unit.
    pub number: Option<i64>,
    /// `pg_settings.source`.
    pub source: String,
}

impl Settings {
    /// Returns a setting that every supported version has.
    pub fn get(&self, name: &str) -> Fact<&Setting> {
        self.0.get(name).ok_or_else(|| ProbeError {
            code: &crate::codes::source::PRIVILEGE_MISSING,
            reason: "the server does not show a setting",
            message: name.to_owned(),
        })
    }
}

#[derive(Clone, Debug, Default)]
pub struct Role {
    pub name: String,
    pub is_superuser: bool,
    pub may_replicate: bool,
    pub may_create: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Slots {
    /// The source's slot.
    pub own: Option<Slot>,
    /// The name and the retained WAL of every other inactive slot.
    pub inactive: Vec<(String, u64)>,
}

#[derive(Clone, Debug, Default)]
pub struct Slot {
    /// Why pgcapture cannot read the slot.
    pub problem: Option<(&'static ErrorCode, String)>,
    pub plugin: String,
    pub is_temporary: bool,
    pub is_two_phase: bool,
    pub is_failover: bool,
    pub wal_status: String,
    pub retained_bytes: u64,
    /// Whether the publication's catalog row is older than every snapshot that the slot can need.
    /// `None` if there is no publication.
    pub follows_publication: Option<bool>,
    pub spilled_transactions: u64,
    pub spilled_bytes: u64,
    pub holder: Option<Holder>,
    /// The number of sessions that read the slot's changes from temporary copies or from the WAL.
    pub catch_up_sessions: u32,
}

/// The session that has acquired a slot.
#[derive(Clone, Debug, Default)]
pub struct Holder {
    pub pid: i32,
    pub application: String,
    pub may_terminate: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Standbys {
    /// The number of connected physical standbys.
    pub count: u32,
    /// The number of connected standbys that report logical slots of their own through `hot_standby_feedback`.
    pub with_logical_slots: u32,
    /// SQL that stops PostgreSQL from counting pgcapture as a synchronous standby. `None` if it is not counted.
    pub synchronous_fix: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Transactions {
    /// Write transactions older than [`SourceSpec::transaction_age`], oldest first.
    pub long: Vec<LongTransaction>,
    /// The number of write transactions whose start time is hidden from the role, and that were still open after a
    /// short wait.
    pub hidden: usize,
}

#[derive(Clone, Debug, Default)]
pub struct LongTransaction {
    /// `None` for a prepared transaction.
    pub pid: Option<i32>,
    pub xid: u32,
    pub age: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct Catalog {
    pub publication: Option<Publication>,
    pub tables: Vec<Table>,
    /// The result of matching the tables against the source's patterns.
    pub coverage: Coverage,
    /// Published tables with a row filter or a column list.
    pub filtered: Vec<u32>,
    /// The tables in `filtered` whose row filter or column list conflicts with their replica identity.
    pub conflicting: Vec<u32>,
}

/// A table or partition that is captured, or would be.
#[derive(Clone, Debug)]
pub struct TableDetails {
    pub name: TableName,
    pub may_select: bool,
    pub may_use_schema: bool,
    /// Whether the table stores rows and has `REPLICA IDENTITY FULL`.
    pub has_full_identity: bool,
    pub has_primary_key: bool,
    /// The average of TOASTed bytes in a row, estimated from statistics.
    pub toast_bytes_per_row: u64,
    pub has_toasted_values: bool,
    pub has_stored_columns: bool,
    pub has_virtual_columns: bool,
}

/// A column type of those tables that is user-defined or has no binary format.
#[derive(Clone, Debug, Default)]
pub struct ColumnType {
    pub name: String,
    pub lacks_binary: bool,
}

/// Objects in the schemas of the captured tables whose changes PostgreSQL does not decode.
#[derive(Clone, Debug, Default)]
pub struct Uncaptured {
    pub materialized_views: Vec<TableName>,
    pub sequences: u64,
    pub has_large_objects: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ddl {
    #[default]
    NotRecorded,
    NotPublished,
    Outdated,
    Captured,
}
