//! A capture as the Go program is told of it: two addresses of a database, and a topic.
//!
//! The topic names everything: the source, its slot and its publication have the name that the Go program gives
//! them, so that each program can go on where the other one has ended. Its parameters come from a command line
//! (`pgcapture pg2pulsar`) or from `Agent.Configure`.

use pgcapture_engine::{
    cluster::Origin,
    log_place::{LogPlace, PulsarTopic, object_name},
    plugin::Plugin,
    table_pattern,
};
use pgcapture_settings::config::SourceSection;

use super::{Definition, SourceError, login::is_same_address};

/// The plugin that PostgreSQL has by itself.
pub const PLUGIN: &str = Plugin::Pgoutput.as_str();

/// The parameters of `pg2pulsar`.
#[derive(Clone, Default)]
pub struct TopicCapture {
    /// Where PostgreSQL is.
    pub url: String,
    /// The same for replication; perhaps another role, or a way around a pooler.
    pub replication_url: String,
    /// Where Pulsar is: `pulsar://HOST:PORT`.
    pub service: String,
    /// The topic, as it was typed.
    pub topic: String,
    /// The decoding plugin.
    pub plugin: String,
    /// Tables as `schema.table` or, of `public`, `table`; none: all tables.
    pub tables: Vec<String>,
}

/// The addresses may hold passwords.
impl std::fmt::Debug for TopicCapture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug = f.debug_struct("TopicCapture");
        debug.field("topic", &self.topic).finish_non_exhaustive()
    }
}

impl TopicCapture {
    /// Returns the name of source, slot and publication.
    #[must_use]
    pub fn name(&self) -> String {
        object_name(&self.topic)
    }

    /// Returns what to capture: by the first address and, where that does not serve, by the second. A slot that is
    /// there is read on, whoever has read it.
    ///
    /// # Errors
    ///
    /// [`SourceError`], which says what to correct.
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
            log: Some(LogPlace::Pulsar(topic)),
            ..section.clone()
        };
        if self.plugin == Plugin::Pglogical.as_str() {
            // The plugin does not send its own tables.
            section.exclude.push("pglogical.*".to_owned());
        }
        let mut urls = vec![&self.url];
        // They differ in a parameter that says nothing here, as a rule.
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
                table_pattern::literal(schema, table)
            })
            .collect()
    }
}
