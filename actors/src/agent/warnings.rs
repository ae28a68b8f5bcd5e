//! Agent warnings: problems that an operator should fix but that do not stop capture.
//!
//! Each probe re-evaluates the warnings, and they stay in the status until they are resolved. A
//! warning is logged when it appears and when it clears, not at every probe.

use pgcapture_engine::{codes::source as codes, slot::synchronous::SyncRole};
use tracing::{info, warn};

use super::{parts::PipelineParts, status::Diagnostic};
use crate::postgres::catalog::Standbys;

/// Replaces the status warnings that have one of `codes` with `now`, and logs the changes.
pub(super) fn update(parts: &PipelineParts, codes: &[&str], now: Vec<Diagnostic>) {
    let (source, status) = (parts.spec.source.as_str(), &parts.status);
    let is_ours = |warning: &Diagnostic| codes.contains(&warning.code);
    let before: Vec<_> = {
        let status = status.borrow();
        let before = status.warnings.iter().filter(|it| is_ours(it));
        before.cloned().collect()
    };
    if before == now {
        return;
    }
    for Diagnostic { code, text, next } in now.iter().filter(|warning| !before.contains(warning)) {
        warn!(source, code, next, "{text}");
    }
    for code in before.iter().map(|warning| warning.code) {
        if now.iter().all(|warning| warning.code != code) {
            info!(source, code, "warning cleared");
        }
    }
    status.send_modify(|status| {
        status.warnings.retain(|warning| !is_ours(warning));
        status.warnings.extend(now);
    });
}

/// Returns the warning for when PostgreSQL counts pgcapture as a synchronous standby.
pub(super) fn synchronous(standbys: &Standbys, ours: &str, part: SyncRole) -> Option<Diagnostic> {
    let what = match part {
        SyncRole::None => return None,
        SyncRole::Abstain => {
            "it reports no flush position, so commits wait only for the other standbys"
        }
        SyncRole::Acknowledge => {
            "too few other standbys are streaming WAL, so commits wait until it has stored their changes"
        }
    };
    let setting = &standbys.setting;
    Some(Diagnostic {
        code: codes::SYNCHRONOUS.code,
        text: format!(
            "synchronous_standby_names = '{setting}' makes pgcapture a synchronous standby; {what}"
        ),
        next: standbys.fix_sql(ours),
    })
}
