//! Checks that the run itself is valid.
//!
//! A run proves nothing and does not pass if it had too little load, injected fewer faults than
//! requested, never compared the slot with the change log, or could not read the change log to its
//! end.
//!
//! This checker also reports failures recorded during the run, such as a reader that never caught
//! up or a node that did not restart or exit cleanly.

use super::{evidence::Evidence, findings::Findings};
use crate::history::{
    event::{Event, Item, Reader},
    row::Table,
};

/// Reports reasons why a run with these readers must not count as a pass.
pub fn check(evidence: &Evidence, readers: &[Reader], findings: &mut Findings) {
    for entry in &evidence.entries {
        if let Event::Trouble { property, what } = &entry.event {
            findings.add(property, || what.clone());
        }
    }
    let installed = evidence.faults().count();
    let with_progress = evidence.faults().filter(|(_, moved)| *moved).count();
    let wanted = evidence.header.faults_wanted as usize;
    if installed < wanted {
        findings.add("sound/too_few_faults", || {
            format!("{installed} of {wanted}")
        });
    }
    if with_progress * 2 < installed {
        findings.add("sound/faults_without_load", || {
            format!("only {with_progress} of {installed} faults were injected after the capture had made \
                     progress")
        });
    }
    if evidence.samples().next().is_none() && wanted > 0 {
        findings.add("sound/no_samples", || {
            "the slot and the change log were never compared".to_owned()
        });
    }
    check_load(evidence, findings);
    check_marker(evidence, readers, findings);
}

fn check_load(evidence: &Evidence, findings: &mut Findings) {
    let (header, load) = (&evidence.header, &evidence.load);
    let pairs = [
        ("rows", load.rows, header.rows_per_second_min),
        (
            "transactions",
            load.transactions,
            header.transactions_per_second_min,
        ),
    ];
    for (what, done, per_second_min) in pairs {
        let wanted = u64::from(per_second_min) * load.busy_ms / 1000;
        if per_second_min > 0 && (done < wanted || load.busy_ms == 0) {
            findings.add("sound/too_little_load", || {
                format!(
                    "{done} {what} in {} ms, expected at least {wanted}",
                    load.busy_ms
                )
            });
        }
    }
}

fn check_marker(evidence: &Evidence, readers: &[Reader], findings: &mut Findings) {
    let marker = Some(evidence.header.last_marker);
    for reader in readers.iter().copied() {
        let has_marker = evidence.delivered(reader).any(|(_, item)| {
            matches!(item, Item::Change { row, .. } if row.table == Table::Marker && row.id == marker)
        });
        if !has_marker {
            findings.add("sound/not_read_to_the_end", || {
                format!("{reader:?} did not receive the last marker")
            });
        }
    }
}
