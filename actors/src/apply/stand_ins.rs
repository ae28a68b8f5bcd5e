//! Keeps the stand-ins of a replica without the whole schema in step with the source's roles.
//!
//! [`pgcapture_engine::apply::stand_ins`] explains what they are.

use std::time::{Duration, Instant};

use pgcapture_engine::{
    apply::{
        effects::Effects,
        stand_ins::{REPLAY_ROLE, Setup, Urgency, altered_tables, stand_in},
    },
    dump::TableName,
};
use tracing::warn;

use super::ApplyOptions;
use crate::postgres::{
    PgError,
    apply::{Claim, Session},
    catalog::published_names,
    stand_ins::{memberships, roles_version},
};

/// The interval between comparisons. Only the next DDL statement reports a change of roles and memberships.
const COMPARISON_INTERVAL: Duration = Duration::from_mins(5);
/// The delay after a `GRANT`, so that a series of them needs few comparisons.
const GRANT_DELAY: Duration = Duration::from_secs(2);
/// The delay after the source was unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The state of one applier session. The methods that take the session require that it has no pending results.
pub(super) struct StandIns<'a> {
    options: &'a ApplyOptions,
    /// Stand-ins own objects of the replica, or were given all that they could get.
    has_begun: bool,
    /// A statement that was recorded with this version of the source's roles needs no comparison.
    roles_version: Option<i64>,
    /// The version of the statement that is about to run.
    statement_version: Option<i64>,
    /// When to compare the stand-ins with the source's roles.
    compare_at: Instant,
    /// DDL since the last comparison may have changed the privileges that a table's code needs.
    may_lack_privileges: bool,
    /// Nothing was committed since the last error, which a missing privilege may have caused.
    pub(super) is_retrying: bool,
}

impl<'a> StandIns<'a> {
    pub(super) fn new(options: &'a ApplyOptions) -> Self {
        Self {
            options,
            has_begun: false,
            roles_version: None,
            statement_version: None,
            compare_at: Instant::now(),
            may_lack_privileges: false,
            is_retrying: true,
        }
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

    /// Prepares for a statement that is not a `GRANT` or the like. [`Self::refresh`] must follow.
    ///
    /// A replica without stand-ins, such as one of release 0.2.0, has no record of which objects came from the source. They
    /// are therefore matched by name, but only this once: a role could otherwise claim one of the replica's own objects.
    pub(super) async fn before_ddl(
        &mut self,
        session: &mut Session,
        tag: &str,
        effects: Option<&Effects>,
    ) -> Result<(), PgError> {
        if !self.has_begun
            && session
                .owning_stand_ins()
                .await?
                .iter()
                .all(|it| it == REPLAY_ROLE)
            && let Some(upstream) = &self.options.upstream
        {
            session
                .give_objects_of(&mut upstream.connect().await?)
                .await?;
            // The source may have renamed or dropped these since.
            let tables = effects.map(|it| altered_tables(tag, it));
            session
                .transfer_to_replay_role(&tables.unwrap_or_default())
                .await?;
            self.compare_at = Instant::now();
        }
        self.has_begun = true;
        if tag == "CREATE MATERIALIZED VIEW" {
            self.before_code();
        }
        self.statement_version = effects.and_then(|it| it.rights.roles_version);
        if self
            .statement_version
            .is_some_and(|it| Some(it) != self.roles_version)
        {
            self.compare_at = Instant::now();
        }
        Ok(())
    }

    /// Compares the stand-ins with the source if that is due. Returns whether it has, which invalidates the session's
    /// guards and prepared statements.
    ///
    /// The replica must be able to apply its remaining changes while the source is down, so the stand-ins then stay as
    /// they are.
    pub(super) async fn refresh(&mut self, session: &mut Session) -> Result<bool, PgError> {
        let statement_version = self.statement_version.take();
        let is_due = self.compare_at <= Instant::now();
        let Some(upstream) = self.options.upstream.as_ref().filter(|_| is_due) else {
            return Ok(false);
        };
        let owners = session.owning_stand_ins().await?;
        let (is_compared, delay) = match owners.is_empty() {
            true => (false, COMPARISON_INTERVAL),
            false => match upstream.connect().await {
                Ok(mut source) => {
                    // A table with code was written before any DDL, so the stand-ins are introduced now.
                    if owners == [REPLAY_ROLE] && !self.has_begun {
                        session.give_objects_of(&mut source).await?;
                        self.has_begun = true;
                    }
                    self.roles_version = Some(roles_version(&mut source).await?);
                    session.align_stand_ins(&mut source, None).await?;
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
        // A lagging replica cannot get closer to the statement's version by comparing again.
        self.roles_version = statement_version.or(self.roles_version);
        Ok(is_compared)
    }

    /// Gives an author's stand-in the rights that the author now has on the source, for a statement whose recorded rights are
    /// not enough. `tables` is the result of [`altered_tables`], if the source has recorded them. Invalidates the session's
    /// guards and prepared statements.
    pub(super) async fn ask_source_for_rights(
        &mut self,
        session: &mut Session,
        author: &str,
        tables: Option<&[TableName]>,
        setup: &mut Setup,
    ) -> Result<(), PgError> {
        let Some(upstream) = &self.options.upstream else {
            return Ok(());
        };
        let mut source = upstream.connect().await?;
        // An administrator may have created a captured table that the replica lacked.
        let mut captured = published_names(&mut source, &upstream.publication()).await?;
        captured.retain(|it| tables.is_none_or(|tables| tables.contains(it)));
        session.transfer_to_replay_role(&captured).await?;
        let roles = memberships(&mut source, author, &setup.roles).await?;
        let claim = Claim {
            author,
            source_roles: &roles,
            stand_ins: &setup.roles,
            relations: tables.unwrap_or_default(),
        };
        self.roles_version = Some(roles_version(&mut source).await?);
        session.align_stand_ins(&mut source, Some(&claim)).await?;
        setup
            .memberships
            .extend(roles.iter().map(|it| stand_in(it)));
        Ok(())
    }
}
