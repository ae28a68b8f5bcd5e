//! Changes of tables, as the Relation messages of pgoutput show them.
//!
//! For sources whose DDL nobody records. The server describes a table before its first row after a change, so a
//! change shows only then, and only when a row came before. It is told as a difference, never as a statement: a
//! renamed column looks like one that went and one that came.

use std::{collections::HashMap, mem};

use crate::relations::Relation;

/// Tables that are remembered; beyond them it begins from nothing, which forgets those that were dropped.
const TABLES_MAX: usize = 10_000;
/// Differences that wait to be taken; of a migration with more the first ones are told.
const WAITING_MAX: usize = 100;

/// What was described last, on whichever connection.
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
    /// Compares a description with the one before.
    pub fn look(&mut self, relation: &Relation) {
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
                    "rows of {name} show a change of its schema: {differences}"
                ));
            }
        } else if self.known.len() >= TABLES_MAX {
            self.known.clear();
        }
        self.known.insert(relation.id, now);
    }

    /// Returns what was noticed since the last call.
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
        let renamed = (self.name != before.name).then(|| format!("it was {}", before.name));
        let gone = before
            .columns
            .iter()
            .filter(|(name, _)| self.type_of(name).is_none());
        let gone = gone.map(|(name, _)| format!("column {name} is gone"));
        let others =
            self.columns
                .iter()
                .filter_map(|(name, type_oid)| match before.type_of(name) {
                    None => Some(format!("column {name} is new")),
                    Some(known) => {
                        (known != *type_oid).then(|| format!("column {name} has another type"))
                    }
                });
        renamed.into_iter().chain(gone).chain(others).collect()
    }
}
