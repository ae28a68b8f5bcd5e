//! Repeats cheap checks at the end of a switchover. Its first checks can be hours old, because the row comparison follows them.

use pgcapture_actors::postgres::upgrade::{Capture, Database};
use pgcapture_engine::{
    apply::{
        late_refreshes::LateRefreshes,
        upgrade::{listed, obstacles},
    },
    cluster::OperatorMessage,
    codes::upgrade::{ABORTED, CANNOT_FENCE, NOT_REPLICATED},
};

use super::{Run, Sides, failure};
use crate::sources::SourceError;

impl Run {
    /// Warns of roles and database settings that differ now, and of unlogged tables. Does not repeat an earlier warning.
    pub(super) async fn recheck_globals(&self, sides: &mut Sides) -> Result<(), SourceError> {
        let (source, other) = tokio::join!(sides.from.late_inventory(), sides.to.late_inventory());
        for found in obstacles(&source?, &other?, false) {
            let warning = OperatorMessage::new(found.error_code, &found.text);
            self.journal.warn(warning);
        }
        Ok(())
    }

    /// Reports materialized views that were refreshed during the switchover. `REFRESH MATERIALIZED VIEW` is not
    /// replicated, and repeating it now could exceed the maximum downtime.
    pub(super) async fn recheck_views(&self, sides: &mut Sides) -> Result<(), SourceError> {
        let (source, replica) = tokio::join!(sides.from.view_files(), sides.to.view_files());
        let late = LateRefreshes::find(&sides.views, &source?, &replica?);
        if !late.differing.is_empty() {
            let names = listed(&late.differing);
            let text = format!(
                "materialized views were populated or emptied during the switchover: {names}"
            );
            return Err(failure(&ABORTED, text));
        }
        if !late.outdated.is_empty() {
            let names = listed(&late.outdated);
            let text = format!(
                "materialized views that were refreshed during the switchover, and may have older rows now: {names}"
            );
            self.journal.warn(OperatorMessage {
                next: "refresh them again in the database that accepts writes".to_owned(),
                ..OperatorMessage::new(&NOT_REPLICATED, &text)
            });
        }
        Ok(())
    }
}

pub(super) async fn check_no_bypass(database: &mut Database) -> Result<(), SourceError> {
    let bypasses = database.fence_bypasses().await?;
    match bypasses.is_empty() {
        true => Ok(()),
        false => Err(failure(&CANNOT_FENCE, listed(&bypasses))),
    }
}

pub(super) async fn check_same_capture(
    source: &mut Database,
    publication: &str,
    checked: &Capture,
) -> Result<(), SourceError> {
    if source.capture(publication).await? == *checked {
        return Ok(());
    }
    let text = "tables were created, altered, dropped or published during the switchover, or large objects were created";
    Err(failure(&ABORTED, text))
}
