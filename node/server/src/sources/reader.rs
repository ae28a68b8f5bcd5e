//! The reader mode of a source (slot or WAL reader): validation, storage, and the preflight check
//! of the WAL reader.

use pgcapture_actors::{
    causes::with_causes,
    postgres::{Config, Connection, Replication, wal::try_wal},
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{Command, PROTOCOL_READER_MODE, Rejection},
    codes::source::WAL_UNAVAILABLE,
    decode::plugin::Plugin,
    slot::reader_choice::ReaderMode,
};

use super::{Definition, SourceError, SourcePlan, Sources};

impl Sources {
    /// Rejects a reader mode that the cluster's protocol version cannot store, before anything is
    /// created.
    pub(super) async fn check_reader(&self, reader: Option<ReaderMode>) -> Result<(), SourceError> {
        if reader.is_none() {
            return Ok(());
        }
        self.wait_for_protocol(PROTOCOL_READER_MODE).await;
        let (wanted, active) = (
            PROTOCOL_READER_MODE,
            self.consensus.state().borrow().protocol(),
        );
        if active < wanted {
            return Err(Rejection::Protocol { wanted, active }.into());
        }
        Ok(())
    }

    pub(super) async fn commit_reader(
        &self,
        name: &str,
        reader: Option<ReaderMode>,
    ) -> Result<(), SourceError> {
        if let Some(reader) = reader {
            let name = name.to_owned();
            self.consensus
                .propose(Command::SetReader { name, reader })
                .await?;
        }
        Ok(())
    }

    /// Tests the WAL reader for a source that passed the other checks. A failure is not an error,
    /// because the source also works without the WAL reader.
    pub(super) async fn check_wal_reader(
        &self,
        definition: &Definition,
        config: &Config,
        plan: &mut SourcePlan,
    ) -> Result<(), SourceError> {
        let verdict = match definition.reader.unwrap_or(self.limits.reader) {
            _ if plan.has_errors() || definition.plugin == Some(Plugin::Pglogical) => return Ok(()),
            ReaderMode::Slot => return Ok(()),
            ReaderMode::Auto => CheckSeverity::Note,
            ReaderMode::Log => CheckSeverity::Warning,
        };
        let mut control = Connection::connect(config, Replication::Off).await?;
        plan.checks.push(match try_wal(config, &mut control).await {
            Ok(()) => {
                Check::passed("the server allows WAL streaming, which the faster WAL reader needs")
            }
            Err(error) => {
                let text = format!(
                    "the faster WAL reader cannot be used: {}",
                    with_causes(&error)
                );
                Check::with_code(verdict, &WAL_UNAVAILABLE, text)
            }
        });
        Ok(())
    }
}
