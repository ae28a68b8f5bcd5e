//! The reader mode of a source (slot or WAL reader): validation, storage, and the preflight check
//! of the WAL reader.

use pgcapture_actors::{
    causes::with_causes,
    postgres::{Config, Connection, Replication, wal::try_wal},
};
use pgcapture_config::check::{Check, Verdict};
use pgcapture_engine::{
    cluster::{Command, PROTOCOL_SEVENTH, Refusal},
    codes::source::WAL_UNAVAILABLE,
    decode::plugin::Plugin,
    slot::reader_choice::ReaderWish,
};

use super::{Definition, SourceError, SourcePlan, Sources};

impl Sources {
    /// Rejects a reader mode that the cluster's protocol version cannot store, before anything is
    /// created.
    pub(super) async fn check_reader(&self, reader: Option<ReaderWish>) -> Result<(), SourceError> {
        if reader.is_none() {
            return Ok(());
        }
        self.wait_for_protocol(PROTOCOL_SEVENTH).await;
        let (wanted, agreed) = (PROTOCOL_SEVENTH, self.consensus.state().borrow().protocol());
        if agreed < wanted {
            return Err(Refusal::Protocol { wanted, agreed }.into());
        }
        Ok(())
    }

    pub(super) async fn agree_reader(
        &self,
        name: &str,
        reader: Option<ReaderWish>,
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
    pub(super) async fn judge_reader(
        &self,
        definition: &Definition,
        config: &Config,
        plan: &mut SourcePlan,
    ) -> Result<(), SourceError> {
        let verdict = match definition.reader.unwrap_or(self.limits.reader) {
            _ if plan.has_errors() || definition.plugin == Some(Plugin::Pglogical) => return Ok(()),
            ReaderWish::Slot => return Ok(()),
            ReaderWish::Auto => Verdict::Note,
            ReaderWish::Log => Verdict::Warning,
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
                Check::found(verdict, &WAL_UNAVAILABLE, text)
            }
        });
        Ok(())
    }
}
