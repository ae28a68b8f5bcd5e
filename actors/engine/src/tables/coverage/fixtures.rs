//! Test fixtures for table coverage: a typical table and a typical publication.

use super::*;

pub(crate) fn name(table: &str) -> TableName {
    TableName::public(table)
}

/// An ordinary table with a primary key.
pub(crate) fn table(oid: u32, table: &str) -> Table {
    Table {
        oid,
        name: name(table),
        kind: TableKind::Ordinary,
        is_logged: true,
        parent: None,
        identity: Identity {
            primary: Key::Usable,
            ..Identity::default()
        },
        foreign_owner: None,
    }
}

/// Returns a publication like the one that `source add` creates.
pub(crate) fn publication(members: &[u32]) -> Publication {
    Publication {
        name: "p".to_owned(),
        inserts: true,
        updates: true,
        deletes: true,
        truncates: true,
        via_root: true,
        members: members.iter().copied().collect(),
        ..Publication::default()
    }
}
