//! Opens the sessions of an initial copy.

use crate::postgres::{Config, Connection, PgError, Replication};

pub(super) const APPLICATION_NAME: &str = "pgcapture/copy";

/// Opens a session that the server ends soon after the node has gone, so that its locks are released.
pub(super) async fn connect(config: &Config) -> Result<Connection, PgError> {
    let config = config.clone().with_application_name(APPLICATION_NAME);
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    connection.enable_disconnect_check().await?;
    Ok(connection)
}
