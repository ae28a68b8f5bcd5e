//! Views of a replication slot and of a slot move.

use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::admin::v1::{Source, SourceMove};
use schemars::JsonSchema;
use serde::Serialize;

use crate::source::{FailoverView, SourceView};

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SlotView {
    pub slot: String,
    pub source: String,
    pub owner: String,
    pub epoch: u64,
    pub state: String,
    pub lag_bytes: u64,
    pub lag_seconds: f64,
    pub wal_retained_bytes: u64,
    pub confirmed_lsn: String,
    pub received_lsn: String,
    pub server_end_lsn: String,
    pub last_failover: Option<FailoverView>,
    #[serde(skip)]
    pub source_view: SourceView,
}

impl From<Source> for SlotView {
    fn from(source: Source) -> Self {
        let status = source.status.clone().unwrap_or_default();
        let lsn = |lsn| Lsn(lsn).to_string();
        let source_view = SourceView::from(source);
        Self {
            slot: source_view.slot.clone(),
            source: source_view.name.clone(),
            owner: source_view.owner.clone(),
            last_failover: source_view.last_failover.clone(),
            epoch: source_view.epoch,
            state: status.state,
            lag_bytes: status.lag_bytes,
            lag_seconds: status.lag_micros as f64 / 1e6,
            wal_retained_bytes: status.wal_retained_bytes,
            confirmed_lsn: lsn(status.confirmed_lsn),
            received_lsn: lsn(status.received_lsn),
            server_end_lsn: lsn(status.server_end_lsn),
            source_view,
        }
    }
}

/// A move of a source from one node to another.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MoveView {
    pub source: String,
    pub from: String,
    pub to: String,
    pub epoch: Option<u64>,
}

impl From<SourceMove> for MoveView {
    fn from(moved: SourceMove) -> Self {
        let SourceMove { source, from, to } = moved;
        Self {
            source,
            from,
            to,
            epoch: None,
        }
    }
}
