//! Looks whether a database can follow a source; changes nothing.

use pgcapture_actors::postgres::{Config, copy::look};
use pgcapture_engine::cluster::{Follower, Source};

use super::wish::scope;
use crate::sources::{SourcePlan, chain};

/// Looks at both sides. A server that cannot be asked is a failed check.
pub(super) async fn run(
    follower: &Follower,
    source: &Source,
    (source_config, config): (&Config, &Config),
) -> SourcePlan {
    let mut plan = SourcePlan::default();
    match look(source_config, config, &scope(follower, source)).await {
        Ok(findings) => {
            for finding in findings {
                match finding.explanation {
                    Some(problem) => plan.fail(problem, finding.text),
                    None => plan.passed(finding.text),
                }
            }
        }
        Err(error) => plan.fail(error.explanation(), chain(&error)),
    }
    plan
}
