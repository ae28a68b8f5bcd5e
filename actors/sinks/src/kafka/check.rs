//! Checks a target without fencing its writer or creating a topic.

use std::sync::Arc;

use pgcapture_engine::{
    codes::sink,
    sink::{error::SinkError, table::Table},
};
use tokio_util::sync::CancellationToken;

use super::{
    cluster::Cluster,
    config::Config,
    position::{self, Stored},
    reader::Reader,
    routes::{Routes, keyless_in_compacted},
};

/// Returns warnings.
pub(super) fn check(
    config: &Arc<Config>,
    tables: &[Arc<Table>],
    stop: &CancellationToken,
) -> Result<Vec<String>, SinkError> {
    let cluster = Cluster::new(config, stop)?;
    let name = config.prefix.position_topic();
    let stored = match cluster.find(&name)? {
        Some(topic) => position::peek(&Reader::new(config, stop)?, &topic)?,
        None => cluster.check_creation(&name).map(|()| Stored::default())?,
    };
    match config.target.writer.resume(stored.stamp.as_ref()) {
        // Any node can run the check, whatever the epoch of the sink's running instance.
        Err(error) if error.code.code != sink::FENCED.code => return Err(error),
        Ok(_) | Err(_) => {}
    }
    let mut routes = Routes::new(stored.owners);
    for table in tables {
        let name = config.prefix.table_topic(&table.name);
        let topic = cluster.find(&name)?;
        routes.claim(&name, &table.name, topic.is_some())?;
        match topic {
            Some(topic) if topic.is_compacted && table.key.is_empty() => {
                return Err(keyless_in_compacted(&table.name, &topic));
            }
            Some(_) => {}
            None => cluster.check_creation(&name)?,
        }
    }
    let mut warnings = Vec::new();
    let messages = config.prefix.message_topic();
    if !config.creates_topics && !tables.is_empty() && cluster.find(&messages)?.is_none() {
        warnings.push(format!(
            "the topic {messages} does not exist; a resync or a logical message will wait for it"
        ));
    }
    if config.exposes_password {
        warnings.push("SASL PLAIN without TLS sends the password unencrypted".to_owned());
    }
    Ok(warnings)
}
