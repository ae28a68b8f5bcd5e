//! The input of one poll.

use std::collections::{BTreeMap, BTreeSet};

use crate::tables::coverage::{Coverage, Publication, Table, TableSpec};

/// The state of a publication and of its database's tables at one poll.
#[derive(Clone, Copy, Debug)]
pub struct PublicationSnapshot<'a> {
    pub publication: &'a Publication,
    /// Published tables with a row filter or a column list, and a version that changes with either.
    pub filtered: &'a BTreeMap<u32, u32>,
    /// The OID of each listed table's entry in the publication. It changes when the table leaves and joins again.
    pub entries: &'a BTreeMap<u32, u32>,
    /// Tables that the event triggers failed to publish.
    pub waiting: &'a BTreeSet<u32>,
    /// All tables of the database.
    pub tables: &'a [Table],
    /// The configured table selection.
    pub selection: &'a TableSpec,
    /// The coverage computed from the publication, the selection and the tables.
    pub coverage: &'a Coverage,
    /// Whether pgcapture created the publication and so may add tables to it.
    pub is_ours: bool,
}
