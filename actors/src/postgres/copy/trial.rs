//! Restores the whole schema without rows in a transaction that is rolled back, to find a statement
//! that the initial copy would fail on, or an object that it would change.

use pgcapture_engine::{
    apply::{
        fallback::is_transient,
        schema::{Difference, Schema},
    },
    codes::initial_copy as codes,
};

use super::{
    Archive, CopyError, Plan, Programs, Scope, Section, Target, session, target::SETTINGS, whole,
};
use crate::postgres::{Config, Connection, PgError, schema};

#[derive(Debug)]
pub struct TrialFindings {
    /// The privileges that the role would lack on the restored tables.
    pub missing_privileges: Vec<String>,
    /// The differences between the source's schema and the restored one.
    pub differences: Result<Vec<Difference>, CopyError>,
}

/// The source's schema in the snapshot of the trial.
struct SourceSchema {
    schema: Schema,
    /// Whether the schema changed while it was read. Definitions are printed from the latest catalog,
    /// so a concurrent migration makes the comparison inconclusive.
    has_changed: bool,
}

/// The source's schema, ready for a trial restore.
#[derive(Debug)]
pub(in crate::postgres) struct TrialRestore {
    /// Has the open transaction whose snapshot `pg_dump` used.
    source: Connection,
    plan: Plan,
    archive: Archive,
}

impl TrialRestore {
    /// Dumps the schema. `replica` must not be in a transaction.
    pub(in crate::postgres) async fn prepare(
        config: &Config,
        publication: &str,
        replica: &mut Connection,
    ) -> Result<Self, CopyError> {
        let snapshot = export_snapshot(config).await;
        let (mut source, snapshot) = snapshot.map_err(CopyError::on_source("take a snapshot"))?;
        let scope = Scope {
            publication: publication.to_owned(),
            tables: Vec::new(),
            is_whole: true,
        };
        let mut plan = Plan::of(&mut source, &scope).await?;
        plan.adapt(&mut source, replica).await?;
        let programs = Programs::find(source.server_version()).await?;
        let archive = Archive::read(programs, config, &mut source, &snapshot, &plan).await?;
        Ok(Self {
            source,
            plan,
            archive,
        })
    }

    /// Restores the schema in the open transaction of `replica`, and rolls that back. `privileges` is the query for
    /// the missing privileges.
    ///
    /// # Errors
    ///
    /// [`codes::SCHEMA_REJECTED`] for the first statement that fails. The trial cannot continue with
    /// savepoints, because `guarded/install.sql` finds new objects by the top-level transaction ID.
    pub(in crate::postgres) async fn run(
        mut self,
        replica: Connection,
        privileges: &str,
    ) -> Result<TrialFindings, CopyError> {
        let mut target = Target {
            connection: replica,
        };
        let [tables, indexes] = self.sections(&mut target).await?;
        let corrections = self.plan.corrections(&mut self.source).await?;
        let public = self.plan.public_schema_sql(&mut self.source).await?;
        // This releases the source's snapshot and locks before the slow part.
        let expected = read_last(self.source).await;
        let restored = async {
            execute(&mut target, SETTINGS, "the session's settings").await?;
            restore(&mut target, &tables).await?;
            execute(
                &mut target,
                &corrections,
                "a definition that pg_dump does not keep",
            )
            .await?;
            execute(&mut target, &public, "the grants of schema public").await?;
            restore(&mut target, &indexes).await?;
            let missing = target.connection.query_column(privileges, &[]).await;
            Ok(TrialFindings {
                missing_privileges: missing
                    .map_err(CopyError::on_target("inspect the restored schema"))?,
                differences: differences(expected, &mut target.connection).await,
            })
        };
        let restored: Result<TrialFindings, CopyError> = restored.await;
        let undone = target.connection.batch_execute("ROLLBACK").await;
        let findings = restored?;
        undone.map_err(CopyError::on_target("roll back"))?;
        Ok(findings)
    }

    async fn sections(&mut self, target: &mut Target) -> Result<[Section; 2], CopyError> {
        let (source, archive) = (&mut self.source, &self.archive);
        // As in the initial copy, check the archive's own snapshot for code that would run as a superuser.
        let mut obstacles = whole::obstacles(source, &mut target.connection, &self.plan)
            .await?
            .errors;
        obstacles.retain(|it| it.error_code().code != codes::REFERS_TO_UNCAPTURED.code);
        if let Some(obstacle) = obstacles.pop() {
            return Err(obstacle);
        }
        let guarded = target.guarded_entries(source, &self.plan).await?;
        let templates = target.column_templates(source).await?;
        Ok([
            archive.section("pre-data", &guarded, &templates).await?,
            archive.section("post-data", &guarded, &templates).await?,
        ])
    }
}

/// Unlike the snapshot of a copy, this one has no position, so it needs no slot and waits for no transaction.
async fn export_snapshot(config: &Config) -> Result<(Connection, String), PgError> {
    let mut source = session::connect(config).await?;
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL search_path = ''";
    source.batch_execute(begin).await?;
    let name = source.query_value("SELECT pg_export_snapshot()", &[]);
    let name = name.await?;
    Ok((source, name))
}

/// Reads the schema, and ends the session.
async fn read_last(mut source: Connection) -> Result<SourceSchema, PgError> {
    let before = schema::fingerprint(&mut source).await?;
    let schema = schema::read(&mut source, schema::Scope::Whole).await?;
    source.batch_execute("ROLLBACK").await?;
    let has_changed = schema::fingerprint(&mut source).await? != before;
    Ok(SourceSchema {
        schema,
        has_changed,
    })
}

async fn differences(
    expected: Result<SourceSchema, PgError>,
    replica: &mut Connection,
) -> Result<Vec<Difference>, CopyError> {
    let expected = expected.map_err(CopyError::on_source("read the schema"))?;
    let compared = async {
        let restored = schema::read(replica, schema::Scope::Whole).await?;
        schema::compare_in_transaction(&expected.schema, &restored, replica).await
    };
    let differences = compared
        .await
        .map_err(CopyError::on_target("compare the restored schema"))?;
    if expected.has_changed && !differences.is_empty() {
        return Err(CopyError::check(
            &codes::SCHEMA_CHANGED,
            "the source's schema changed during the trial".to_owned(),
        ));
    }
    Ok(differences)
}

async fn restore(target: &mut Target, section: &Section) -> Result<(), CopyError> {
    for statement in &section.statements {
        execute(target, &statement.sql, &statement.label).await?;
    }
    Ok(())
}

async fn execute(target: &mut Target, sql: &str, label: &str) -> Result<(), CopyError> {
    match target.connection.batch_execute(sql).await {
        Err(PgError::Server(error)) if !is_transient(&error.sqlstate) => {
            let text = format!("the new database rejects {label}: {error}");
            Err(CopyError::check(&codes::SCHEMA_REJECTED, text))
        }
        result => result.map_err(CopyError::on_target("restore the schema")),
    }
}
