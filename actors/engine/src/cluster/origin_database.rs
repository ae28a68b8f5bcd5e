//! Finds the database whose catalog describes a change. The two databases of an upgrade have different OIDs and column numbers.

use super::{follower::Follower, state::State, upgrade::Switchover};
use crate::lsn::Lsn;

/// The database in which a change was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginDatabase<'a> {
    /// The source's current database.
    Source,
    /// The other database of the source's upgrade.
    Replica(&'a Follower),
    /// A database whose upgrade has ended.
    Retired,
}

impl State {
    /// Returns the database that has committed the changes of a source's `incarnation`.
    ///
    /// Only the latest switchover is recorded. Each earlier incarnation is assumed to have ended with a switchover too.
    #[must_use]
    pub fn origin_database(&self, source: &str, incarnation: u16) -> OriginDatabase<'_> {
        let point = self.sources.get(source).and_then(|it| it.cutover_point);
        let switchovers = point.map_or(0, |it| it.to.incarnation().saturating_sub(incarnation));
        if switchovers.is_multiple_of(2) {
            return OriginDatabase::Source;
        }
        // If the current upgrade has never switched over, its replica is not the database that committed these changes.
        let upgrade = self.upgrade(source).ok().filter(|it| {
            it.is_cut_over || it.switchover.as_ref().is_some_and(Switchover::has_moved)
        });
        let replica = upgrade.and_then(|it| self.followers.get(&it.replica));
        replica.map_or(OriginDatabase::Retired, OriginDatabase::Replica)
    }

    /// Returns whether a reader at `position` has not read all changes from before the source's latest switchover.
    #[must_use]
    pub fn is_before_switchover(&self, source: &str, position: Lsn) -> bool {
        let point = self.sources.get(source).and_then(|it| it.cutover_point);
        point.is_some_and(|it| position < it.from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        CutoverPoint, Upgrade,
        fixtures::{add_source, follower, two_nodes},
        protocol::PROTOCOL_JOB_SPECS,
    };

    #[test]
    fn changes_before_a_switchover_belong_to_the_other_database_until_the_upgrade_ends() {
        let mut state = two_nodes(PROTOCOL_JOB_SPECS);
        state.apply(add_source("shop")).unwrap();
        state.add_follower(follower("r1")).unwrap();
        assert_eq!(state.origin_database("shop", 1), OriginDatabase::Source);

        let source = state.source_mut("shop").unwrap();
        let [from, to] = [2, 3].map(|it| Lsn(10).in_incarnation(it));
        source.cutover_point = Some(CutoverPoint { from, to });
        source.upgrade = Some(Upgrade {
            replica: "r1".to_owned(),
            is_partial: false,
            is_cut_over: true,
            switchover: None,
        });
        let other = OriginDatabase::Replica(&state.followers["r1"]);
        let found = [0, 1, 2, 3, 4].map(|it| state.origin_database("shop", it));
        let own = OriginDatabase::Source;
        assert_eq!(found, [other, own, other, own, own]);

        let upgrade = &mut state.source_mut("shop").unwrap().upgrade;
        upgrade.as_mut().unwrap().is_cut_over = false;
        assert_eq!(state.origin_database("shop", 2), OriginDatabase::Retired);
        state.source_mut("shop").unwrap().upgrade = None;
        assert_eq!(state.origin_database("shop", 2), OriginDatabase::Retired);
    }
}
