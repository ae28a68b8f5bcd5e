//! Keeps the stand-ins of a replica without the whole schema in step with the source's roles.
//!
//! [`pgcapture_engine::apply::stand_ins`] explains what they are.

use std::time::Instant;

use pgcapture_engine::{
    apply::{
        effects::Effects,
        stand_in_schedule::{Comparison, Schedule, Urgency},
        stand_ins::{Setup, altered_tables, stand_in},
    },
    codes::initial_copy::NO_STAND_INS,
    dump::TableName,
    lsn::Lsn,
};
use tracing::warn;

use super::ApplyOptions;
use crate::postgres::{
    Connection, PgError,
    apply::{Claim, Session},
    catalog::published_names,
    stand_ins::{memberships, roles_version},
};

/// The state of one applier session. The methods that take the session require that it has no pending results.
pub(super) struct StandIns<'a> {
    options: &'a ApplyOptions,
    started_at: Instant,
    pub(super) schedule: Schedule,
    /// Whether the replicated objects are known to belong to stand-ins. Caches [`Session::has_handed_over`].
    has_handed_over: bool,
    /// The transaction for whose DDL this session has made the handover.
    pub(super) handover_at: Option<Lsn>,
}

impl<'a> StandIns<'a> {
    pub(super) fn new(options: &'a ApplyOptions) -> Self {
        Self {
            options,
            started_at: Instant::now(),
            schedule: Schedule::default(),
            has_handed_over: false,
            handover_at: None,
        }
    }

    /// Prepares the replica's stand-ins for a new session. Returns `None` if the replica has the source's roles, or if its
    /// own role must run all DDL.
    pub(super) async fn start(
        options: &'a ApplyOptions,
        session: &mut Session,
    ) -> Result<Option<Self>, PgError> {
        let Some(upstream) = options.upstream.as_ref().filter(|_| !options.has_owners) else {
            return Ok(None);
        };
        let mut stand_ins = Self::new(options);
        session.prepare_handovers().await?;
        // Fall back to the replica's own role only if no objects were given to stand-ins yet. After
        // that, an error is better than running DDL with more rights.
        if stand_ins.needs_handover(session).await? {
            if let Some(obstacle) = session.stand_in_obstacle().await? {
                let (log, code) = (options.id.as_str(), NO_STAND_INS.code);
                warn!(log, code, "{obstacle}");
                return Ok(None);
            }
            // A superuser's session skips this and needs no source: it transfers each table with code
            // before writing it.
            if !session.is_superuser() && session.owns_table_with_code().await? {
                let mut source = upstream.connect().await?;
                session.hand_over(&options.id, &mut source).await?;
            }
        }
        Ok(Some(stand_ins))
    }

    /// See [`Schedule::after_ddl`].
    pub(super) fn after_ddl(&mut self, urgency: Option<Urgency>) {
        self.schedule.after_ddl(urgency, self.started_at.elapsed());
    }

    /// Returns whether the replica's role still owns the replicated objects, as on a replica of release 0.2.0.
    ///
    /// Such a replica has no record of which objects came from the source. They are therefore matched by name, but only once: a
    /// role could otherwise claim one of the replica's own objects at any time.
    async fn needs_handover(&mut self, session: &mut Session) -> Result<bool, PgError> {
        if !self.has_handed_over {
            self.has_handed_over = session.has_handed_over(&self.options.id).await?;
        }
        Ok(!self.has_handed_over)
    }

    /// Prepares for a statement that is not a `GRANT` or the like. [`Self::refresh`] must follow.
    pub(super) async fn before_ddl(
        &mut self,
        session: &mut Session,
        at: Lsn,
        tag: &str,
        effects: Option<&Effects>,
    ) -> Result<(), PgError> {
        if let Some(upstream) = &self.options.upstream
            && self.needs_handover(session).await?
        {
            let mut source = upstream.connect().await?;
            session.hand_over(&self.options.id, &mut source).await?;
            // The handover matches by name, so it misses altered tables that the source has since renamed or dropped.
            let tables = effects.map(|it| altered_tables(tag, it));
            session
                .transfer_to_replay_role(&tables.unwrap_or_default())
                .await?;
            self.schedule.make_due();
            self.handover_at = Some(at);
        }
        let roles_version = effects.and_then(|it| it.rights.roles_version);
        self.schedule.before_ddl(tag, roles_version);
        Ok(())
    }

    /// Compares the stand-ins with the source's roles if a comparison is due, and returns whether it
    /// ran. A comparison invalidates the session's guards and prepared statements.
    ///
    /// The replica must be able to apply its remaining changes while the source is down, so the stand-ins then stay as
    /// they are.
    pub(super) async fn refresh(&mut self, session: &mut Session) -> Result<bool, PgError> {
        let is_due = self.schedule.is_due(self.started_at.elapsed());
        let Some(upstream) = self.options.upstream.as_ref().filter(|_| is_due) else {
            return Ok(false);
        };
        let comparison = match session.owning_stand_ins().await?.is_empty() {
            true => Comparison::NotNeeded,
            false => match upstream.connect().await {
                Ok(mut source) => self.compare(session, &mut source).await?,
                Err(error) => {
                    let log = self.options.id.as_str();
                    warn!(log, %error, "cannot compare the replica's stand-in roles with the source");
                    Comparison::SourceUnreachable
                }
            },
        };
        self.schedule
            .after_comparison(comparison, self.started_at.elapsed());
        Ok(matches!(comparison, Comparison::Done { .. }))
    }

    async fn compare(
        &mut self,
        session: &mut Session,
        source: &mut Connection,
    ) -> Result<Comparison, PgError> {
        // A table with code may have been written before any DDL.
        if self.needs_handover(session).await? {
            session.hand_over(&self.options.id, source).await?;
        }
        let roles_version = roles_version(source).await?;
        session.align_stand_ins(source, None).await?;
        Ok(Comparison::Done { roles_version })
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
        session.align_stand_ins(&mut source, Some(&claim)).await?;
        setup
            .memberships
            .extend(roles.iter().map(|it| stand_in(it)));
        Ok(())
    }
}
