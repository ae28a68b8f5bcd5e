//! Conversions between change log types and their protobuf messages in the peer API.
//!
//! Messages from other nodes are validated here. An incomplete message becomes a
//! [`LogError::Unreachable`], never a default value. This module does no I/O.

use pgcapture_actors::log::{LogError, LogExtent, LogHealth, Start, Tail};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::batch::Batch,
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::peer::v1::{
    LogBatch, LogCheckpoint, LogCondition, LogRefusal, LogState, LogTail,
    log_refusal::{self, Closed, Corrupt, Io, NotOwner, Removed},
    open_log,
};

/// Encodes a checkpoint.
#[must_use]
pub fn checkpoint(checkpoint: Checkpoint) -> LogCheckpoint {
    LogCheckpoint {
        lsn: checkpoint.lsn.0,
        seq: checkpoint.seq,
    }
}

fn to_checkpoint(sent: &LogCheckpoint) -> Checkpoint {
    Checkpoint::new(Lsn(sent.lsn), sent.seq)
}

/// Encodes a start position.
#[must_use]
pub fn start(start: Start) -> open_log::Start {
    match start {
        Start::Earliest => open_log::Start::Earliest(open_log::Earliest {}),
        Start::Latest => open_log::Start::Latest(open_log::Latest {}),
        Start::After(after) => open_log::Start::After(checkpoint(after)),
        Start::AtLsn(lsn) => open_log::Start::AtLsn(lsn.0),
        Start::AtTime(time) => open_log::Start::AtTime(time.0),
    }
}

/// Decodes a start position.
#[must_use]
pub fn to_start(sent: &open_log::Start) -> Start {
    match sent {
        open_log::Start::Earliest(_) => Start::Earliest,
        open_log::Start::Latest(_) => Start::Latest,
        open_log::Start::After(after) => Start::After(to_checkpoint(after)),
        open_log::Start::AtLsn(lsn) => Start::AtLsn(Lsn(*lsn)),
        open_log::Start::AtTime(time) => Start::AtTime(PgTime(*time)),
    }
}

/// Encodes a batch without copying its bytes.
#[must_use]
pub fn batch(batch: Batch) -> LogBatch {
    LogBatch {
        first: batch.span.map(|(first, _)| checkpoint(first)),
        last: batch.span.map(|(_, last)| checkpoint(last)),
        entries: batch.entries,
        entry_count: batch.entry_count,
        change_count: batch.change_count,
        resume_lsn: batch.resume_lsn.0,
        commit_time: batch.commit_time.0,
    }
}

/// Decodes a batch without copying its bytes.
#[must_use]
pub fn to_batch(sent: LogBatch) -> Batch {
    let span = sent.first.as_ref().zip(sent.last.as_ref());
    Batch {
        span: span.map(|(first, last)| (to_checkpoint(first), to_checkpoint(last))),
        entries: sent.entries,
        entry_count: sent.entry_count,
        change_count: sent.change_count,
        resume_lsn: Lsn(sent.resume_lsn),
        commit_time: PgTime(sent.commit_time),
    }
}

/// Encodes a change log's extent and health.
#[must_use]
pub fn state(extent: &LogExtent, health: &LogHealth) -> LogState {
    let (condition, reason) = match health {
        LogHealth::Writable => (LogCondition::Writable, String::new()),
        LogHealth::Blocked { reason } => (LogCondition::Blocked, reason.clone()),
        LogHealth::Failed { reason } => (LogCondition::Failed, reason.clone()),
    };
    let tail = &extent.tail;
    LogState {
        tail: Some(LogTail {
            epoch: tail.epoch.0,
            last: tail.last.map(checkpoint),
            resume_lsn: tail.resume_lsn.0,
            commit_time: tail.commit_time.0,
            offset: tail.offset,
        }),
        earliest: extent.earliest.map(checkpoint),
        earliest_time: extent.earliest_time.0,
        bytes: extent.bytes,
        segments: extent.segments,
        condition: condition.into(),
        reason,
    }
}

/// Decodes a change log's extent and health.
#[must_use]
pub fn to_state(sent: &LogState) -> (LogExtent, LogHealth) {
    let tail = sent.tail.unwrap_or_default();
    let extent = LogExtent {
        earliest: sent.earliest.as_ref().map(to_checkpoint),
        earliest_time: PgTime(sent.earliest_time),
        tail: Tail {
            epoch: Epoch(tail.epoch),
            last: tail.last.as_ref().map(to_checkpoint),
            resume_lsn: Lsn(tail.resume_lsn),
            commit_time: PgTime(tail.commit_time),
            offset: tail.offset,
        },
        bytes: sent.bytes,
        segments: sent.segments,
    };
    let reason = sent.reason.clone();
    let health = match sent.condition() {
        LogCondition::Writable => LogHealth::Writable,
        LogCondition::Blocked => LogHealth::Blocked { reason },
        LogCondition::Failed => LogHealth::Failed { reason },
    };
    (extent, health)
}

/// Encodes a change log error.
#[must_use]
pub fn rejection(error: &LogError) -> LogRefusal {
    let kind = match error {
        LogError::Removed { asked, earliest } => log_refusal::Kind::Removed(Removed {
            asked: asked.clone(),
            earliest: Some(checkpoint(*earliest)),
        }),
        LogError::Corrupt { file, offset, what } => log_refusal::Kind::Corrupt(Corrupt {
            file: file.display().to_string(),
            offset: *offset,
            what: what.clone(),
        }),
        LogError::Closed { reason } => log_refusal::Kind::Closed(Closed {
            reason: reason.clone(),
        }),
        LogError::Io { source, .. } => log_refusal::Kind::Io(Io {
            reason: format!("{error}: {source}"),
        }),
        LogError::Fenced { .. }
        | LogError::OutOfOrder { .. }
        | LogError::NewerVersion { .. }
        | LogError::InUse { .. }
        | LogError::Pulsar(_)
        | LogError::Unreachable { .. } => log_refusal::Kind::Io(Io {
            reason: error.to_string(),
        }),
    };
    LogRefusal { kind: Some(kind) }
}

/// Builds the rejection from a node that does not run the source in the requested epoch.
#[must_use]
pub fn not_owner(epoch: Epoch, owner: &str) -> LogRefusal {
    LogRefusal {
        kind: Some(log_refusal::Kind::NotOwner(NotOwner {
            epoch: epoch.0,
            owner: owner.to_owned(),
        })),
    }
}

/// Decodes a rejection from `node` into an error.
#[must_use]
pub fn to_error(node: &str, sent: LogRefusal) -> LogError {
    let unreachable = |reason: String| LogError::Unreachable {
        node: node.to_owned(),
        reason,
    };
    match sent.kind {
        Some(log_refusal::Kind::NotOwner(NotOwner { epoch, owner })) => {
            unreachable(if owner.is_empty() {
                format!("the node is not the owner; epoch {epoch} has no owner")
            } else {
                format!("the node is not the owner; {owner} is the owner in epoch {epoch}")
            })
        }
        Some(log_refusal::Kind::Removed(Removed { asked, earliest })) => match earliest {
            Some(earliest) => LogError::Removed {
                asked,
                earliest: to_checkpoint(&earliest),
            },
            None => unreachable(
                "the node reported a removed position without the earliest available position"
                    .to_owned(),
            ),
        },
        Some(log_refusal::Kind::Corrupt(Corrupt { file, offset, what })) => LogError::Corrupt {
            file: format!("{node}:{file}").into(),
            offset,
            what,
        },
        Some(log_refusal::Kind::Closed(Closed { reason })) => LogError::Closed { reason },
        // Treat this as temporary: the node's disk may be fixed, or another node may take over.
        Some(log_refusal::Kind::Io(Io { reason })) => unreachable(reason),
        Some(log_refusal::Kind::Malformed(what)) => unreachable(format!(
            "the node rejected the request as malformed: {what}"
        )),
        Some(log_refusal::Kind::OtherCluster(cluster)) => unreachable(format!(
            "the node belongs to another cluster, \"{cluster}\""
        )),
        None => unreachable(
            "the node rejected the request for a reason that this version does not recognize"
                .to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(lsn: u64, seq: u32) -> Checkpoint {
        Checkpoint::new(Lsn(lsn), seq)
    }

    #[test]
    fn every_start_position_round_trips() {
        for sent in [
            Start::Earliest,
            Start::Latest,
            Start::After(at(0, 0)),
            Start::After(at(7, u32::MAX)),
            Start::AtLsn(Lsn(u64::MAX)),
            Start::AtTime(PgTime(-5)),
        ] {
            assert_eq!(to_start(&start(sent)), sent);
        }
    }

    #[test]
    fn a_batch_round_trips_without_copying() {
        let sent = Batch {
            entries: bytes::Bytes::from(vec![7; 1_000]),
            span: Some((at(1, 0), at(1, 9))),
            entry_count: 10,
            change_count: 8,
            resume_lsn: Lsn(9),
            commit_time: PgTime(-3),
        };
        let memory = sent.entries.as_ptr();
        let arrived = to_batch(batch(sent.clone()));
        assert_eq!(arrived, sent);
        assert_eq!(arrived.entries.as_ptr(), memory);
        let progress = Batch::progress(Lsn(5), PgTime(1));
        assert_eq!(to_batch(batch(progress.clone())), progress);
    }

    #[test]
    fn log_extent_and_health_round_trip() {
        let extent = LogExtent {
            earliest: Some(at(3, 0)),
            earliest_time: PgTime(33),
            tail: Tail {
                epoch: Epoch(4),
                last: Some(at(9, 2)),
                resume_lsn: Lsn(10),
                commit_time: PgTime(44),
                offset: 5,
            },
            bytes: 6,
            segments: 7,
        };
        let reason = || "why".to_owned();
        for (extent, health) in [
            (extent, LogHealth::Writable),
            (extent, LogHealth::Blocked { reason: reason() }),
            (LogExtent::default(), LogHealth::Failed { reason: reason() }),
        ] {
            assert_eq!(to_state(&state(&extent, &health)), (extent, health));
        }
    }

    #[test]
    fn errors_round_trip() {
        let removed = LogError::Removed {
            asked: "1/1|0".to_owned(),
            earliest: at(5, 0),
        };
        let arrived = to_error("b", rejection(&removed));
        assert_eq!(arrived.to_string(), removed.to_string());
        assert!(matches!(arrived, LogError::Removed { earliest, .. } if earliest == at(5, 0)));
        let corrupt = LogError::Corrupt {
            file: "seg".into(),
            offset: 5,
            what: "checksum".to_owned(),
        };
        let arrived = to_error("b", rejection(&corrupt));
        assert!(matches!(arrived, LogError::Corrupt { offset: 5, .. }));
        assert!(arrived.to_string().contains("b:seg"), "{arrived}");
        let closed = LogError::Closed {
            reason: "bye".to_owned(),
        };
        let arrived = to_error("b", rejection(&closed));
        assert_eq!(arrived.to_string(), closed.to_string());
        let io = LogError::Io {
            action: "read",
            path: "seg".into(),
            source: std::io::Error::other("disk"),
        };
        let reported = to_error("b", rejection(&io)).to_string();
        assert!(reported.contains("cannot read seg: disk"), "{reported}");
    }

    #[test]
    fn rejections_report_the_node_and_the_reason() {
        let reported = |rejection| to_error("b", rejection).to_string();
        let rejected = reported(not_owner(Epoch(7), "c"));
        assert!(rejected.contains("c is the owner in epoch 7"), "{rejected}");
        assert!(reported(not_owner(Epoch(7), "")).contains("epoch 7 has no owner"));
        for (kind, expected) in [
            (
                Some(log_refusal::Kind::Malformed("x".to_owned())),
                "request as malformed: x",
            ),
            (
                Some(log_refusal::Kind::OtherCluster("y".to_owned())),
                "cluster, \"y\"",
            ),
            (
                Some(log_refusal::Kind::Removed(Removed::default())),
                "without the earliest available position",
            ),
            (None, "a reason that this version does not recognize"),
        ] {
            let reported = reported(LogRefusal { kind });
            assert!(reported.contains(expected), "{reported}");
        }
    }
}
