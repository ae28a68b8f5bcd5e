//! Removes a source, even if its database no longer exists.
//!
//! Objects are dropped where possible. If the database cannot be reached in time, the error lists
//! the remaining objects and the ways to proceed. A slot that another installation has taken over
//! is left to that installation.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    causes::with_causes,
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::{self, mark_slot_sql},
        ddl::unrecorded,
        quote_ident, quote_literal,
        wal::finish_replacement,
    },
};
use pgcapture_engine::{
    cluster::{Command, Source},
    codes::{source as codes, source_ddl::NOT_REMOVED},
    log::backend::LogBackend,
    slot::mark::SlotMark,
    tables::spares::spare_names,
};
use tokio::time::timeout;

use super::{
    SourceError, Sources,
    objects::{self, CreatedObjects},
};

/// Time limit for each step of removing a source's objects from its database.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for removing DDL capture, which may first wait for another command and for open transactions.
const DDL_DROP_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for marking the slot as released. It is short because the mark is best effort.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Describes what happens to the slot and the publication.
fn database_actions(source: &Source, keep_slot: bool) -> Vec<String> {
    if keep_slot {
        let slot = &source.slot;
        return vec![format!(
            "leave slot {slot} in PostgreSQL, where it continues to retain WAL"
        )];
    }
    let mut actions = vec![format!("drop slot {}", source.slot)];
    if source.owns_publication {
        actions.push(format!("drop publication {}", source.publication));
    }
    actions
}

impl Sources {
    /// Describes what [`Self::detach`] and [`Self::forget`] will do.
    ///
    /// # Errors
    ///
    /// Returns [`pgcapture_engine::cluster::Rejection::UnknownSource`] if the source does not exist.
    pub fn removal_plan(&self, name: &str, keep_slot: bool) -> Result<Vec<String>, SourceError> {
        let source = self.get(name)?;
        let log = self.consensus.state().borrow().log_backend(name).clone();
        let mut actions = Vec::new();
        if source.has_database() {
            actions.push(format!("stop the agent of source {name}"));
            actions.extend(database_actions(&source, keep_slot));
            if !keep_slot {
                let what = "drop the event triggers that record DDL, unless another source uses them or an \
                            administrator installed them";
                actions.push(what.to_owned());
            }
        }
        actions.push(format!("remove the consumers of stream {}", source.stream));
        actions.push(match log {
            LogBackend::Embedded => format!("remove the change log of stream {}", source.stream),
            topic @ (LogBackend::Pulsar(_) | LogBackend::Followed(_)) => {
                format!("leave {topic} unchanged")
            }
        });
        Ok(actions)
    }

    /// Stops the agent and drops the slot, the publication and unused DDL capture. The source stays in the
    /// cluster state, paused.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be dropped in time. The error lists what remains and how to
    /// proceed. The source is restored to its previous state, unless its slot was dropped.
    pub async fn detach(&self, name: &str, keep_slot: bool) -> Result<Source, SourceError> {
        let before = self.get(name)?;
        // Removing a source during a switchover would leave the write fence in place. With
        // `keep_slot`, the user has asked to leave the database as it is.
        if !keep_slot {
            self.consensus.state().borrow().check_not_switching(name)?;
        }
        let source = self.set_paused(name, true).await?;
        if !source.has_database() {
            return Ok(source);
        }
        if keep_slot {
            self.release_slot(&source).await;
            return Ok(source);
        }
        let config = match self.drop_slot(&source).await {
            Ok(config) => config,
            Err(error) => {
                let (name, paused) = (name.to_owned(), before.paused);
                self.consensus
                    .propose(Command::SetPaused { name, paused })
                    .await?;
                return Err(not_dropped(&error, &source));
            }
        };
        if source.owns_publication || !in_time(self.shares_publication(&config, &source)).await? {
            drop_remaining_objects(&config, &source).await?;
        }
        Ok(source)
    }

    /// Returns whether another source reads the same publication of the same database, and so still needs its DDL capture.
    async fn shares_publication(
        &self,
        config: &Config,
        source: &Source,
    ) -> Result<bool, SourceError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let sources = state.sources.values();
        let others =
            sources.filter(|it| it.name != source.name && it.publication == source.publication);
        let slots: Vec<String> = others.map(|it| it.slot.clone()).collect();
        if slots.is_empty() {
            return Ok(false);
        }
        let mut connection = Connection::connect(config, Replication::Off).await?;
        Ok(catalog::has_any_slot(&mut connection, &slots).await?)
    }

    /// Drops the slot if the whole removal is likely to succeed. Returns the connection settings.
    async fn drop_slot(&self, source: &Source) -> Result<Config, SourceError> {
        let config = self.connection_of(source)?;
        in_time(self.check_removable(&config, source)).await?;
        let slot = CreatedObjects {
            slot: Some(&source.slot),
            ..CreatedObjects::default()
        };
        in_time(objects::drop_objects(&config, &slot)).await?;
        Ok(config)
    }

    async fn check_removable(&self, config: &Config, source: &Source) -> Result<(), SourceError> {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        let past =
            catalog::slot_history(&mut connection, &source.slot, &source.publication).await?;
        let comment = past.comment.as_deref();
        if let Some(other) = SlotMark::other_owner(comment, self.cluster, &source.slot) {
            return Err(SourceError::Postgres {
                error_code: &codes::FOREIGN_SLOT,
                text: format!(
                    "installation {other} of pgcapture has taken over slot {}",
                    source.slot
                ),
            });
        }
        if source.owns_publication {
            check_droppable(&mut connection, &source.publication).await?;
        }
        Ok(())
    }

    /// Finishes any interrupted replacement of the slot, and marks the slot as released in the
    /// database, so that any installation may take it.
    ///
    /// If that fails, the slot stays marked as ours, and other installations must take it over
    /// explicitly.
    async fn release_slot(&self, source: &Source) {
        let mark = self.slot_mark(&source.slot, true);
        let left = async {
            let config = self.connection_of(source)?;
            mark_released(&config, source, &mark).await?;
            Ok::<_, SourceError>(())
        };
        match timeout(RELEASE_TIMEOUT, left).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(source = source.name, %error, "the slot was kept, but may still be marked as \
                     owned by this installation");
            }
            Err(_elapsed) => {
                tracing::warn!(
                    source = source.name,
                    "the database is not responding; its slot was kept"
                );
            }
        }
    }

    /// Removes a detached source from the cluster state, and deletes its change log and its
    /// password.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Store`] if the state or the files cannot be updated.
    pub async fn forget(&self, source: &Source) -> Result<(), SourceError> {
        let name = source.name.clone();
        self.consensus
            .propose(Command::RemoveSource { name })
            .await?;
        let store = |error: std::io::Error| SourceError::Store {
            text: format!("cannot remove the source's files: {error}"),
        };
        let is_former = |epoch| self.is_former_log(&source.name, epoch);
        let removed = self.logs.remove_former(&source.name, is_former).await;
        removed.map_err(|error| store(std::io::Error::other(error)))?;
        let forgotten = self.secrets.forget(&source.name, source.password.as_ref());
        forgotten.map_err(store)?;
        tracing::info!(source = source.name, slot = source.slot, "removed a source");
        Ok(())
    }
}

/// Drops the publication and DDL capture of a source whose slot is gone.
async fn drop_remaining_objects(config: &Config, source: &Source) -> Result<(), SourceError> {
    if source.owns_publication {
        let publication = CreatedObjects {
            publication: Some(&source.publication),
            ..CreatedObjects::default()
        };
        let dropped = in_time(objects::drop_objects(config, &publication)).await;
        dropped.map_err(|error| publication_remains(&error, source))?;
    }
    let ddl_capture = CreatedObjects {
        ddl_capture: Some(&source.publication),
        ..CreatedObjects::default()
    };
    let dropping = Box::pin(async {
        if !source.owns_publication {
            objects::release_ddl_capture(config, &source.publication).await?;
        }
        objects::drop_objects(config, &ddl_capture).await
    });
    let cause = match timeout(DDL_DROP_TIMEOUT, dropping).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => with_causes(&error),
        Err(_elapsed) => format!(
            "removing DDL capture took more than {} s, which slow event triggers can cause",
            DDL_DROP_TIMEOUT.as_secs()
        ),
    };
    Err(ddl_capture_remains(&cause, source))
}

async fn in_time<T>(step: impl Future<Output = Result<T, SourceError>>) -> Result<T, SourceError> {
    let result = timeout(DROP_TIMEOUT, Box::pin(step)).await;
    result.map_err(|_| SourceError::Postgres {
        error_code: &codes::UNREACHABLE,
        text: format!(
            "the database did not respond within {} s, or an open transaction has locked the publication",
            DROP_TIMEOUT.as_secs()
        ),
    })?
}

/// Checks that the publication can be dropped, by dropping it in a transaction that is rolled back. A removal that
/// failed after dropping the slot would leave the source with a gap.
async fn check_droppable(connection: &mut Connection, publication: &str) -> Result<(), PgError> {
    let sql = catalog::drop_publication_sql(connection, publication).await?;
    match connection
        .batch_execute(&format!("BEGIN; {sql}; ROLLBACK"))
        .await
    {
        Err(error) if error.is_catalog_conflict() => connection.batch_execute("ROLLBACK").await,
        result => result,
    }
}

async fn mark_released(config: &Config, source: &Source, mark: &SlotMark) -> Result<(), PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let past = catalog::slot_history(&mut connection, &source.slot, &source.publication).await?;
    if SlotMark::other_owner(past.comment.as_deref(), mark.installation, &source.slot).is_some() {
        return Ok(());
    }
    finish_replacement(config, &mut connection, &source.slot).await?;
    if source.owns_publication {
        let sql = unrecorded(&mut connection, mark_slot_sql(&source.publication, mark)).await?;
        connection.batch_execute(&sql).await?;
    }
    Ok(())
}

fn publication_remains(error: &SourceError, source: &Source) -> SourceError {
    SourceError::Checks {
        error_code: error.error_code(),
        text: format!(
            "{}; slot {} was dropped, but publication {} may still exist, and the source stays paused",
            with_causes(error),
            source.slot,
            source.publication
        ),
        next: "remove the cause and run the command again".to_owned(),
    }
}

fn ddl_capture_remains(cause: &str, source: &Source) -> SourceError {
    let Source { name, slot, .. } = source;
    SourceError::Checks {
        error_code: &NOT_REMOVED,
        text: format!(
            "{cause}; slot {slot} was dropped, but pgcapture's event triggers and the schema pgcapture may still \
             exist, and the source stays paused"
        ),
        next: format!(
            "run the command again when the cause has ended. If the cause is permanent, first let an administrator \
             run the SQL printed by `pgcapture source ddl remove {name} --print`. To leave these objects in the \
             database, run `pgcapture source rm {name} --keep-slot --yes`"
        ),
    }
}

/// Builds an error that lists the objects left on the server and the ways to proceed.
fn not_dropped(error: &SourceError, source: &Source) -> SourceError {
    let Source {
        name,
        slot,
        publication,
        owns_publication,
        ..
    } = source;
    let error_code = error.error_code();
    let keep = format!("`pgcapture source rm {name} --keep-slot --yes`");
    if error_code == &codes::FOREIGN_SLOT {
        return SourceError::Checks {
            error_code,
            text: error.to_string(),
            next: format!("leave the slot to that installation: {keep}"),
        };
    }
    let (mut left, mut drop) = (
        format!("slot {slot}"),
        format!("SELECT pg_drop_replication_slot({});", quote_literal(slot)),
    );
    if *owns_publication {
        left.push_str(&format!(" and publication {publication}"));
        drop.push_str(&format!(" DROP PUBLICATION {};", quote_ident(publication)));
        let spares = spare_names(publication);
        let spares: Vec<_> = spares.iter().map(|name| quote_ident(name)).collect();
        if !spares.is_empty() {
            drop.push_str(&format!(
                " DROP PUBLICATION IF EXISTS {};",
                spares.join(", ")
            ));
        }
    }
    let next = if error_code == &codes::DATABASE_MISSING {
        format!(
            "if the database was renamed, it still has the slot, so correct the source's URL and retry. If it was \
             dropped, its slots are gone; remove only the source: {keep}"
        )
    } else {
        format!(
            "remove the cause and retry. To remove only the source now, run: {keep}; the server \
             then retains WAL for the slot until you run this on it: {drop}"
        )
    };
    SourceError::Checks {
        error_code,
        text: format!(
            "{}; {left} may still exist, and the source is unchanged",
            with_causes(error)
        ),
        next,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_removal_lists_the_leftover_objects_and_the_next_steps() {
        let definition = super::super::tests::definition_at("postgres://me@db/shop".to_owned());
        let source = definition.into_record(pgcapture_engine::lsn::PgTime(0), true);
        let reported = |error_code| {
            let text = "cannot connect".to_owned();
            let error = SourceError::Postgres { error_code, text };
            let error = not_dropped(&error, &source);
            assert_eq!(error.error_code(), error_code);
            error.next().to_owned()
        };
        let message = reported(&codes::UNREACHABLE);
        for wanted in [
            "`pgcapture source rm shop --keep-slot --yes`",
            "SELECT pg_drop_replication_slot('shop_pgcapture');",
            "DROP PUBLICATION \"pgcapture_shop\";",
        ] {
            assert!(message.contains(wanted), "{message}");
        }
        assert!(!reported(&codes::DATABASE_MISSING).contains("SELECT"));
        assert!(!reported(&codes::FOREIGN_SLOT).contains("DROP"));
    }
}
