//! A `pg_dump` archive of the source's schema at a snapshot.

use std::{io::Write as _, path::Path, time::Duration};

use pgcapture_engine::apply::initial_copy::{
    ColumnTemplates, GuardedEntries, KeyOrder, choose, choose_all, standard_statements,
    with_column_order, with_optional_schemas, without_column_versions, without_tablespaces,
};
use tempfile::{NamedTempFile, TempPath};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use super::{
    CopyError, Plan, Section, key_order,
    programs::{Programs, run},
    session::{self, APPLICATION_NAME},
};
use crate::postgres::{Config, Connection, PgError, dump::LOCK_TIMEOUT};

/// How long one run of `pg_dump` waits for locks, while it holds those of other tables. This is below the default
/// `deadlock_timeout`, so that in a deadlock with a migration `pg_dump` fails first.
const LOCK_WAIT: Duration = Duration::from_millis(750);

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
const LOCK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Options that omit the parts restored only with the whole schema. Privileges and owners refer to
/// roles of another server.
const PARTIAL_SCHEMA_OPTIONS: [&str; 4] = [
    "--no-owner",
    "--no-privileges",
    "--no-comments",
    "--no-tablespaces",
];

/// A schema archive with the list of entries to restore. Dropping it deletes its files.
#[derive(Debug)]
pub struct Archive {
    programs: Programs,
    file: TempPath,
    list: TempPath,
    key_order: KeyOrder,
    is_whole: bool,
    lacks_superuser: bool,
    missing_tablespaces: Vec<String>,
    optional_schemas: Vec<String>,
}

impl Archive {
    /// Dumps the schema with `pg_dump`, in the exported snapshot named `snapshot`. `source` must read
    /// that snapshot too.
    ///
    /// # Errors
    ///
    /// Fails if `pg_dump` or `pg_restore` fails. The error includes the program's output.
    pub async fn read(
        programs: Programs,
        config: &Config,
        source: &mut Connection,
        snapshot: &str,
        plan: &Plan,
    ) -> Result<Self, CopyError> {
        let file = temporary()?.into_temp_path();
        let name = format!("{APPLICATION_NAME}/{}", source.backend_pid());
        let config = config.clone().with_application_name(name);
        // `pg_dump` would otherwise act as the role that the database sets.
        let role = source
            .query_value("SELECT current_setting('role')", &[])
            .await;
        let role: String = role.map_err(CopyError::on_source("read the session's role"))?;
        run_dump(&config, || {
            let mut dump = dump_command(&programs, &config, snapshot, plan, &file);
            dump.arg(format!("--role={role}"));
            dump
        })
        .await?;
        let mut list = programs.command("pg_restore");
        list.arg("--list").arg(&file);
        let list = run("pg_restore", list).await?;
        let chosen = match plan.is_whole {
            true => choose_all(&list, plan.has_extension_comments),
            false => choose(&list, &plan.needed),
        };
        let key_order = key_order::read(source).await;
        let key_order = key_order.map_err(CopyError::on_source("list the indexes and keys"))?;
        let mut list = temporary()?;
        let written = list.write_all(key_order.sorted(&chosen).as_bytes());
        written.map_err(|source| CopyError::Io {
            action: "write the list of objects to restore".to_owned(),
            source,
        })?;
        let list = list.into_temp_path();
        Ok(Self {
            programs,
            file,
            list,
            key_order,
            is_whole: plan.is_whole,
            lacks_superuser: plan.lacks_superuser,
            missing_tablespaces: plan.missing_tablespaces.clone(),
            optional_schemas: plan.optional_schemas.clone(),
        })
    }

    /// Returns the SQL of a section. `pre-data` creates the tables, and `post-data` creates the
    /// objects that are added after the rows are loaded.
    pub async fn section(
        &self,
        name: &str,
        guarded: &GuardedEntries,
        templates: &ColumnTemplates,
    ) -> Result<Section, CopyError> {
        let mut command = self.programs.command("pg_restore");
        command.arg(format!("--section={name}"));
        if !self.is_whole {
            command.args(PARTIAL_SCHEMA_OPTIONS);
        }
        if !guarded.is_empty() {
            // Adds the catalog and the OID to the heading of each entry.
            command.arg("--verbose");
        }
        command.arg("--use-list").arg(&self.list);
        command.arg("--file=-").arg(&self.file);
        let mut script = run("pg_restore", command).await?;
        if name == "post-data" {
            script = self.key_order.with_references(&script);
        }
        if script.contains("pg_attver=") {
            script = without_column_versions(&script);
        }
        if name == "pre-data" && !self.optional_schemas.is_empty() {
            script = with_optional_schemas(&script, &self.optional_schemas);
        }
        let script = without_tablespaces(&standard_statements(&script), &self.missing_tablespaces);
        Ok(Section::of(
            with_column_order(script, templates),
            guarded,
            self.lacks_superuser,
        ))
    }
}

/// Runs `pg_dump`, and repeats it while a migration holds a lock.
async fn run_dump(config: &Config, command: impl Fn() -> Command) -> Result<(), CopyError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let mut was_cancelled = false;
        let watch = async {
            if let Err(error) = cancel_lock_wait(config, &mut was_cancelled).await {
                tracing::warn!(%error, "cannot check whether pg_dump is waiting for a lock");
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            result = run("pg_dump", command()) => result,
            never = watch => never,
        };
        match result {
            Err(CopyError::Program { output, .. })
                if (was_cancelled || output.contains("IN ACCESS SHARE MODE"))
                    && Instant::now() < deadline =>
            {
                sleep(LOCK_RETRY_DELAY).await;
            }
            result => return result.map(drop),
        }
    }
}

/// Cancels the statement of `pg_dump` once it has waited for [`LOCK_WAIT`] or is in a deadlock. Its own timeout covers only
/// tables, but it also waits for views and sequences.
async fn cancel_lock_wait(config: &Config, was_cancelled: &mut bool) -> Result<(), PgError> {
    let waiting = format!(
        "SELECT pid FROM pg_stat_activity WHERE application_name = $1 AND wait_event_type = 'Lock' \
         AND (clock_timestamp() - query_start > '{} ms' \
          OR EXISTS (SELECT FROM unnest(pg_blocking_pids(pid)) holder WHERE pid = ANY (pg_blocking_pids(holder))))",
        LOCK_WAIT.as_millis()
    );
    sleep(LOCK_POLL_INTERVAL).await;
    let mut connection = session::connect(config).await?;
    loop {
        let pids: Vec<i32> = connection
            .query_column(&waiting, &[&config.application_name()])
            .await?;
        if let Some(pid) = pids.first() {
            *was_cancelled = true;
            return connection
                .execute("SELECT pg_cancel_backend($1)", &[pid])
                .await;
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

fn dump_command(
    programs: &Programs,
    config: &Config,
    snapshot: &str,
    plan: &Plan,
    file: &Path,
) -> Command {
    let mut config = config.clone();
    let password = config.take_password();
    let mut dump = programs.command("pg_dump");
    if let Some(password) = password {
        dump.env("PGPASSWORD", password.expose());
    }
    dump.args([
        "--format=custom",
        "--schema-only",
        "--encoding=UTF8",
        "--exclude-schema=pgcapture",
    ]);
    dump.args([
        "--no-publications",
        "--no-subscriptions",
        // The replica's major version may have more reserved words.
        "--quote-all-identifiers",
    ]);
    if !plan.has_labels {
        dump.arg("--no-security-labels");
    }
    dump.arg(format!("--lock-wait-timeout={}", LOCK_WAIT.as_millis()));
    dump.arg(format!("--snapshot={snapshot}"));
    // pg_dump locks every table that is not excluded.
    dump.args(
        plan.unreadable
            .iter()
            .map(|name| format!("--exclude-table={name}")),
    );
    dump.arg("--file").arg(file);
    dump.arg(format!("--dbname={}", config.redacted()));
    dump
}

fn temporary() -> Result<NamedTempFile, CopyError> {
    let file = tempfile::Builder::new()
        .prefix("pgcapture-copy-")
        .tempfile();
    file.map_err(|source| CopyError::Io {
        action: "create a temporary file for the schema".to_owned(),
        source,
    })
}
