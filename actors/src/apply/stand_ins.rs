//! Keeps the stand-ins of a replica without the whole schema in step with the source's roles.
//!
//! [`pgcapture_engine::apply::stand_ins`] explains what they are.

use std::time::{Duration, Instant};

use pgcapture_engine::{
    apply::stand_ins::{Setup, Urgency, stand_in},
    dump::TableName,
};
use tracing::warn;

use super::ApplyOptions;
use crate::postgres::{PgError, apply::Session, catalog::published_tables, stand_ins::memberships};

/// The interval between comparisons. The source does not report changes of roles and memberships.
const COMPARISON_INTERVAL: Duration = Duration::from_mins(5);
/// The delay after a `GRANT`, so that a series of them needs few comparisons.
const GRANT_DELAY: Duration = Duration::from_secs(2);
/// The delay after the source was unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The state of one applier session. The methods that take the session require that it has no pending results.
pub(super) struct StandIns<'a> {
    options: &'a ApplyOptions,
    /// The replica's role owns no replicated table that a stand-in should own.
    has_transferred_ownership: bool,
    /// When to compare the stand-ins with the source's roles.
    compare_at: Instant,
    /// DDL since the last comparison may have changed the privileges that a table's code needs.
    may_lack_privileges: bool,
    /// Nothing was committed since the last error, which a missing privilege may have caused.
    pub(super) is_retrying: bool,
}

impl<'a> StandIns<'a> {
    /// Returns `None` if the replica has the source's roles, or if the session cannot create roles.
    pub(super) fn of(options: &'a ApplyOptions, session: &Session) -> Option<Self> {
        (!options.has_owners && session.is_superuser()).then(|| Self {
            options,
            has_transferred_ownership: false,
            compare_at: Instant::now(),
            may_lack_privileges: false,
            is_retrying: true,
        })
    }

    /// Notes a replayed statement. `urgency` is `None` if it has changed no privilege explicitly.
    pub(super) fn after_ddl(&mut self, urgency: Option<Urgency>) {
        self.may_lack_privileges |= urgency.is_some() || self.is_retrying;
        let delay = match urgency {
            Some(Urgency::Immediate) => Duration::ZERO,
            Some(Urgency::Soon) => GRANT_DELAY,
            None => return,
        };
        self.compare_at = self.compare_at.min(Instant::now() + delay);
    }

    /// Notes that a table's code is about to run.
    pub(super) fn before_code(&mut self) {
        if std::mem::take(&mut self.may_lack_privileges) {
            self.compare_at = Instant::now();
        }
    }

    /// Notes that the replica's role may have become the owner of replicated objects.
    pub(super) const fn schedule_transfer(&mut self) {
        self.has_transferred_ownership = false;
    }

    /// Compares the stand-ins with the source if that is due. Returns whether it has, which invalidates the session's
    /// guards and prepared statements.
    ///
    /// The replica must be able to apply its remaining changes while the source is down, so the stand-ins then stay as
    /// they are.
    pub(super) async fn refresh(&mut self, session: &mut Session) -> Result<bool, PgError> {
        let is_due = self.compare_at <= Instant::now();
        let Some(upstream) = self.options.upstream.as_ref().filter(|_| is_due) else {
            return Ok(false);
        };
        let (is_compared, delay) = match session.has_stand_ins().await? {
            false => (false, COMPARISON_INTERVAL),
            true => match upstream.connect().await {
                Ok(mut source) => {
                    session.align_stand_ins(&mut source, &[], &[]).await?;
                    (true, COMPARISON_INTERVAL)
                }
                Err(error) => {
                    let log = self.options.id.as_str();
                    warn!(log, %error, "cannot compare the replica's stand-in roles with the source");
                    (false, RETRY_DELAY)
                }
            },
        };
        self.compare_at = Instant::now() + delay;
        self.may_lack_privileges = false;
        Ok(is_compared)
    }

    /// Takes `relations` and the tables that the source now publishes from the replica's role, unless that was done
    /// already. The next comparison gives them to their stand-ins.
    pub(super) async fn transfer_ownership(
        &mut self,
        session: &mut Session,
        mut relations: Vec<TableName>,
    ) -> Result<(), PgError> {
        if self.has_transferred_ownership {
            return Ok(());
        }
        if let Some(upstream) = &self.options.upstream {
            let mut source = upstream.connect().await?;
            let (_, tables) = published_tables(&mut source, &upstream.publication()).await?;
            relations.extend(tables.into_iter().map(|table| table.name));
        }
        session.transfer_to_replay_role(&relations).await?;
        self.has_transferred_ownership = true;
        self.compare_at = Instant::now();
        Ok(())
    }

    /// Gives an author's stand-in the rights that the author now has on the source, for a statement on `relations` whose
    /// recorded rights are not enough. Invalidates the session's guards and prepared statements.
    pub(super) async fn ask_source_for_rights(
        &mut self,
        session: &mut Session,
        author: &str,
        relations: &[TableName],
        setup: &mut Setup,
    ) -> Result<(), PgError> {
        self.schedule_transfer();
        self.transfer_ownership(session, relations.to_vec()).await?;
        if let Some(upstream) = &self.options.upstream {
            let mut source = upstream.connect().await?;
            let roles = memberships(&mut source, author).await?;
            session
                .align_stand_ins(&mut source, &roles, &setup.roles)
                .await?;
            self.compare_at = Instant::now() + COMPARISON_INTERVAL;
            setup
                .memberships
                .extend(roles.iter().map(|it| stand_in(it)));
        }
        session.claim_relations(relations, &stand_in(author)).await
    }
}
