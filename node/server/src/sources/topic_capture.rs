//! Converts the Go version's capture parameters (two connection strings and a topic) to a source
//! definition.
//!
//! The names of the source, slot and publication derive from the topic exactly as in the Go
//! version, so that either program can resume where the other stopped. The parameters come from
//! `pgcapture pg2pulsar` or from `Agent.Configure`.

use pgcapture_config::config::SourceSection;
use pgcapture_engine::{
    cluster::Origin,
    decode::plugin::Plugin,
    log::backend::{LogBackend, PulsarTopic, object_name},
    tables::pattern,
};

use super::{Definition, SourceError, login::is_same_address};

/// PostgreSQL's built-in output plugin.
pub const PLUGIN: &str = Plugin::Pgoutput.as_str();

/// The parameters of `pg2pulsar`.
#[derive(Clone, Default)]
pub struct TopicCapture {
    /// PostgreSQL connection string.
    pub url: String,
    /// Connection string for replication. It may use another role or bypass a pooler.
    pub replication_url: String,
    /// Pulsar service URL: `pulsar://HOST:PORT`.
    pub service: String,
    /// The topic name as the user gave it.
    pub topic: String,
    /// The decoding plugin.
    pub plugin: String,
    /// Tables as `schema.table`, or as `table` in schema `public`. Empty means all tables.
    pub tables: Vec<String>,
}

/// Omits the connection strings, which may contain passwords.
impl std::fmt::Debug for TopicCapture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug = f.debug_struct("TopicCapture");
        debug.field("topic", &self.topic).finish_non_exhaustive()
    }
}

impl TopicCapture {
    /// Returns the name shared by the source, the slot and the publication.
    #[must_use]
    pub fn name(&self) -> String {
        object_name(&self.topic)
    }

    /// Returns candidate definitions: one for `url`, and a fallback for `replication_url` if it
    /// differs. An existing slot is taken over regardless of its previous reader.
    ///
    /// # Errors
    ///
    /// Fails if a parameter is invalid. The error says what to correct.
    pub fn definitions(
        &self,
        section: &SourceSection,
        origin: Origin,
    ) -> Result<Vec<Definition>, SourceError> {
        let topic = PulsarTopic::new(&self.service, &self.topic);
        let topic = topic.map_err(SourceError::invalid)?;
        let mut section = SourceSection {
            slot: self.name(),
            publication: self.name(),
            tables: self.patterns(),
            log: Some(LogBackend::Pulsar(topic)),
            ..section.clone()
        };
        if self.plugin == Plugin::Pglogical.as_str() {
            // The plugin does not send its own tables.
            section.exclude.push("pglogical.*".to_owned());
        }
        let mut urls = vec![&self.url];
        // The two URLs usually differ only in a parameter that is irrelevant here.
        let is_other = !is_same_address(&self.url, &self.replication_url);
        urls.extend(is_other.then_some(&self.replication_url));
        let definition = |url: &String| {
            let url = url.clone();
            let section = SourceSection {
                url,
                ..section.clone()
            };
            let definition = Definition::new(&self.name(), section, "", origin)?;
            definition
                .taking_slot(true)
                .with_go_defaults()
                .with_plugin(&self.plugin)
        };
        urls.into_iter().map(definition).collect()
    }

    fn patterns(&self) -> Vec<String> {
        let tables = self.tables.iter().map(|table| table.trim());
        let tables = tables.filter(|table| !table.is_empty());
        tables
            .map(|table| {
                let (schema, table) = table.split_once('.').unwrap_or(("public", table));
                pattern::literal(schema, table)
            })
            .collect()
    }
}
