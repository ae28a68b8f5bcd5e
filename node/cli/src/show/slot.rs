//! Output views of a replication slot and of a slot move.

use pgcapture_actors::clock;
use pgcapture_config::units::human_bytes;
use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::admin::v1::{Source, SourceMove, SourceStatus};
use serde::Serialize;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View},
    source::{FailoverView, SourceView, failover_text, lag_text, mark, owner_text},
};

#[derive(Clone, Debug, Serialize)]
pub(crate) struct SlotView {
    pub(crate) slot: String,
    pub(crate) source: String,
    owner: String,
    epoch: u64,
    state: String,
    lag_bytes: u64,
    lag_seconds: f64,
    wal_retained_bytes: u64,
    confirmed_lsn: String,
    received_lsn: String,
    server_end_lsn: String,
    last_failover: Option<FailoverView>,
    #[serde(skip)]
    status: SourceStatus,
    #[serde(skip)]
    source_view: SourceView,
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
            state: status.state.clone(),
            lag_bytes: status.lag_bytes,
            lag_seconds: status.lag_micros as f64 / 1e6,
            wal_retained_bytes: status.wal_retained_bytes,
            confirmed_lsn: lsn(status.confirmed_lsn),
            received_lsn: lsn(status.received_lsn),
            server_end_lsn: lsn(status.server_end_lsn),
            status,
            source_view,
        }
    }
}

impl View for SlotView {
    const COLUMNS: &'static [Column] = &[
        ("SLOT", false),
        ("SOURCE", false),
        ("OWNER", false),
        ("EPOCH", false),
        ("STATE", false),
        ("LAG", false),
        ("BEHIND", false),
        ("WAL KEPT", false),
        ("LAST FAILOVER", false),
        ("CONFIRMED", true),
        ("RECEIVED", true),
        ("SERVER END", true),
    ];

    fn cells(&self) -> Vec<String> {
        let (lag, behind) = lag_text(&self.status);
        vec![
            self.slot.clone(),
            self.source.clone(),
            owner_text(&self.owner),
            self.epoch.to_string(),
            mark(&self.state),
            lag,
            behind,
            human_bytes(self.wal_retained_bytes),
            failover_text(self.last_failover.as_ref(), clock::now().unix_micros()),
            self.confirmed_lsn.clone(),
            self.received_lsn.clone(),
            self.server_end_lsn.clone(),
        ]
    }

    fn hint(&self) -> Option<String> {
        self.source_view.hint()
    }
}

impl WaitTarget for SlotView {
    fn reaches(&self, until: Until) -> bool {
        self.source_view.reaches(until)
    }
}

/// A move of a source from one node to another.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct MoveView {
    pub(crate) source: String,
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) epoch: Option<u64>,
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

impl View for MoveView {
    const COLUMNS: &'static [Column] = &[("SOURCE", false), ("FROM", false), ("TO", false)];

    fn cells(&self) -> Vec<String> {
        vec![self.source.clone(), self.from.clone(), self.to.clone()]
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::WalOutlook;

    use super::*;

    #[test]
    fn a_slot_warns_of_the_wal_that_it_keeps() {
        let forecast = WalOutlook {
            level: "warning".to_owned(),
            limit_bytes: 8 << 30,
            ..WalOutlook::default()
        };
        let status = SourceStatus {
            wal: Some(forecast),
            ..SourceStatus::default()
        };
        let source = Source {
            status: Some(status),
            ..Source::default()
        };
        let hint = SlotView::from(source).hint().unwrap();
        assert!(hint.contains("PGC-S51"), "{hint}");
    }
}
