//! Plans the publication and DDL capture for `pg2pulsar`, so that its topic holds what the Go
//! version would write.
//!
//! Unlike `source add`, this publishes tables without a replica identity. PostgreSQL then rejects
//! UPDATE and DELETE on them, as it does with the Go version. The agent warns about each such
//! table.

use pgcapture_actors::postgres::{
    Connection, PgError, catalog,
    ddl::{CREATE_EXTENSION, DdlRecorder, can_create_extension, ddl_capture, dry_run, publish_ddl},
};
use pgcapture_engine::{
    codes::source,
    decode::plugin::Plugin,
    tables::coverage::{Coverage, MissingReason, create_publication, create_publication_for_all},
};

use super::{Definition, SourcePlan};

impl SourcePlan {
    /// Completes the plan with the Go version's defaults. The plan already has the statements of `found`.
    pub(super) async fn plan_go_defaults(
        &mut self,
        connection: &mut Connection,
        role: &str,
        definition: &Definition,
        plugin: Plugin,
        mut found: catalog::SourcePlan,
    ) -> Result<(), PgError> {
        let name = &definition.publication;
        self.publishes_all = found.publication.as_ref().is_some_and(|it| it.all_tables);
        let mut publication = None;
        // pglogical sends its replication set regardless of the publication's contents.
        if self.creates_publication && plugin == Plugin::Pgoutput {
            if definition.tables.is_empty() {
                let for_all = create_publication_for_all(name);
                self.publishes_all = dry_run(connection, &for_all).await?.is_none();
                publication = self.publishes_all.then_some(for_all);
            } else {
                include_keyless(&mut found.coverage);
                let tables: Vec<_> = found.coverage.publishable().cloned().collect();
                publication = Some(create_publication(name, &tables));
            }
        }
        if let Some((planned, publication)) = self.sql.first_mut().zip(publication) {
            *planned = publication;
        }
        if self.creates_publication && self.publishes_all {
            self.patterns.clear();
            self.passed("all tables are captured, including those created later");
        } else {
            self.check_tables(&found.coverage, found.publication.as_ref(), role);
            self.tolerate(&source::IDENTITY_MISSING);
        }
        if self.plan_extension(connection, name).await? {
            return Ok(());
        }
        self.plan_ddl(connection, definition, &found).await
    }

    /// Plans creating the Go version's extension if the server has it, and returns whether it did.
    ///
    /// The Go version creates the extension at every start, which would fail if pgcapture's event
    /// triggers were installed.
    async fn plan_extension(
        &mut self,
        connection: &mut Connection,
        publication: &str,
    ) -> Result<bool, PgError> {
        let is_needed = (self.creates_publication || self.publishes_all)
            && ddl_capture(connection, publication).await?.recorder == DdlRecorder::Disabled;
        if !is_needed || !can_create_extension(connection).await? {
            return Ok(false);
        }
        let publish = (!self.publishes_all).then(|| publish_ddl(publication));
        let statements = std::iter::once(CREATE_EXTENSION.to_owned()).chain(publish);
        let before_slot = self.sql.len() - usize::from(self.creates_slot);
        self.sql.splice(before_slot..before_slot, statements);
        self.passed("DDL is captured by the pgcapture extension");
        Ok(true)
    }
}

fn include_keyless(coverage: &mut Coverage) {
    for missing in &mut coverage.missing {
        if missing.reason == MissingReason::NoIdentity {
            missing.reason = MissingReason::NotPublished;
        }
    }
}
