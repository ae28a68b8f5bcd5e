//! Recovers a replica from a failure: skips a change, copies tables again, or changes the conflict
//! rule.
//!
//! A request to skip or recopy is stored in the replica's database, where the applier finds it
//! after any restart.

use std::collections::BTreeSet;

use jiff::Timestamp;
use pgcapture_actors::{
    agent::Diagnostic,
    log::ChangeLog as _,
    postgres::{Connection, Replication, apply::repair, catalog},
};
use pgcapture_engine::{
    apply::halt::HaltCause,
    cluster::{ConflictRule, Follower, FollowerAction, PROTOCOL_CONFLICT_RULE},
    codes,
    dump::TableName,
    lsn::Lsn,
    tables::pattern::TablePattern,
};

use super::{FollowerState, Followers, spec::holds};
use crate::sources::SourceError;

impl Followers {
    /// Skips the statement or change at which a replica has halted, resumes the replica, and describes what it skipped.
    ///
    /// # Errors
    ///
    /// When the replica has not halted at a statement or change, or its database cannot be reached.
    pub async fn skip(&self, name: &str) -> Result<String, SourceError> {
        let follower = self.repairable(name)?;
        let status = self.status(&follower);
        if status.state != FollowerState::Halted {
            let state = status.state.as_str();
            let text = format!("replica {name} has nothing to skip: it is {state}, not halted");
            return Err(conflict(name, text));
        }
        let target = self.connection_of(&follower)?;
        // Store the warning first, so that a crash cannot leave a skipped row without it. The schema check covers DDL.
        let is_about_rows = |it: &Diagnostic| HaltCause::of(it.code).is_about_rows();
        if status.diagnostic.as_ref().is_some_and(is_about_rows) {
            let reason = format!("a row change was skipped at {:.0}", Timestamp::now());
            let mark = self.state().mark_unverified(name, &reason);
            self.sources.change_spec(mark).await?;
        }
        let Some(skipped) = repair::request_skip(&target, &follower.log_id()).await? else {
            let text = format!(
                "replica {name} has not halted at a statement or change that can be skipped"
            );
            return Err(conflict(name, text));
        };
        // The description can hold row values, so it is not logged.
        tracing::info!(replica = name, "skipping one change on a replica");
        self.act(name, FollowerAction::Resume).await?;
        Ok(skipped)
    }

    /// Requests a new copy of the tables that match `wanted`, and returns their names. Resumes a
    /// halted replica.
    ///
    /// # Errors
    ///
    /// Fails if a pattern matches no table of the replica, or a database is unreachable.
    pub async fn recopy(
        &self,
        name: &str,
        wanted: &[String],
    ) -> Result<Vec<TableName>, SourceError> {
        let follower = self.repairable(name)?;
        let lost = self.status(&follower).diagnostic;
        if let Some(lost) = lost.filter(|it| HaltCause::of(it.code) == HaltCause::LostChanges) {
            return Err(SourceError::Checks {
                error_code: &codes::node::CONFLICT,
                text: format!(
                    "replica {name} cannot copy a table, because it has lost its position: {}",
                    lost.text
                ),
                next: lost.next,
            });
        }
        let tables = self.matching_tables(&follower, wanted).await?;
        self.request_recopies(&follower, &tables).await?;
        Ok(tables)
    }

    pub(super) async fn request_recopies(
        &self,
        follower: &Follower,
        tables: &[TableName],
    ) -> Result<(), SourceError> {
        let name = follower.name.as_str();
        let (target, id) = (self.connection_of(follower)?, follower.log_id());
        let (mut requested, mut absent) = (Vec::new(), Vec::new());
        for table in tables {
            if repair::request_recopy(&target, &id, &table.schema, &table.table).await? {
                tracing::info!(replica = name, %table, "requested a new copy of a table");
                requested.push(table.clone());
            } else {
                absent.push(table.to_string());
            }
        }
        if !requested.is_empty() {
            // A running applier is restarted too, so that the replica's state shows the copy at once.
            if !self.state().follower(name)?.is_paused {
                self.act(name, FollowerAction::Resume).await?;
            }
            self.mark_corrected(follower).await?;
            let change = self.state().record_recopies(name, &requested);
            self.sources.change_spec(change).await?;
        }
        if absent.is_empty() {
            return Ok(());
        }
        Err(SourceError::Checks {
            error_code: &codes::verify::NO_TABLE,
            text: format!("replica {name} has no table {}", absent.join(", ")),
            next: "create the table on the replica, then run the command again for it".to_owned(),
        })
    }

    /// Records that a replica has just been corrected, or has stored a request for that.
    pub(super) async fn mark_corrected(&self, follower: &Follower) -> Result<(), SourceError> {
        let tail = *self.routes.log(&follower.source).tail().borrow();
        let after_last = tail.last.map(|it| Lsn(it.lsn.0.saturating_add(1)));
        let end = tail.resume_lsn.max(after_last.unwrap_or_default());
        let change = self.state().mark_corrected(&follower.name, end);
        self.sources.change_spec(change).await
    }

    /// Changes how a replica handles conflicts. A halted replica retries with the new rule.
    ///
    /// # Errors
    ///
    /// Fails during a switchover, and while the cluster has nodes of an older version.
    pub async fn set_conflict_rule(
        &self,
        name: &str,
        rule: ConflictRule,
    ) -> Result<Follower, SourceError> {
        self.sources.wait_for_protocol(PROTOCOL_CONFLICT_RULE).await;
        self.act(name, FollowerAction::SetConflictRule(rule)).await
    }

    fn repairable(&self, name: &str) -> Result<Follower, SourceError> {
        let state = self.state();
        let follower = state.follower(name)?;
        state.check_not_switching(&follower.source)?;
        if !follower.is_copied {
            let text = format!("the initial copy of replica {name} has not finished");
            return Err(conflict(name, text));
        }
        Ok(follower.clone())
    }

    async fn matching_tables(
        &self,
        follower: &Follower,
        wanted: &[String],
    ) -> Result<Vec<TableName>, SourceError> {
        let wanted = wanted.iter().map(|text| TablePattern::parse(text));
        let wanted: Vec<_> = wanted
            .collect::<Result<_, _>>()
            .map_err(SourceError::invalid)?;
        if wanted.is_empty() {
            return Err(SourceError::invalid(
                "specify at least one table to copy again",
            ));
        }
        let source = self.sources.get(&follower.source)?;
        let config = self.sources.connection_of(&source)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        let mut followed = catalog::published_names(&mut connection, &source.publication).await?;
        let matches =
            |it: &TablePattern, table: &TableName| it.matches(&table.schema, &table.table);
        followed.retain(holds(follower));
        let mut tables = BTreeSet::new();
        for pattern in &wanted {
            let mut matching = followed
                .iter()
                .filter(|table| matches(pattern, table))
                .peekable();
            if matching.peek().is_none() {
                return Err(SourceError::Checks {
                    error_code: &codes::verify::NO_TABLE,
                    text: format!(
                        "replica {} does not replicate any table that matches {pattern}",
                        follower.name
                    ),
                    next: format!(
                        "list the captured tables: pgcapture source show {}",
                        source.name
                    ),
                });
            }
            tables.extend(matching.cloned());
        }
        Ok(tables.into_iter().collect())
    }
}

fn conflict(name: &str, text: String) -> SourceError {
    SourceError::Checks {
        error_code: &codes::node::CONFLICT,
        text,
        next: format!("check its state: pgcapture replica show {name}"),
    }
}
