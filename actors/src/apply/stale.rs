//! Stale tables: replica tables that must be copied again because the change log cannot supply
//! their rows.
//!
//! A table becomes stale when it joins the publication with existing rows, or gains a column whose
//! values only the source knows. The source's event triggers report such a table. Its changes are
//! still applied unless they conflict. Once the applier has caught up, it takes a snapshot of the
//! source, applies the transactions that committed before the snapshot, and replaces the table's
//! rows.

use pgcapture_engine::{
    apply::{
        SchemaMismatch,
        change::{Change, Value},
        conflict::ConflictKind,
        effects::StaleTable,
        table::Table,
    },
    checkpoint::Checkpoint,
    dump::TableName,
    lsn::Lsn,
};
use tracing::warn;

use super::writer::{Abort, Writer};
use crate::postgres::{
    ServerError,
    apply::Refill,
    catalog::{may_have_rows, may_share_source, published_ancestor},
    ddl::{may_have_truncated, notice_period, unwatched_membership},
};

/// Maximum number of publication memberships to remember. Forgetting a membership costs at most one
/// extra copy.
const MEMBERSHIPS_MAX: usize = 100_000;

/// Returns whether a change identifies a partitioned table's row by all its columns, and one of
/// them is NULL.
fn may_lack_default(table: &Table, change: &Change<'_>) -> bool {
    let values = change.old.iter().filter(|field| field.value != Value::Null);
    let columns = table.columns.iter().filter(|column| !column.is_generated);
    table.is_partitioned && table.has_full_identity && values.count() < columns.count()
}

/// Returns the table that an error names, unless it is the change's own table.
fn rejecting_partition(change: &Change<'_>, error: &ServerError) -> Option<TableName> {
    let is_own = (error.schema.as_str(), error.table.as_str()) == (change.schema, change.table);
    (!is_own && !error.table.is_empty()).then(|| TableName {
        schema: error.schema.clone(),
        table: error.table.clone(),
    })
}

impl Writer<'_> {
    /// Schedules a table to be copied again, if it exists on the replica.
    pub(super) async fn mark_stale(&mut self, table: &TableName) -> Result<(), Abort> {
        if self.options.upstream.is_none() {
            warn!(log = self.options.id, %table, "the source table may have rows that are missing from the \
                 change log; copy the table again");
            return Ok(());
        }
        self.open();
        self.flush_and_wait().await?;
        self.has_stale = true;
        Ok(self.session.mark_stale(table, true).await?)
    }

    /// Returns whether the change's table is waiting to be copied again. Conflicts on such a table
    /// are expected.
    pub(super) async fn is_stale(&mut self, change: &Change<'_>) -> Result<bool, Abort> {
        if self.options.upstream.is_none() {
            return Ok(false);
        }
        self.flush_and_wait().await?;
        let table = TableName {
            schema: change.schema.to_owned(),
            table: change.table.to_owned(),
        };
        let is_stale = self.session.confirm_stale(&table).await?;
        self.has_stale |= is_stale;
        Ok(is_stale)
    }

    /// Handles a duplicate key in a partition: marks the partition as stale if the source may have
    /// truncated it. The source detects such a truncation only after a few seconds, and the
    /// application may have reused the key by then.
    pub(super) async fn suspect_truncate(
        &mut self,
        change: &Change<'_>,
        error: &ServerError,
    ) -> Result<(), Abort> {
        let (Some(upstream), Some(partition)) =
            (&self.options.upstream, rejecting_partition(change, error))
        else {
            return Ok(());
        };
        self.flush_and_wait().await?;
        if self.session.confirm_stale(&partition).await? {
            return Ok(());
        }
        let mut source = upstream.connect().await?;
        let since = self.position.commit_time;
        if may_have_truncated(&mut source, &upstream.publication(), since).await? {
            self.mark_stale(&partition).await?;
        }
        Ok(())
    }

    /// Handles a row that a partition rejects. The change names only the partitioned table, so the conflict is ignored if
    /// any of its partitions is stale. The rejecting partition must then be copied too.
    pub(super) async fn extend_stale(
        &mut self,
        change: &Change<'_>,
        error: &ServerError,
    ) -> Result<(), Abort> {
        let Some(partition) = rejecting_partition(change, error) else {
            return Ok(());
        };
        if self.is_stale(change).await? && self.session.is_in_partition_tree(&partition).await? {
            self.mark_stale(&partition).await?;
        }
        Ok(())
    }

    /// Handles a missing row in a partitioned table: marks the table as stale if PostgreSQL 14 may
    /// have sent NULL instead of a column's default. The slot reader cannot restore the default
    /// once the table has been rewritten.
    pub(super) async fn suspect_lost_default(&mut self, change: &Change<'_>) -> Result<(), Abort> {
        let table = self.planner.table(change.schema, change.table).flatten();
        let is_suspect = table.is_some_and(|table| may_lack_default(table, change));
        let Some(upstream) = self.options.upstream.as_ref().filter(|_| is_suspect) else {
            return Ok(());
        };
        let incarnation = upstream.incarnation();
        let version = match self.source_version {
            Some((known, version)) if known == incarnation => version,
            _ => upstream.connect().await?.server_version(),
        };
        self.source_version = Some((incarnation, version));
        if version < 150_000 {
            let (schema, table) = (change.schema.to_owned(), change.table.to_owned());
            self.mark_stale(&TableName { schema, table }).await?;
        }
        Ok(())
    }

    /// Returns whether a stale-table report is meant for this source. While the source switches
    /// publications, the report may name the old or the new publication.
    async fn concerns(&self, stale: &StaleTable) -> Result<bool, Abort> {
        let Some(upstream) = &self.options.upstream else {
            return Ok(true);
        };
        let current = upstream.publication();
        if stale.publication.is_empty() || stale.publication == current {
            return Ok(true);
        }
        let mut source = upstream.connect().await?;
        Ok(may_share_source(&mut source, &current, &stale.publication).await?)
    }

    /// Returns whether the replica receives a table's changes. An unselected table may be local to the replica, and must not be
    /// overwritten.
    async fn is_selected(&self, table: &TableName) -> Result<bool, Abort> {
        let patterns = &self.options.tables;
        let Some(upstream) = self
            .options
            .upstream
            .as_ref()
            .filter(|_| !patterns.is_empty())
        else {
            return Ok(true);
        };
        let mut source = upstream.connect().await?;
        let ancestor = published_ancestor(&mut source, &upstream.publication(), table).await?;
        let name = ancestor.as_ref().unwrap_or(table);
        Ok(patterns
            .iter()
            .any(|it| it.matches(&name.schema, &name.table)))
    }

    /// Handles a stale-table notice from the source's event triggers. A table that joins the
    /// publication must exist on the replica.
    pub(super) async fn handle_stale_notice(
        &mut self,
        at: Checkpoint,
        stale: &StaleTable,
    ) -> Result<(), Abort> {
        if !self.is_selected(&stale.name).await? || !self.concerns(stale).await? {
            return Ok(());
        }
        let name = &stale.name;
        let mut upstream = self.options.upstream.iter();
        if upstream.any(|it| it.publication() == stale.publication) {
            self.flush_and_wait().await?;
            let table = self.session.describe(&name.schema, &name.table).await?;
            if table.is_none() {
                let found = ConflictKind::SchemaMismatch(SchemaMismatch::TableMissing);
                return self
                    .handle_conflict(at, "COPY", name.to_string(), found)
                    .await;
            }
        }
        self.mark_stale(name).await
    }

    /// Handles a stale-table logical message, which any role may have sent.
    ///
    /// The message is honoured only where notices are unavailable: before the event triggers were
    /// updated, and on a source without event triggers. On such a source the node sends the message
    /// when it publishes a table, so it is honoured once each time the table joins the publication.
    pub(super) async fn handle_stale_message(
        &mut self,
        at: Checkpoint,
        stale: &StaleTable,
    ) -> Result<(), Abort> {
        // Any role can send this message with a made-up publication name, so ignore a message that names a publication
        // other than the source's current one. An empty name applies to every publication.
        let mut upstream = self.options.upstream.iter();
        if !stale.publication.is_empty() && upstream.any(|it| it.publication() != stale.publication)
        {
            return Ok(());
        }
        let mut membership = None;
        if let Some(upstream) = &self.options.upstream
            // The triggers may have been removed since the previous query.
            && self.notices.as_ref().is_none_or(|it| *it.end() < at.lsn)
        {
            let incarnation = upstream.incarnation();
            let mut source = upstream.connect().await?;
            let period = notice_period(&mut source, &upstream.publication()).await?;
            // After a switchover, the previous database's LSNs would be taken for positions in the new one.
            let period = period.filter(|_| upstream.incarnation() == incarnation);
            self.notices =
                period.map(|it| upstream.position(*it.start())..=upstream.position(*it.end()));
            membership =
                unwatched_membership(&mut source, &upstream.publication(), &stale.name).await?;
        }
        if self
            .notices
            .as_ref()
            .is_some_and(|it| *it.start() <= at.lsn)
            || !self.is_selected(&stale.name).await?
        {
            return Ok(());
        }
        if let Some(membership) = membership {
            if self.memberships.len() >= MEMBERSHIPS_MAX {
                self.memberships.clear();
            }
            if !self.memberships.insert(membership) {
                return Ok(());
            }
            self.handle_missing(at, &stale.name).await?;
        }
        self.mark_stale(&stale.name).await
    }

    /// Handles a joined table if the replica lacks it. For a partition, marks its published ancestor, whose copy then halts and
    /// names the partition. Another table is a conflict unless it is empty, so that there is time to create it.
    async fn handle_missing(&mut self, at: Checkpoint, table: &TableName) -> Result<(), Abort> {
        self.flush_and_wait().await?;
        let described = self.session.describe(&table.schema, &table.table).await?;
        let Some(upstream) = self
            .options
            .upstream
            .as_ref()
            .filter(|_| described.is_none())
        else {
            return Ok(());
        };
        let mut source = upstream.connect().await?;
        match published_ancestor(&mut source, &upstream.publication(), table).await? {
            Some(ancestor) if ancestor != *table => self.mark_stale(&ancestor).await,
            Some(_) | None if may_have_rows(&mut source, table).await? => {
                let found = ConflictKind::SchemaMismatch(SchemaMismatch::TableMissing);
                self.handle_conflict(at, "COPY", table.to_string(), found)
                    .await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks whether an operator has requested that a table be copied again. No transaction may be
    /// open.
    pub(super) async fn poll_stale(&mut self) -> Result<(), Abort> {
        if self.options.upstream.is_some() && !self.has_stale {
            self.has_stale = self.session.has_stale().await?;
            let has_stale = self.has_stale;
            self.status.send_if_modified(|status| {
                std::mem::replace(&mut status.has_stale_tables, has_stale) != has_stale
            });
        }
        Ok(())
    }

    /// Takes a source snapshot if any table is stale. Returns the snapshot and its change log
    /// position.
    pub(super) async fn snapshot(&mut self) -> Result<Option<(Lsn, Refill)>, Abort> {
        let Some(upstream) = self.options.upstream.as_ref().filter(|_| self.has_stale) else {
            return Ok(None);
        };
        loop {
            let incarnation = upstream.incarnation();
            let config = upstream.config()?;
            let refill = Box::pin(Refill::take(&config, &upstream.publication())).await?;
            let position = upstream.position(refill.at());
            // After a switchover, the previous database's LSN would be taken for a position in the new one.
            if upstream.incarnation() == incarnation {
                return Ok(Some((position, refill)));
            }
        }
    }

    /// Replaces the rows of the stale tables. Every transaction before the snapshot must be committed, and none may be open.
    pub(super) async fn recopy(&mut self, refill: Refill) -> Result<(), Abort> {
        // The code in these tables and in their views must not use a privilege that the source has revoked.
        if let Some(stand_ins) = &mut self.stand_ins {
            stand_ins.schedule.make_due();
        }
        self.refresh_stand_ins().await?;
        self.session.refill(refill).await?;
        self.session.deallocate_prepared().await?;
        self.forget_tables();
        Ok(())
    }
}
