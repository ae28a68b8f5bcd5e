//! Detects schema changes from pgoutput Relation messages, for sources without DDL capture.
//!
//! The server describes a table before its first row after a change. A change is therefore detected
//! only at that row, and only if the table was described before. It is reported as a difference,
//! never as a DDL statement: a renamed column appears as one removed and one added column.

use std::{collections::HashMap, mem};

use crate::decode::relations::Relation;

/// Maximum number of tracked tables. At this limit the map is cleared, which discards dropped
/// tables.
const TABLES_MAX: usize = 10_000;
/// Maximum number of pending reports. A larger migration reports only its first differences.
const WAITING_MAX: usize = 100;

/// The latest description of each table, kept across connections.
#[derive(Debug, Default)]
pub struct SchemaWatch {
    known: HashMap<u32, Shape>,
    waiting: Vec<String>,
}

#[derive(Debug)]
struct Shape {
    name: String,
    columns: Vec<(String, u32)>,
}

impl SchemaWatch {
    /// Compares a description with the previous one and queues a report if they differ.
    pub fn observe(&mut self, relation: &Relation) {
        let columns = relation.columns.iter();
        let now = Shape {
            name: format!("{}.{}", relation.schema, relation.table),
            columns: columns.map(|it| (it.name.clone(), it.type_oid)).collect(),
        };
        if let Some(before) = self.known.get(&relation.id) {
            let differences = now.since(before).join(", ");
            if !differences.is_empty() && self.waiting.len() < WAITING_MAX {
                let name = &now.name;
                self.waiting.push(format!(
                    "detected a schema change in the rows of {name}: {differences}"
                ));
            }
        } else if self.known.len() >= TABLES_MAX {
            self.known.clear();
        }
        self.known.insert(relation.id, now);
    }

    /// Returns the schema changes detected since the last call.
    pub fn take(&mut self) -> Vec<String> {
        mem::take(&mut self.waiting)
    }
}

impl Shape {
    fn type_of(&self, column: &str) -> Option<u32> {
        let found = self.columns.iter().find(|(name, _)| name == column);
        found.map(|(_, type_oid)| *type_oid)
    }

    fn since(&self, before: &Self) -> Vec<String> {
        let renamed = (self.name != before.name).then(|| format!("renamed from {}", before.name));
        let removed = before
            .columns
            .iter()
            .filter(|(name, _)| self.type_of(name).is_none());
        let removed = removed.map(|(name, _)| format!("column {name} was removed"));
        let others =
            self.columns
                .iter()
                .filter_map(|(name, type_oid)| match before.type_of(name) {
                    None => Some(format!("column {name} was added")),
                    Some(known) => {
                        (known != *type_oid).then(|| format!("column {name} changed type"))
                    }
                });
        renamed.into_iter().chain(removed).chain(others).collect()
    }
}
