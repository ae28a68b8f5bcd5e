//! Enables or disables DDL capture for a source.
//!
//! Only the source's database shows whether DDL is captured. The cluster state stores whether that is required.

use std::sync::Arc;

use jiff::Timestamp;
use pgcapture_actors::{
    causes::with_causes,
    postgres::{
        Connection, PgError, Replication,
        catalog::pglogical::{mirror, release_ddl_sql, selection_of_slot},
        ddl::{
            DdlCapture, DdlRecorder, INSTALL, REMOVE, change_ddl_capture, ddl_capture,
            install_with_source, publish_ddl,
        },
        quote_ident,
    },
};
use pgcapture_engine::{
    cluster::{PROTOCOL_JOB_SPECS, Source},
    codes,
};

use super::{
    SourceError, Sources,
    objects::first_line,
    setup_lock::{DDL_WAIT_MAX, lock_ddl_capture},
};

const PARTLY_REMOVED: &str =
    "DDL is no longer captured, but the tables and functions for that remain";

impl Sources {
    /// Fails unless the DDL of an existing source is captured.
    pub(super) async fn require_ddl_capture(&self, source: &Source) -> Result<(), SourceError> {
        let config = self.connection_of(source)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        let now = ddl_capture(&mut connection, &source.publication).await?;
        if now.recorder != DdlRecorder::Disabled && now.is_published {
            return Ok(());
        }
        let name = &source.name;
        Err(SourceError::Checks {
            error_code: &codes::source::DDL_MISSING,
            text: format!("source {name} already exists, and its DDL is not captured"),
            next: format!("pgcapture source ddl install {name}"),
        })
    }

    /// Records whether the source's agent must warn while DDL is not captured.
    pub(super) async fn set_ddl_required(
        &self,
        name: &str,
        is_required: bool,
    ) -> Result<(), SourceError> {
        if is_required {
            self.wait_for_protocol(PROTOCOL_JOB_SPECS).await;
        }
        let change = self
            .consensus
            .state()
            .borrow()
            .set_ddl_required(name, is_required);
        self.change_spec(change).await
    }

    /// Installs or removes DDL capture and returns the SQL statements. With `dry_run`, does not run
    /// them.
    ///
    /// # Errors
    ///
    /// Fails if the source's role lacks the privileges, or if others still need the objects to be
    /// removed.
    pub async fn set_ddl_capture(
        &self,
        name: &str,
        captured: bool,
        dry_run: bool,
    ) -> Result<Vec<String>, SourceError> {
        let source = self.get(name)?;
        let config = self.connection_of(&source)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        if !dry_run {
            lock_ddl_capture(&mut connection, DDL_WAIT_MAX).await?;
        }
        let now = ddl_capture(&mut connection, &source.publication).await?;
        // Done first, because the command may find nothing to remove, or objects that others still use.
        if !captured && !dry_run && now.captured_by() == DdlRecorder::Disabled {
            self.set_ddl_required(name, false).await?;
        }
        let mut transactions = match captured {
            true => vec![installing(now, &source.publication, dry_run)],
            false => removing(now, &source)?,
        };
        transactions.retain(|statements| !statements.is_empty());
        if let Some(first) = transactions.first_mut().filter(|_| !captured)
            && let Some(set) = selection_of_slot(&mut connection, &source.slot)
                .await?
                .and_then(|it| it.set)
        {
            first.insert(0, release_ddl_sql(&set));
        }
        // The client prints the whole list between BEGIN and COMMIT, so only the inner boundaries are needed.
        let sql = transactions.join(&"COMMIT; BEGIN".to_owned());
        if dry_run || sql.is_empty() {
            return Ok(sql);
        }
        let mut result = Ok(());
        for (index, statements) in transactions.iter().enumerate() {
            for statement in statements {
                tracing::info!(
                    source = name,
                    sql = first_line(statement),
                    "changing DDL capture"
                );
            }
            match change_ddl_capture(&mut connection, &statements.join(";\n")).await {
                Ok(()) => {}
                Err(error) if index == 0 => {
                    return Err(refused(&error, name, captured, "nothing was changed"));
                }
                Err(error) => result = Err(refused(&error, name, captured, PARTLY_REMOVED)),
            }
        }
        if !captured {
            self.set_ddl_required(name, false).await?;
        }
        mirror(&mut connection, &source.slot, &source.publication).await?;
        // Notify the replicas, whose own polling misses periods without DDL capture that are short or fall in a pause.
        let state = Arc::clone(&self.consensus.state().borrow());
        for follower in state.followers.values().filter(|it| it.source == name) {
            if now.captured_by() == DdlRecorder::Disabled {
                self.observe_ddl_capture(&follower.name, false).await?;
            }
            self.observe_ddl_capture(&follower.name, captured).await?;
        }
        result.map(|()| sql)
    }

    /// Records for a logical replica whether its source's DDL is captured now.
    pub(crate) async fn observe_ddl_capture(
        &self,
        replica: &str,
        is_captured: bool,
    ) -> Result<(), SourceError> {
        let now = format!("{:.0}", Timestamp::now());
        let change =
            self.consensus
                .state()
                .borrow()
                .observe_ddl_capture(replica, is_captured, &now);
        self.change_spec(change).await
    }
}

/// Returns the statements that install or repair DDL capture. A new installation is removed with the last source, unless an
/// administrator runs the printed statements, because the source's role may be unable to remove that one.
fn installing(now: DdlCapture, publication: &str, is_printed: bool) -> Vec<String> {
    let mut sql = Vec::new();
    if now.recorder != DdlRecorder::Extension {
        sql.push(match is_printed || now.has_functions {
            true => INSTALL.clone(),
            false => install_with_source(),
        });
    }
    if !now.is_published {
        sql.push(publish_ddl(publication));
    }
    sql
}

/// Returns the statements that remove DDL capture, grouped by transaction.
fn removing(now: DdlCapture, source: &Source) -> Result<Vec<Vec<String>>, SourceError> {
    let conflict = |text: &str, next: String| SourceError::Checks {
        error_code: &codes::node::CONFLICT,
        text: text.to_owned(),
        next,
    };
    match now.recorder {
        DdlRecorder::Disabled if !now.has_functions => Ok(Vec::new()),
        DdlRecorder::Extension => Err(conflict(
            "the pgcapture extension records this database's DDL, and this command does not remove it",
            "if the extension is no longer needed, run: DROP EXTENSION pgcapture;".to_owned(),
        )),
        DdlRecorder::Disabled | DdlRecorder::Triggers if now.is_shared => Err(conflict(
            "another publication in this database includes pgcapture.ddl_logs and may be in use",
            format!(
                "remove the table from that publication first; or, to disable DDL capture for this source \
                 only, run: ALTER PUBLICATION {} DROP TABLE pgcapture.ddl_logs;",
                quote_ident(&source.publication)
            ),
        )),
        DdlRecorder::Disabled | DdlRecorder::Triggers => {
            Ok(REMOVE.iter().map(|script| vec![script.clone()]).collect())
        }
    }
}

fn refused(error: &PgError, name: &str, captured: bool, outcome: &str) -> SourceError {
    let print = if captured {
        format!("`pgcapture source ddl install {name} --print`")
    } else {
        format!("`pgcapture source ddl remove {name} --print`")
    };
    SourceError::Checks {
        error_code: &codes::source::DDL_MISSING,
        text: format!("{outcome}: {}", with_causes(error)),
        next: match error.is_lock_conflict() {
            true => "run the command again when long transactions have ended, such as pg_dump or a replica's initial copy".to_owned(),
            false => format!("ask a database administrator to run the SQL that this command prints: {print}"),
        },
    }
}
