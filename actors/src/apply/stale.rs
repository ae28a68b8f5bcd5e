//! Tables whose rows the log cannot bring: one that joins the publication with rows, or gets a column whose values
//! only the source knows.
//!
//! The source's event triggers name such a table. Its changes are applied as far as they fit. Once the applier has caught
//! up it takes a snapshot of the source, applies what commits before that, and replaces the table's rows.

use pgcapture_engine::{
    apply::{Misfit, conflict::Found},
    checkpoint::Checkpoint,
    dump::TableName,
    lsn::Lsn,
};
use tracing::warn;

use super::{
    schema::refuse,
    writer::{Ended, Writer},
};
use crate::postgres::apply::Refill;

impl Writer<'_> {
    /// Hears that a table is stale: for those who read `publication`, or for all when that is empty.
    pub(super) async fn mark_stale(
        &mut self,
        at: Checkpoint,
        table: &TableName,
        publication: &str,
    ) -> Result<(), Ended> {
        let Some(upstream) = &self.options.upstream else {
            warn!(log = self.options.id, %table, "a table may have rows on the source that the log lacks: copy it again");
            return Ok(());
        };
        let has_joined = publication == upstream.publication();
        if !has_joined && !publication.is_empty() {
            return Ok(());
        }
        self.open();
        self.settle().await?;
        if has_joined
            && self
                .session
                .describe(&table.schema, &table.table)
                .await?
                .is_none()
        {
            let found = Found::Misfit(Misfit::TableMissing);
            return refuse(self, at, "COPY", table.to_string(), found).await;
        }
        self.has_stale = true;
        Ok(self.session.mark_stale(table).await?)
    }

    /// Takes a snapshot if a table waits for one, and returns it with its position in the log.
    pub(super) async fn snapshot(&mut self) -> Result<Option<(Lsn, Refill)>, Ended> {
        let Some(upstream) = self.options.upstream.as_ref().filter(|_| self.has_stale) else {
            return Ok(None);
        };
        let config = upstream.config()?;
        let refill = Box::pin(Refill::take(&config, upstream.publication())).await?;
        Ok(Some((upstream.position(refill.at()), refill)))
    }
}
