//! Decides which history a takeover continues, and commits it to the cluster state.
//!
//! Transactions that the server has lost are counted before the first change of the new history is read. The decoder declares
//! them to consumers where that history begins.

use std::sync::atomic::Ordering;

use pgcapture_engine::{
    cluster::Gap,
    codes::source as codes,
    decode::decoder::DIVERGED,
    log::batch::EntryKind,
    lsn::Lsn,
    slot::history::{Branch, DeliveryBound, History, HistoryMatch, Server, Switch},
};
use tracing::{info, warn};

use super::{
    error::AgentError,
    history::{Comparison, identify},
    parts::PipelineParts,
    spec::Durability,
};
use crate::{
    clock,
    log::{LogError, Start, Tail},
    postgres::{Config, catalog::SourceProbe, history::has_ended_cleanly},
};

pub(super) struct HistoryCheck<'a> {
    pub(super) parts: &'a PipelineParts,
    pub(super) config: &'a Config,
    /// The durable end of the change log.
    pub(super) tail: Tail,
    pub(super) delivered: DeliveryBound,
}

pub(super) struct FollowedHistory {
    pub(super) history: History,
    /// Whether `history` is committed to the cluster state.
    pub(super) is_saved: bool,
    /// Whether the server was promoted since it was last read.
    pub(super) is_promoted: bool,
    /// Whether the server is a different system that an operator has accepted.
    pub(super) is_other_server: bool,
}

impl HistoryCheck<'_> {
    /// Compares the recorded history `known` with the probed server, and returns the history to follow from now on.
    pub(super) async fn follow(
        mut self,
        known: Option<&History>,
        probe: &SourceProbe,
    ) -> Result<FollowedHistory, AgentError> {
        // Clear `suspected` on reading it. If it were kept, it would wrongly invalidate a later history.
        let suspected = self.parts.suspected.swap(0, Ordering::SeqCst);
        let found = identify(self.config, known.map(|it| &it.server), probe).await?;
        let mut history = known.cloned().unwrap_or_else(|| History {
            server: found.clone(),
            ..History::default()
        });
        let end = self.tail.resume_lsn;
        history.adopt_incarnation(end);
        // A single node that remains of a cluster has its own change log, but a former member may have read further.
        let is_all_known =
            self.parts.spec.durability == Durability::Log && self.delivered.unfinished.is_none();
        let matched = history.compare(&found, self.delivered.position.max(end), is_all_known);
        self.check_accepted(matched, &history.server, &found)?;
        // A node that connected after the primary's shutdown has read from a primary that was started again.
        if let HistoryMatch::Diverged(at) = matched
            && self
                .delivered
                .unfinished
                .is_some_and(|connected_at| history.lsn(connected_at) < at)
            && found.switches.contains(&Switch {
                timeline: history.server.timeline,
                end: at,
            })
            && has_ended_cleanly(self.config, &found, at).await?
        {
            self.delivered.unfinished = None;
        }
        let is_other_server = matched == HistoryMatch::Foreign;
        let left = match matched {
            HistoryMatch::Compatible if suspected != 0 => Some(Lsn(suspected).on_server()),
            HistoryMatch::Compatible => {
                let comparison = Comparison {
                    log: self.parts.log.as_ref(),
                    config: self.config,
                    history: &history,
                };
                comparison.find_restored(&self.tail, probe).await?
            }
            HistoryMatch::Diverged(at) | HistoryMatch::Older(at) => Some(at),
            HistoryMatch::Foreign => Some(Lsn::ZERO),
        };
        if let Some(at) = left {
            let branch_point = history.position(at);
            let undone = if is_other_server {
                Some(0)
            } else {
                self.count_undone(branch_point).await?
            };
            let left_at = self.delivered.left_at(branch_point, end);
            let branched = history.branch_off(at, left_at, undone);
            branched.map_err(|error| AgentError::WrongServer {
                error_code: &codes::HISTORY_DIVERGED,
                detail: error.to_string(),
            })?;
        }
        let is_promoted = known.is_some_and(|known| known.server.timeline < found.timeline);
        history.server = found;
        let is_saved = known == Some(&history) || self.save(&history, left.is_some()).await?;
        Ok(FollowedHistory {
            history,
            is_saved,
            is_promoted,
            is_other_server,
        })
    }

    /// Fails at a different server unless an operator has accepted it, because the address may simply be wrong.
    fn check_accepted(
        &self,
        matched: HistoryMatch,
        known: &Server,
        found: &Server,
    ) -> Result<(), AgentError> {
        let detail = match matched {
            HistoryMatch::Compatible | HistoryMatch::Diverged(_) => return Ok(()),
            HistoryMatch::Older(_) => format!(
                "the server is on timeline {}, but timeline {} was read earlier: it is a former primary, or was \
                 restored from a backup taken before a promotion",
                found.timeline, known.timeline
            ),
            HistoryMatch::Foreign => format!(
                "the server's system identifier is {}, but was {} before",
                found.system_identifier, known.system_identifier
            ),
        };
        if self.parts.decision.is_accepted.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(AgentError::WrongServer {
            error_code: &codes::OTHER_SERVER,
            detail,
        })
    }

    /// Counts the transactions in the change log from `from` on. Returns `None` if other nodes may have delivered more than
    /// this log holds, or if retention has removed the entries.
    async fn count_undone(&self, from: Lsn) -> Result<Option<u64>, AgentError> {
        if self.delivered.may_exceed(from, self.tail.resume_lsn) {
            return Ok(None);
        }
        if self.tail.last.map_or(Lsn::ZERO, |last| last.lsn) < from {
            return Ok(Some(0));
        }
        let mut reader = match self.parts.log.open_reader(Start::AtLsn(from)).await {
            Err(LogError::Removed { .. }) => return Ok(None),
            opened => opened?,
        };
        let mut count = 0;
        while let Some(batch) = reader.try_next().await? {
            let entries = batch.iter().filter_map(Result::ok);
            count += entries
                .filter(|entry| entry.kind == EntryKind::Begin)
                .count() as u64;
        }
        Ok(Some(count))
    }

    /// Commits the history to the cluster state, and returns whether it is stored.
    ///
    /// A divergence (`is_left`) must be stored, because the next owner has to know about it. A history that merely continued
    /// need not be.
    async fn save(&self, history: &History, is_left: bool) -> Result<bool, AgentError> {
        let parts = self.parts;
        let is_saved = parts.host.save_history(parts.spec.epoch, history).await?;
        let (source, timeline) = (parts.spec.source.as_str(), history.server.timeline);
        let Some(branch) = history.branches.last().filter(|_| is_left) else {
            info!(source, timeline, "recorded the server's history");
            return Ok(is_saved);
        };
        if !is_saved {
            return Err(AgentError::WrongServer {
                error_code: &codes::HISTORY_NOT_COMMITTED,
                detail: branch.to_string(),
            });
        }
        if branch.undone == Some(0) {
            info!(source, timeline, "following the server's new history");
        } else {
            let code = codes::HISTORY_DIVERGED.code;
            warn!(
                source,
                code, timeline, "{branch}; continuing with the new history"
            );
            parts.host.record_gap(undone_gap(branch)).await?;
        }
        Ok(true)
    }
}

/// Returns the gap record that the cluster state keeps for a branch, for operators.
fn undone_gap(branch: &Branch) -> Gap {
    Gap {
        from: branch.shared_until(),
        to: Some(branch.position()),
        reason: DIVERGED.to_owned(),
        declared_at: clock::now(),
    }
}
