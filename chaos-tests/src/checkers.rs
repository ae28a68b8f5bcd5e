//! Checkers for chaos runs, one per property.
//!
//! Each checker is a function of the evidence alone and defines its property in its module header.
//! All checkers run on every change log that was read, even if one has already found a violation.

pub mod at_least_once;
pub mod atomic;
pub mod bank;
pub mod confirmed;
pub mod durable;
pub mod evidence;
pub mod findings;
pub mod no_loss;
pub mod ordered;
pub mod sound;
pub mod unique;
pub mod values;

use evidence::Evidence;
use findings::Findings;

use crate::history::event::Reader;

type Check = fn(&Evidence, &mut Findings);

/// The checkers that need only the change log and no legacy consumer.
pub(crate) const LOG_CHECKS: [Check; 7] = [
    no_loss::check,
    unique::check,
    ordered::check,
    atomic::check,
    values::check,
    bank::check,
    confirmed::check,
];

/// Runs all checkers on a run.
#[must_use]
pub fn check_all(evidence: &Evidence) -> Findings {
    let mut findings = Findings::default();
    sound::check(evidence, &[Reader::Log, Reader::Consumer], &mut findings);
    if evidence.delivered(Reader::Log).next().is_none() {
        // The change log was never read, which is already reported. Any other violation would only
        // follow from that.
        return findings;
    }
    for check in LOG_CHECKS {
        check(evidence, &mut findings);
    }
    durable::check(evidence, &mut findings);
    at_least_once::check(evidence, &mut findings);
    findings
}
