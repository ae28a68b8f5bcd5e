//! The preflight check of the WAL reader.

use pgcapture_actors::{
    causes::with_causes,
    postgres::{Config, Connection, Replication, wal::try_wal},
};
use pgcapture_config::{
    check::{Check, CheckSeverity},
    source_options::apply_options,
};
use pgcapture_engine::{
    codes::source::WAL_UNAVAILABLE, decode::plugin::Plugin, slot::reader_choice::ReaderMode,
};

use super::{Definition, SourceError, SourcePlan, Sources};

impl Sources {
    /// Tests the WAL reader for a source that passed the other checks. A failure is not an error,
    /// because the source also works without the WAL reader.
    pub(super) async fn check_wal_reader(
        &self,
        definition: &Definition,
        config: &Config,
        plan: &mut SourcePlan,
    ) -> Result<(), SourceError> {
        let limits = apply_options(&self.limits, &definition.options);
        let severity = match limits.map_err(SourceError::invalid)?.reader {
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
                Check::with_code(severity, &WAL_UNAVAILABLE, text)
            }
        });
        Ok(())
    }
}
