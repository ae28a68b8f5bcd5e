//! Assigns tables to topics, and prevents two tables from sharing one.

use std::collections::HashMap;

use pgcapture_engine::{
    codes::sink,
    dump::TableName,
    sink::{
        error::SinkError,
        event::{Body, Event},
    },
};

use super::{cluster::Topic, position::TOPICS_MAX};

/// The table of a topic, or `None` for the message topic.
pub(super) type Route<'a> = Option<&'a TableName>;

pub(super) fn route(event: &Event) -> Route<'_> {
    let is_resync = matches!(event.body, Body::DumpEnd(_));
    event.table().filter(|_| !is_resync)
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// By topic, including those of earlier instances of the sink. At most [`TOPICS_MAX`].
    owners: HashMap<String, TableName>,
    /// The owners that the position topic does not have yet.
    pub(super) unsaved: Vec<(String, TableName)>,
    tables: HashMap<TableName, Topic>,
    messages: Option<Topic>,
}

impl Routes {
    pub(super) fn new(owners: HashMap<String, TableName>) -> Self {
        Self {
            owners,
            ..Self::default()
        }
    }

    pub(super) fn get(&self, route: Route<'_>) -> Option<&Topic> {
        route.map_or(self.messages.as_ref(), |table| self.tables.get(table))
    }

    pub(super) fn insert(&mut self, route: Route<'_>, topic: Topic) {
        match route {
            Some(table) => drop(self.tables.insert(table.clone(), topic)),
            None => self.messages = Some(topic),
        }
    }

    /// Makes the next write look up the topic's settings again.
    pub(super) fn forget(&mut self, route: Route<'_>) {
        match route {
            Some(table) => drop(self.tables.remove(table)),
            None => self.messages = None,
        }
    }

    /// Returns whether a committed batch has written this table to the topic.
    pub(super) fn has_written(&self, topic: &str, table: &TableName) -> bool {
        self.owners.get(topic) == Some(table) && !self.unsaved.iter().any(|it| it.0 == topic)
    }

    /// Reserves a topic for a table. Deleting a topic ends its reservation.
    pub(super) fn claim(
        &mut self,
        topic: &str,
        table: &TableName,
        topic_exists: bool,
    ) -> Result<(), SinkError> {
        match self.owners.get(topic) {
            Some(owner) if owner == table => return Ok(()),
            Some(owner) if topic_exists || self.unsaved.iter().any(|it| it.0 == topic) => {
                let message = format!(
                    "the tables {:?}.{:?} and {:?}.{:?} both map to the topic {topic}",
                    owner.schema, owner.table, table.schema, table.table
                );
                return Err(SinkError::new(&sink::INCOMPATIBLE, message));
            }
            None if self.owners.len() >= TOPICS_MAX => {
                let message = format!("a topic prefix can have at most {TOPICS_MAX} tables");
                return Err(SinkError::new(&sink::INCOMPATIBLE, message));
            }
            Some(_) | None => {}
        }
        if let Some(former) = self.owners.insert(topic.to_owned(), table.clone()) {
            self.tables.remove(&former);
        }
        self.unsaved.push((topic.to_owned(), table.clone()));
        Ok(())
    }
}

/// The sink invents no key for a row, because consumers would take it for the row's identity.
pub(super) fn keyless_in_compacted(table: &TableName, topic: &Topic) -> SinkError {
    let message = format!(
        "the table {table} has no key, which the compacted topic {} requires; set the topic's \
         cleanup.policy to delete",
        topic.name
    );
    SinkError::new(&sink::INCOMPATIBLE, message)
}
