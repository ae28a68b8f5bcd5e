//! Looks whether a database can follow a source; changes nothing.

use pgcapture_actors::postgres::{Config, Connection, PgError, Replication, catalog, copy::look};
use pgcapture_engine::{
    cluster::{Follower, Source},
    codes,
    plugin::Plugin,
};
use pgcapture_settings::check::{Check, Verdict};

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
    if plan.has_errors() {
        return plan;
    }
    match plugin(source_config, &source.slot).await {
        Ok(Some(Plugin::Pglogical)) => {
            let text = "pglogical_output sends no logical messages, by which a replica hears of rows that it lacks";
            let check = Check::found(Verdict::Error, &codes::source::SLOT_OTHER_PLUGIN, text);
            plan.checks.push(
                check.next("add the database as another source with pgoutput, and follow that"),
            );
        }
        Ok(Some(Plugin::Pgoutput) | None) => {}
        Err(error) => plan.fail(error.explanation(), chain(&error)),
    }
    plan
}

async fn plugin(config: &Config, slot: &str) -> Result<Option<Plugin>, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let slot = catalog::slot(&mut connection, slot).await?;
    Ok(slot.and_then(|slot| slot.known_plugin()))
}
