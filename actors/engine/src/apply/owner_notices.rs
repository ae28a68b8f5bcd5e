//! Deduplicates notices about ownership changes.
//!
//! Every source transaction that sees an unreported `REASSIGN OWNED` reports it. Without
//! deduplication, the last of these transactions to commit would undo an `ALTER … OWNER TO` that
//! committed in between.

use std::collections::{HashSet, VecDeque};

use super::effects::OwnedObject;
use crate::checkpoint::Checkpoint;

/// Number of recent notices to remember.
const NOTICES_MAX: usize = 32;

/// The most recent notices, each with its checkpoint in the change log.
#[derive(Debug, Default)]
pub struct OwnerNotices(VecDeque<(Checkpoint, HashSet<OwnedObject>)>);

impl OwnerNotices {
    /// Removes from the notice at `at` the owners that an earlier notice has reported for the same version of an object.
    pub fn drop_repeated(&mut self, at: Checkpoint, owners: &mut Vec<OwnedObject>) {
        // Drop notices at or after `at`, because the applier rereads the change log after a
        // rollback.
        self.0.retain(|(position, _)| *position < at);
        // A grant on a column or a sequence changes the grantees but not the version.
        let key = |it: &OwnedObject| OwnedObject {
            grantees: None,
            ..it.clone()
        };
        owners.retain(|it| {
            let key = key(it);
            !self.0.iter().any(|(_, earlier)| earlier.contains(&key))
        });
        if self.0.len() >= NOTICES_MAX {
            self.0.pop_front();
        }
        let versioned = owners.iter().filter(|it| !it.version.is_empty());
        let versioned: HashSet<_> = versioned.map(key).collect();
        if !versioned.is_empty() {
            self.0.push_back((at, versioned));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn an_owner_change_is_reported_once_per_object_version() {
        let mut notices = OwnerNotices::default();
        let mut counts = |lsn, version: &str| {
            let mut owners = vec![OwnedObject {
                version: version.to_owned(),
                ..OwnedObject::default()
            }];
            notices.drop_repeated(Checkpoint::new(Lsn(lsn), 0), &mut owners);
            !owners.is_empty()
        };
        assert!(counts(1, "900"));
        assert!(!counts(2, "900"));
        assert!(counts(3, "901"));
        assert!(counts(1, "900"), "read again after a rollback");
    }
}
