//! Assigns tables to topics, and prevents two tables from sharing one.

use std::collections::{BTreeSet, HashMap};

use pgcapture_engine::{
    codes::sink,
    dump::TableName,
    sink::{
        error::SinkError,
        event::{Body, Event},
    },
};

use super::{
    cluster::{Topic, TopicId},
    position::{Owner, TOPICS_MAX},
};

/// The table of a topic, or `None` for the message topic.
pub(super) type Route<'a> = Option<&'a TableName>;

pub(super) fn route(event: &Event) -> Route<'_> {
    let is_resync = matches!(event.body, Body::DumpEnd(_));
    event.table().filter(|_| !is_resync)
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// By topic, including those of earlier instances of the sink. At most [`TOPICS_MAX`].
    owners: HashMap<String, Owner>,
    /// The topics that no committed batch has written to yet.
    unwritten: BTreeSet<String>,
    /// The topics whose current owner record the position topic lacks.
    unsaved: BTreeSet<String>,
    tables: HashMap<TableName, Topic>,
    messages: Option<Topic>,
}

impl Routes {
    pub(super) fn new(owners: HashMap<String, Owner>) -> Self {
        Self {
            owners,
            ..Self::default()
        }
    }

    pub(super) fn get(&self, route: Route<'_>) -> Option<&Topic> {
        route.map_or(self.messages.as_ref(), |table| self.tables.get(table))
    }

    pub(super) fn insert(&mut self, route: Route<'_>, topic: Topic) {
        if let Some(owner) = self.owners.get_mut(&topic.name)
            && topic.id.is_some()
            && owner.topic_id != topic.id
        {
            owner.topic_id.clone_from(&topic.id);
            self.unsaved.insert(topic.name.clone());
        }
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

    /// Returns the owner record of a topic to which a committed batch has written this table.
    pub(super) fn written(&self, topic: &str, table: &TableName) -> Option<&Owner> {
        let owner = self.owners.get(topic).filter(|it| it.table == *table);
        owner.filter(|_| !self.unwritten.contains(topic))
    }

    /// Returns the names of the tables' topics that this session has looked up.
    pub(super) fn cached_topics(&self) -> impl Iterator<Item = &str> {
        self.tables.values().map(|topic| topic.name.as_str())
    }

    /// Returns the topic's table if `id` differs from the stored ID, which means that the topic was
    /// recreated. Stores `id` if no ID is known.
    pub(super) fn compare_id(&mut self, topic: &str, id: TopicId) -> Option<TableName> {
        let owner = self.owners.get_mut(topic)?;
        if owner.topic_id.is_none() {
            self.unsaved.insert(topic.to_owned());
        }
        (*owner.topic_id.get_or_insert_with(|| id.clone()) != id).then(|| owner.table.clone())
    }

    pub(super) fn unsaved(&self) -> impl Iterator<Item = (&String, &Owner)> {
        self.unsaved
            .iter()
            .filter_map(|topic| self.owners.get_key_value(topic))
    }

    /// Makes the next transaction store all owner records again.
    pub(super) fn mark_unsaved(&mut self) {
        self.unsaved = self.owners.keys().cloned().collect();
    }

    pub(super) fn mark_committed(&mut self) {
        self.unsaved.clear();
        self.unwritten.clear();
    }

    /// Reserves a topic for a table. Deleting a topic ends its reservation.
    pub(super) fn claim(
        &mut self,
        topic: &str,
        table: &TableName,
        topic_exists: bool,
    ) -> Result<(), SinkError> {
        match self.owners.get(topic).map(|it| &it.table) {
            Some(owner) if owner == table => return Ok(()),
            Some(owner) if topic_exists || self.unwritten.contains(topic) => {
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
        let owner = Owner {
            table: table.clone(),
            topic_id: None,
        };
        if let Some(former) = self.owners.insert(topic.to_owned(), owner) {
            self.tables.remove(&former.table);
        }
        self.unsaved.insert(topic.to_owned());
        self.unwritten.insert(topic.to_owned());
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
