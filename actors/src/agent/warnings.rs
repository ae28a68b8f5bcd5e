//! Agent warnings: problems that an operator should fix but that do not stop capture.
//!
//! Each probe re-evaluates the warnings, and they stay in the status until they are resolved. A
//! warning is logged when it appears and when it clears, not at every probe.

use pgcapture_engine::{codes::source as codes, slot::synchronous::SyncPart};
use tracing::{info, warn};

use super::{parts::PipelineParts, status::Trouble};
use crate::postgres::catalog::Standbys;

/// Replaces the status warnings that have one of `codes` with `now`, and logs the changes.
pub(super) fn show(parts: &PipelineParts, codes: &[&str], now: Vec<Trouble>) {
    let (source, status) = (parts.spec.source.as_str(), &parts.status);
    let is_ours = |warning: &Trouble| codes.contains(&warning.code);
    let before: Vec<_> = {
        let status = status.borrow();
        let before = status.warnings.iter().filter(|it| is_ours(it));
        before.cloned().collect()
    };
    if before == now {
        return;
    }
    for Trouble { code, text, next } in now.iter().filter(|warning| !before.contains(warning)) {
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
pub(super) fn synchronous(standbys: &Standbys, ours: &str, part: SyncPart) -> Option<Trouble> {
    let what = match part {
        SyncPart::None => return None,
        SyncPart::Abstain => {
            "it reports no flush position, so commits wait only for the other standbys"
        }
        SyncPart::Answer => {
            "too few other standbys are streaming WAL, so commits wait until it has stored their changes"
        }
    };
    let setting = &standbys.setting;
    Some(Trouble {
        code: codes::SYNCHRONOUS.code,
        text: format!(
            "synchronous_standby_names = '{setting}' makes pgcapture a synchronous standby; {what}"
        ),
        next: standbys.remedy(ours),
    })
}
