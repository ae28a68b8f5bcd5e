//! Streams the WAL from a standby as long as it keeps up, for `agent.read_log_from_standby`. The
//! slot and the catalog are always the primary's.
//!
//! Primary and standby have identical WAL bytes, so the sender can be switched at any position
//! without affecting the reader.

use std::time::Duration;

use pgcapture_engine::slot::reader_choice::StandbyWatch;
use tokio::time::timeout;
use tracing::info;

use crate::{
    decoder::slot_reader::SlotReader,
    postgres::{
        Connection, PgError, catalog,
        wal::{WalError, WalStream},
    },
};

/// Timeout for connecting to a standby, which delays changes while it runs.
const CONNECT_MAX: Duration = Duration::from_secs(2);

impl SlotReader {
    /// Switches the sender if necessary. Call only after all received WAL has been processed.
    /// `lost` is the error that ended a standby's stream.
    pub(super) async fn choose_sender(
        &self,
        stream: &mut WalStream,
        watch: &mut StandbyWatch,
        control: &mut Connection,
        lost: Option<PgError>,
    ) -> Result<(), WalError> {
        let now = self.started.elapsed();
        let why = match lost {
            Some(error) => error.to_string(),
            None if !watch.is_due(now) => return Ok(()),
            None if stream.is_from_standby() => {
                let primary_end = catalog::server_info(control).await?.flush_lsn;
                if watch.keeps_up(
                    stream.reader.next_lsn(),
                    stream.sender_end(),
                    primary_end,
                    now,
                ) {
                    return Ok(());
                }
                "the standby is lagging".to_owned()
            }
            None => match self.try_standby(stream, watch.failures()).await {
                Ok(name) => {
                    watch.began(now);
                    self.set_sender_status(&format!("from standby {name}"));
                    return Ok(());
                }
                Err(why) => why,
            },
        };
        watch.failed(now);
        if stream.is_from_standby() {
            stream.read_from_primary().await?;
        }
        self.set_sender_status(&format!("not from a standby: {why}"));
        Ok(())
    }

    /// Tries the next standby in rotation. Returns its name, or the reason why it cannot be used.
    async fn try_standby(&self, stream: &mut WalStream, turn: usize) -> Result<String, String> {
        let mut all = self.host.standbys();
        let at = turn.checked_rem(all.len());
        let (name, config) =
            all.swap_remove(at.ok_or("the source has no standby; see replica add")?);
        let config = config.map_err(|error| format!("{name}: {error}"))?;
        let config = config.with_application_name(self.name.to_string());
        match timeout(CONNECT_MAX, stream.read_from_standby(config)).await {
            Ok(Ok(())) => Ok(name),
            Ok(Err(error)) => Err(format!("{name}: {error}")),
            Err(_) => Err(format!("timed out connecting to {name}")),
        }
    }

    fn set_sender_status(&self, sender: &str) {
        let reason = format!("{}, {sender}", self.wal_reason());
        if self.status.borrow().reader.reason != reason {
            info!(source = self.spec.source, "streaming WAL, {sender}");
            self.set_reader_status(true, &reason);
        }
    }
}
